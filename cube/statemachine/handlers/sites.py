"""Check that each site routes to only one job, and record where the names of sites lead."""

from __future__ import annotations

from cube.model.cluster import Job
from cube.model.job import JobSpec
from cube.model.network.ingress import SiteName, sites_of, wildcard_of
from cube.model.network.lookups import LOOKUPS_MAX, RecordLookups
from cube.model.outcome import Done, Rejected, RejectReason
from cube.model.proxy_trust import is_operator
from cube.model.security.apps import NameKind
from cube.model.spelling import Spelling
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.apps import is_granted, shown_job
from cube.statemachine.handlers.deployments import last_stable


def refusal(draft: Draft, spec: JobSpec, spelling: Spelling) -> Rejected | None:
    """Return a rejection if the job adds a site that belongs to another job, even a stopped one."""
    wanted = sites_of(spec)
    own_job = draft.job_named(spec.name)
    new = wanted.keys() - (sites_of(own_job.spec).keys() if own_job is not None else frozenset())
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
        for site in sorted(new & sites_of(job.spec).keys()):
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
    return {*sites_of(job.spec), *(() if stable is None else sites_of(stable.spec))}


def record_lookups(draft: Draft, body: RecordLookups) -> Done:
    for lookup in body.lookups:
        if not lookup.destinations:
            draft.lookups.discard(lookup.name)
        elif lookup.name in draft.lookups or len(draft.lookups) < LOOKUPS_MAX:
            draft.lookups[lookup.name] = lookup
    return Done()
