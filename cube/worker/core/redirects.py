"""Recognise a site that redirects its front page in a circle, so that no visitor is ever served.

A program does that if it expects to handle HTTPS itself, although the proxy has already done so.
"""

from __future__ import annotations

from collections.abc import Container
from urllib.parse import urljoin, urlsplit

from cube.model.cluster import ClusterState
from cube.model.job import GroupSpec
from cube.model.levels import LEVEL_0_7
from cube.model.network.ingress import SiteName, covering_site, is_wildcard, site_name, sites_of
from cube.model.task import Task

HOPS_MAX = 5


def site_to_try(state: ClusterState, task: Task, group: GroupSpec) -> SiteName | None:
    """Return the site whose redirects decide whether the task may serve, if any.

    Only a new deploy is held up. The probe bypasses the proxy, so it proves nothing if the proxy
    would change the request or use another protocol.
    """
    job = state.jobs.get(task.job_id)
    deployment = job.deployment if job else None
    if job is None or deployment is None or state.level < LEVEL_0_7:
        return None
    is_new = deployment.is_open and task.version == job.version and not job.versions[-1].is_rollback
    is_changed = any(
        step.request_headers or step.strip_prefixes or step.redirect_from or step.basic_auth
        for step in group.middlewares
    )
    if not is_new or is_changed or group.ingress_tls or group.ingress_h2c:
        return None
    sites = map(site_name, group.ingress)
    return next((site for site in sites if not is_wildcard(site.host)), None)


def all_sites(state: ClusterState) -> set[SiteName]:
    return {site for job in state.jobs.values() if job.listed for site in sites_of(job.spec)}


def next_target(site: SiteName, sites: Container[SiteName], target: str, location: str) -> str:
    """Return the path and query that the task gets next after a redirect, or "" if it gets none.

    The scheme does not matter, because the proxy redirects HTTP to HTTPS.
    """
    try:
        url = urlsplit(urljoin(f"https://{site.host}{target}", location))
        is_same_host = url.hostname == site.host and url.port in (None, 80, 443)
    except ValueError:
        return ""
    place = SiteName(site.host, url.path.rstrip("/"))
    if not location or not is_same_host or covering_site(sites, place) != site:
        return ""
    return (url.path or "/") + (f"?{url.query}" if url.query else "")
