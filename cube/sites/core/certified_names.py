"""Find the site host names that need a public certificate, across all jobs."""

from __future__ import annotations

import ipaddress

import immutables

from cube.model.cluster import Job
from cube.model.ids import JobId
from cube.model.job import GroupSpec


def certified_names(jobs: immutables.Map[JobId, Job]) -> tuple[str, ...]:
    """Return the host names of all jobs' sites, sorted and without duplicates."""
    groups = [
        group
        for job in jobs.values()
        if job.listed
        for group in job.spec.groups.values()
        if group.ingress
    ]
    return tuple(sorted({name for group in groups for name in names_of(group)}))


def names_of(group: GroupSpec) -> tuple[str, ...]:
    """Return the host names of the group's sites.

    IP addresses are omitted, because certificates cannot be ordered for them.
    """
    hosts = {site.partition("/")[0].lower() for site in group.ingress}
    return tuple(sorted(host for host in hosts if not _is_address(host)))


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
