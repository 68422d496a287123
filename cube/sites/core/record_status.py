"""Describe the DNS records of the sites, for `cube dns ls`, the findings and a deploy's warnings."""

import shlex
from collections.abc import Iterator

from cube.model.cluster import ClusterState, Job
from cube.model.dns import DnsError, DnsName
from cube.model.entry_nodes import public_addresses
from cube.model.finding_records import FindingCode
from cube.model.findings import DnsFailed, DnsForeign, Finding
from cube.model.job import JobSpec
from cube.model.previews import is_preview_site
from cube.model.published_records import node_records
from cube.model.spelling import Spelling
from cube.model.units import format_duration, listed
from cube.model.views.dns import DnsNameView, DnsStatus
from cube.sites.core.certified_names import dns_names_of, reported_groups
from cube.sites.core.records import FORGET_MS, record_names

NAMED_MAX = 5
_ERRORS_OF_ONE_NAME = (DnsError.DELEGATED, DnsError.REJECTED, DnsError.NOT_APPLIED)


def name_views(state: ClusterState) -> list[DnsNameView]:
    """Return the names of all sites, and those of removed sites whose records are left."""
    settings = state.settings.ingress.dns
    sites = record_names(state)
    views = []
    for name in sorted(
        sites.union(filter(settings.covers, state.dns_names)) - {settings.scratch_name}
    ):
        known = state.dns_names.get(name, DnsName()) if settings.covers(name) else DnsName()
        status, message = _status(state, name, known, is_site=name in sites)
        foreign = known.foreign
        wildcard = known.foreign_wildcard
        preview = is_preview_site(state.apps, name)
        views.append(
            DnsNameView(name, status, message, known.kept, foreign, known.ttl_s, wildcard, preview)
        )
    return views


def _status(
    state: ClusterState, name: str, known: DnsName, *, is_site: bool
) -> tuple[DnsStatus, str]:
    settings = state.settings.ingress.dns
    if not settings.provider:
        return DnsStatus.OUTSIDE, "no DNS provider is set"
    if not settings.covers(name):
        return DnsStatus.OUTSIDE, _outside(settings.zone)
    if problem := _problem(state, known):
        return DnsStatus.FAILED, problem
    if not is_site:
        after = format_duration(FORGET_MS)
        return (
            DnsStatus.REMOVED,
            f"the site was removed, so its records will be deleted within {after}",
        )
    if known.foreign:
        records = ", ".join(map(str, known.foreign))
        return DnsStatus.FOREIGN, f"Cube did not create {records}{_source(known)}"
    if not known.kept:
        why = (
            "no node serves sites yet"
            if name in state.dns_names
            else "the records have not been read yet"
        )
        return DnsStatus.WAITING, why
    return DnsStatus.KEPT, ""


def _source(known: DnsName) -> str:
    return f" (wildcard record {known.foreign_wildcard})" if known.foreign_wildcard else ""


def _outside(zone: str) -> str:
    return f"it is not in the zone {zone}, so Cube does not manage its DNS records"


def _problem(state: ClusterState, known: DnsName) -> str:
    if known.failure is not None:
        return str(known.failure)
    if not known.foreign and not any(map(public_addresses, state.nodes.values())):
        return "no node has an IP address to put in the records, because --public is a host name"
    if not known.foreign and known.ttl_s > (ttl_s := state.settings.ingress.dns.ttl_s):
        return (
            f"the TTL is {known.ttl_s} s instead of {ttl_s} s, which delays a failover; "
            "lower it at the DNS provider, or raise dns_ttl"
        )
    return ""


def record_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield findings for the names whose records cannot be kept, and one for the foreign ones."""
    settings = state.settings.ingress.dns
    names = {
        name: one
        for name, one in state.dns_names.items()
        if settings.covers(name) and not is_preview_site(state.apps, name)
    }
    problems = {name: why for name, one in names.items() if (why := _problem(state, one))}
    by_subject: dict[str, dict[str, str]] = {}
    for name, why in problems.items():
        # A name's lasting problem must not keep a failure of the provider from being announced.
        failure = names[name].failure
        is_own = failure is None or failure.error in _ERRORS_OF_ONE_NAME
        by_subject.setdefault(settings.zone if is_own else settings.provider, {})[name] = why
    for subject, causes in by_subject.items():
        why = listed(list(dict.fromkeys(causes.values())), 2)
        affected = listed([name for name in causes if name != settings.scratch_name], NAMED_MAX)
        if not affected:
            affected = settings.zone
            why = f"{why}; Cube found this out by testing with {settings.scratch_name}"
        yield DnsFailed(subject, affected, detail=why)
    if foreign := [name for name, one in names.items() if one.foreign and name not in problems]:
        # Records that lead elsewhere may be meant to, for example to a CDN.
        records = {record for name in foreign for record in names[name].foreign}
        is_elsewhere = records.isdisjoint(node_records(state.nodes).values())
        yield DnsForeign(
            settings.zone,
            hosts=listed([f"{name}{_source(names[name])}" for name in foreign], NAMED_MAX),
            quoted_hosts=shlex.join(foreign[:NAMED_MAX]),
            count=len(foreign),
            is_expected=is_elsewhere,
        )


def has_troubled_name(state: ClusterState, job: Job, code: FindingCode) -> bool:
    """Return True if the finding with this code covers one of the job's sites."""
    names = {name for group in reported_groups(state, job).values() for name in dns_names_of(group)}
    return any(
        _problem(state, one) if code is FindingCode.DNS_FAILED else one.foreign
        for name, one in state.dns_names.items()
        if name in names
    )


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return a `path: message` warning for each site that is outside the DNS zone."""
    settings = state.settings.ingress.dns
    return [
        f"{spelling.group(group, 'ingress')}: {name}: {_outside(settings.zone)}"
        for group in (sorted(spec.groups) if settings.provider else ())
        for name in dns_names_of(spec.groups[group])
        if not settings.covers(name)
    ]
