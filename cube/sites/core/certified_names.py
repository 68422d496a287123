"""Find the site host names that need a public certificate, across all jobs."""

import ipaddress

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Job
from cube.model.job import GroupSpec
from cube.model.network.ingress import INGRESS_JOB


def certified_names(state: ClusterState) -> tuple[str, ...]:
    """Return the host names of the dashboard and all jobs' sites, sorted and without duplicates."""
    groups = [
        group
        for job in state.jobs.values()
        if job.listed
        for group in job.spec.groups.values()
        if group.ingress
    ]
    names = {name for group in groups for name in names_of(group)}
    return tuple(sorted((names | {state.settings.ingress.dashboard_site}) - {""}))


def own_names(state: ClusterState) -> set[str]:
    """Return the names of the teams' own proxies, which need DNS records but no certificate."""
    groups = (
        group for job in state.jobs.values() if job.listed for group in job.spec.groups.values()
    )
    return {name for group in groups if group.own_sites for name in dns_names_of(group)}


def reported_groups(state: ClusterState, job: Job) -> dict[str, GroupSpec]:
    """Return the job's groups for reports, which count the dashboard as a site of the proxy's job."""
    groups = job.spec.groups
    site = state.settings.ingress.dashboard_site
    if job.name != INGRESS_JOB or not site:
        return groups
    name = min(groups)
    return groups | {name: replace(groups[name], ingress=(*groups[name].ingress, site))}


def names_of(group: GroupSpec) -> tuple[str, ...]:
    """Return the host names of the group's sites.

    IP addresses are omitted, because certificates cannot be ordered for them.
    """
    return dns_names_of(group) if group.ingress else ()


def dns_names_of(group: GroupSpec) -> tuple[str, ...]:
    """Return names_of(group), or the names of a group that is its own proxy."""
    hosts = {site.partition("/")[0].lower() for site in group.site_names}
    return tuple(sorted(host for host in hosts if not _is_address(host)))


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
