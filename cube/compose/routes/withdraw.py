"""Leave out the converted sites that a cluster would reject, so that the job can still run."""

from collections.abc import Container, Mapping

import msgspec
from msgspec.structs import replace

from cube.compose.routes.route import USERS_FILE
from cube.model.job import GroupSpec, JobSpec, PortSpec
from cube.model.middlewares import login_secrets
from cube.model.network.ingress import SiteName, site_name, sites_of, wildcard_of
from cube.model.security.apps import App, NameKind
from cube.model.storage.stored_values import StoredKind, StoredRef

Sites = Mapping[str, str]  # maps sites to reasons, or to job names


class SiteRights(msgspec.Struct, frozen=True):
    """The owners and grants that limit a job's sites. The state machine enforces the same rules.

    `owners` maps the cluster's sites to their jobs. `app` is the job's application, if it has one.
    """

    owners: Sites
    is_operator: bool = True
    app: str = ""
    grants: App = App()
    dashboard_site: str = ""
    stored: Container[str] = ()  # the keys of the cluster's secrets and configs

    def refusals(self, spec: JobSpec) -> dict[str, str]:
        """Map each of the job's sites that it cannot have to the reason."""
        return {
            site: why
            for group in spec.groups.values()
            for site in group.ingress
            if (why := self.refusal(spec.name, site) or self._lack(group, site))
        }

    def _lack(self, group: GroupSpec, site: str) -> str:
        """Describe what the cluster lacks to serve the site as the group asks, or return ""."""
        steps = [step for step in group.middlewares if step.applies_to(site)]
        for name in login_secrets(steps):
            key = StoredRef(StoredKind.SECRET, name).key
            if name.endswith(USERS_FILE) and key not in self.stored:
                return f"store its usersfile with `cube secret set {name} FILE`, and try again"
        return ""

    def refusal(self, job: str, site: str) -> str:
        """Return the reason why the job cannot have the site, or ""."""
        name = NameKind.SITE.of(site)
        if site_name(site).host == self.dashboard_site:
            return "that name is already used as the cluster's dashboard_site"
        if self.app and not self.grants.may_use(name):
            return f"an operator must first run `cube app grant {self.app} {name}`"
        if owner := self.owners.get(site):
            return "" if owner == job else f"{self._shown(owner)} already uses that site"
        host = site_name(site).host
        if not self._users(host):
            host = wildcard_of(host)
        users = self._users(host)
        owner = self.owners.get(host) or (job if job in users else min(users, default=job))
        if owner == job or self.is_operator or self.app:
            return ""
        return f"{host} belongs to job {owner}, and only an operator can share it"

    def _users(self, host: str) -> list[str]:
        return [user for other, user in self.owners.items() if site_name(other).host == host]

    def _shown(self, job: str) -> str:
        is_hidden = self.app and NameKind.JOB.of(job) not in self.grants.owned
        return "another job" if is_hidden else f"job {job}"


def withdraw(spec: JobSpec, refused: Sites) -> tuple[JobSpec, list[str]]:
    """Return the job without these sites, and a warning for each.

    If such a site has a middleware that may restrict access, the sites that would get its requests
    are removed too.
    """
    reasons = dict(refused)
    sites = sites_of(spec)
    for site in refused:
        steps = spec.groups[sites[site_name(site)]].middlewares
        if any(step.may_restrict and step.applies_to(site) for step in steps):
            for outer in (str(other) for other in sites if _contains(other, site_name(site))):
                reasons.setdefault(outer, f"it would also receive the requests for {site}")
    warnings = [
        f"{site} will not be routed to service {name}: {reasons[site]}"
        for name, group in spec.groups.items()
        for site in group.ingress
        if site in reasons
    ]
    groups = {name: without_group_sites(group, reasons) for name, group in spec.groups.items()}
    return replace(spec, groups=groups), warnings


def _contains(outer: SiteName, inner: SiteName) -> bool:
    """Return True if `outer` would get some of the requests for `inner` in its absence."""
    mine = f"{outer.path}/"
    theirs = f"{inner.path}/"
    if outer.host == inner.host:
        return theirs.startswith(mine)
    overlaps = theirs.startswith(mine) or mine.startswith(theirs)
    return overlaps and outer.host == wildcard_of(inner.host)


def without_group_sites(group: GroupSpec, removed: Container[str]) -> GroupSpec:
    kept = tuple(site for site in group.ingress if site not in removed)
    if kept == group.ingress:
        return group
    if kept:
        steps = tuple(
            replace(step, sites=tuple(site for site in step.sites if site in kept))
            for step in group.middlewares
            if any(map(step.applies_to, kept))
        )
        return replace(group, ingress=kept, middlewares=steps)
    # The port that was added for the site is no longer needed.
    checked = {check.port for check in group.checks}
    ports = {
        name: port
        for name, port in group.ports.items()
        if name != "http" or name in checked or port != PortSpec(target=port.target)
    }
    return replace(
        group,
        ingress=(),
        ingress_image_port=False,
        ingress_tls=False,
        ingress_h2c=False,
        ingress_sticky_cookie="",
        middlewares=(),
        ports=ports,
        update=replace(group.update, prefers_start_first=False),
    )
