"""Recognise a site that redirects its front page in a circle, so that no visitor is ever served.

A program does that if it expects to handle HTTPS itself, although a proxy has already done so.
"""

from collections.abc import Mapping
from urllib.parse import urljoin, urlsplit

import msgspec

from cube.model.cluster import ClusterState
from cube.model.job import GroupSpec
from cube.model.levels import LEVEL_0_7
from cube.model.network.ingress import (
    HTTP_PORT,
    HTTPS_PORT,
    SiteName,
    claimed_sites,
    covering_site,
    is_wildcard,
    site_name,
)
from cube.model.task import Task
from cube.ports.prober import Redirect, Visit

HOPS_MAX = 20  # browsers give up after this many redirects (Fetch Standard, section 4.4)
COOKIES_MAX = 50
_DEFAULT_PORTS = {"http": HTTP_PORT, "https": HTTPS_PORT}


class Routes(msgspec.Struct, frozen=True):
    """The URLs that lead to a task.

    `ports` maps the ports that visitors use to the task's. `is_proxied` is true behind Cube's proxy,
    which redirects HTTP to HTTPS, and then sends plain HTTP.
    """

    sites: tuple[SiteName, ...]
    all_sites: frozenset[SiteName]
    ports: Mapping[int, int]
    is_proxied: bool

    def front_pages(self) -> list[str]:
        """Return the URLs at which a visitor of the first site may begin."""
        site = next((site for site in self.sites if not is_wildcard(site.host)), None)
        schemes = ["https"] if self.is_proxied else list(_DEFAULT_PORTS)
        return [f"{scheme}://{site}/" for scheme in schemes if site]

    def visit(self, url: str, cookies: dict[str, str]) -> Visit | None:
        """Return the request that the task gets for this URL, or None if it leads elsewhere."""
        try:
            parts = urlsplit(url)
            default_port = _DEFAULT_PORTS.get(parts.scheme)
            if default_port not in self.ports or parts.port not in (None, default_port):
                return None
        except ValueError:
            return None
        place = SiteName(parts.hostname or "", parts.path.rstrip("/"))
        if default_port is None or covering_site(self.all_sites, place) not in self.sites:
            return None
        return Visit(
            host=place.host,
            path=(parts.path or "/") + (f"?{parts.query}" if parts.query else ""),
            port=self.ports[default_port],
            is_tls=default_port == HTTPS_PORT and not self.is_proxied,
            is_forwarded=self.is_proxied,
            cookies=cookies,
        )


def routes_to_try(
    state: ClusterState, task: Task, group: GroupSpec, ports: Mapping[int, int]
) -> Routes | None:
    """Return the routes whose redirects decide whether the task may serve, if any.

    Only a new deploy is held up. The probe bypasses Cube's proxy, so it proves nothing if that
    would change the request or use another protocol.
    """
    job = state.jobs.get(task.job_id)
    deployment = job.deployment if job else None
    if job is None or deployment is None or state.level < LEVEL_0_7:
        return None
    is_new = deployment.is_open and task.version == job.version and not job.versions[-1].is_rollback
    is_changed = any(
        step.request_headers or step.strip_prefixes or step.basic_auth for step in group.middlewares
    )
    if not is_new or is_changed or group.ingress_tls or group.ingress_h2c:
        return None
    specs = (other.spec for other in state.jobs.values() if other.listed)
    all_sites = frozenset(site for spec in specs for site in claimed_sites(spec))
    return Routes(tuple(map(site_name, group.site_names)), all_sites, ports, bool(group.ingress))


def follow(url: str, cookies: dict[str, str], redirect: Redirect) -> tuple[str, dict[str, str]]:
    """Return a browser's next URL and its cookies. The URL is empty if it is not valid."""
    kept = dict(list((cookies | redirect.cookies).items())[:COOKIES_MAX])
    try:
        return urljoin(url, redirect.location), kept
    except ValueError:
        return "", kept
