"""Check that each site routes to only one job, and record where the names of sites lead."""

from cube.model.cluster import Job
from cube.model.job import JobSpec
from cube.model.levels import LEVEL_0_7
from cube.model.network.ingress import INGRESS_JOB, SiteName, claimed_sites, sites_of, wildcard_of
from cube.model.network.lookups import LOOKUPS_MAX, RecordLookups
from cube.model.outcome import Done, Rejected, RejectReason
from cube.model.own_proxies import web_openings, web_port_user
from cube.model.proxy_trust import is_operator, is_unmodified
from cube.model.security.apps import NameKind
from cube.model.spelling import Spelling
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.apps import is_granted, shown_job
from cube.statemachine.handlers.deployments import last_stable


def refusal(draft: Draft, spec: JobSpec, spelling: Spelling) -> Rejected | None:
    """Return a rejection if the job adds a site that belongs to another job, even a stopped one."""
    wanted = claimed_sites(spec)
    own_job = draft.job_named(spec.name)
    new = wanted.keys() - (
        claimed_sites(own_job.spec).keys() if own_job is not None else frozenset()
    )
    if not new:
        return None
    for site in sorted(new):
        if site.host == draft.settings.ingress.dashboard_site:
            path = spelling.group(wanted[site], "ingress")
            problem = f"{path}: {site.host} is the cluster's dashboard_site"
            return Rejected(RejectReason.REFUSED, problem)
    for job in draft.jobs_in_order():
        if own_job is not None and job.id == own_job.id:
            continue
        for site in sorted(new & claimed_sites(job.spec).keys()):
            return Rejected(
                RejectReason.REFUSED,
                f"{spelling.group(wanted[site], 'ingress')}: {site} is already used by job "
                f"{shown_job(draft, job.name)}",
            )
    if is_operator(draft.trust, draft.actor):
        return None
    for site in sorted(new):
        if is_granted(draft, spec.name, NameKind.SITE.of(str(site))):
            continue  # an operator has allowed the job's application to use this site
        # An exact name would take its requests from the wildcard that covers it.
        owner = _owner(draft, site.host) or _owner(draft, wildcard_of(site.host))
        if owner is not None and owner.name != spec.name:
            return Rejected(
                RejectReason.REFUSED,
                f"{spelling.group(wanted[site], 'ingress')}: {site.host} belongs to job "
                f"{shown_job(draft, owner.name)}; only an operator can give {site} to another job",
            )
    return None


def port_refusal(draft: Draft, spec: JobSpec, spelling: Spelling) -> Rejected | None:
    """Reject a job whose sites need ports that another proxy has."""
    sites = claimed_sites(spec)
    if not sites or draft.level < LEVEL_0_7:
        return None
    if why := _other_proxy(draft, spec, spelling):
        path = spelling.group(min(sites.values()), "ingress")
        return Rejected(RejectReason.REFUSED, f"{path}: {why}")
    return None


def _other_proxy(draft: Draft, spec: JobSpec, spelling: Spelling) -> str:
    """Describe the proxy that is in the way of the job's sites, and the ways out, or return ""."""
    others = [job for job in draft.jobs_in_order() if job.listed and job.name != spec.name]
    has_cubes = draft.job_named(INGRESS_JOB) is not None
    if not sites_of(spec):
        # All names get the same records, so a second proxy could keep a dead host in the first's.
        rivals = [job.name for job in others if _held_sites(job)]
        if not rivals:
            return ""
        if has_cubes:
            return (
                f"the sites of job {shown_job(draft, rivals[0])} need Cube's proxy on ports 80 and "
                "443; remove those sites, or stop publishing these ports to use Cube's proxy too"
            )
        return _use_their_proxy(draft, rivals[0])
    if has_cubes:
        return ""
    if found := web_port_user(spec):
        name, port = found
        is_public = bool(web_openings(spec.groups[name]))
        edit = "make it the only service with ingress" if is_public else "publish on all addresses"
        return (
            f"Cube's proxy cannot start, because {spelling.service(name)} has port {port}; to keep "
            f"that proxy, {edit}; to use Cube's, remove the ports 80 and 443 from it"
        )
    users = (job.name for job in others if web_port_user(job.spec))
    return next((_use_their_proxy(draft, name) for name in users), "")


def _use_their_proxy(draft: Draft, job: str) -> str:
    return (
        f"job {shown_job(draft, job)} has port 80 or 443, and a cluster has only one proxy; let that "
        "job's proxy route this name, and move the name to its ingress; to use Cube's proxy instead, "
        "remove those ports from that job"
    )


def is_proxy_in_the_way(draft: Draft, spec: JobSpec) -> bool:
    """Return True if the job brings its own proxy, and nothing else needs Cube's."""
    proxy = draft.job_named(INGRESS_JOB)
    has_own = any(group.own_sites for group in spec.groups.values())
    if not has_own or proxy is None or not is_unmodified(proxy):
        return False
    others = (job.spec for job in draft.jobs_in_order() if job.listed and job.name != spec.name)
    return not (draft.settings.ingress.dashboard_site or any(map(sites_of, (spec, *others))))


def dashboard_refusal(draft: Draft, host: str) -> Rejected | None:
    """Return a rejection if the dashboard would get a host name that a job uses."""
    is_new = host and host != draft.settings.ingress.dashboard_site
    if not is_new or (owner := _owner(draft, host)) is None:
        return None
    problem = f"dashboard_site: {host} is already used by job {owner.name}; choose another name"
    return Rejected(RejectReason.REFUSED, problem)


def _owner(draft: Draft, host: str) -> Job | None:
    """Return the job that owns the host name, or None if no job uses it.

    The owner is the job whose site has no path. If there is no such job, the owner is the oldest
    job that uses the host name.
    """
    users = [
        (bool(site.path), job.created_at_ms, job.id, job)
        for job in draft.jobs_in_order()
        for site in _held_sites(job)
        if site.host == host
    ]
    return min(users, key=lambda user: user[:3])[3] if users else None


def _held_sites(job: Job) -> set[SiteName]:
    """Return the job's sites, including those that an automatic rollback would bring back."""
    stable = job.entry_of(last_stable(job))
    return {*claimed_sites(job.spec), *(() if stable is None else claimed_sites(stable.spec))}


def record_lookups(draft: Draft, body: RecordLookups) -> Done:
    for lookup in body.lookups:
        if not lookup.destinations:
            draft.lookups.discard(lookup.name)
        elif lookup.name in draft.lookups or len(draft.lookups) < LOOKUPS_MAX:
            draft.lookups[lookup.name] = lookup
    return Done()
