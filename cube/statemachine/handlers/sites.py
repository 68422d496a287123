"""Check that each site routes to only one job, and record where the names of sites lead."""

from __future__ import annotations

from cube.model.cluster import Job
from cube.model.job import JobSpec
from cube.model.levels import LEVEL_0_7
from cube.model.network.ingress import INGRESS_JOB, SiteName, claimed_sites, sites_of, wildcard_of
from cube.model.network.lookups import LOOKUPS_MAX, RecordLookups
from cube.model.outcome import Done, Rejected, RejectReason
from cube.model.own_proxies import web_port_user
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
    """Reject a job with sites if a job has a port without which Cube's proxy cannot start."""
    sites = sites_of(spec)
    if not sites or draft.level < LEVEL_0_7 or draft.job_named(INGRESS_JOB) is not None:
        return None
    path = spelling.group(min(sites.values()), "ingress")
    others = (job.spec for job in draft.jobs_in_order() if job.listed and job.name != spec.name)
    for other in (spec, *others):
        if found := web_port_user(other):
            name, port = found
            user = (
                spelling.service(name) if other is spec else f"job {shown_job(draft, other.name)}"
            )
            return Rejected(
                RejectReason.REFUSED,
                f"{path}: Cube's proxy cannot start, because {user} has port {port}; to keep that "
                "proxy, move ingress to it; to use Cube's, remove the ports 80 and 443 from it",
            )
    return None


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
