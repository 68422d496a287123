"""Check where the names of sites point, for the list of problems and for the forecast."""

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Job, Node, in_mesh, port_key
from cube.model.dns import DnsName, Record, RecordType
from cube.model.entry_nodes import Obstacle, entry_nodes, obstacles, public_addresses
from cube.model.findings import (
    Finding,
    JobDown,
    NodeDown,
    SiteAtRisk,
    SiteDown,
    SiteNameFinding,
    SiteOnOneNode,
)
from cube.model.ids import JobId, NodeId
from cube.model.job import Protocol
from cube.model.network.ingress import HTTPS_PORT, INGRESS_JOB, claimed_sites, wildcard_of
from cube.model.network.lookups import Destination, Lookup
from cube.model.own_proxies import naming_edit, unnamed_proxy
from cube.model.parsing.addresses import is_loopback
from cube.model.published_records import is_published, node_records, removal_ms
from cube.model.units import listed
from cube.model.views.forecast import SiteForecastView

ADDRESSES_NAMED_MAX = 3
_FOLLOW = (
    "let Cube manage the DNS records (dns_provider), or use ingress_address or a load balancer"
)
_REASONS = {
    Obstacle.DRAINED: "is drained",
    Obstacle.PORT_TAKEN: f"has another program listening on port {HTTPS_PORT}",
    Obstacle.ISOLATED: "cannot reach the other nodes' tasks",
    Obstacle.NO_PROXY: "has no healthy proxy",
}


class Arrival(NamedTuple):
    """An address to which visitors are sent. `node` is None if no node has it any more."""

    address: str
    node: Node | None
    obstacle: Obstacle | None

    def __str__(self) -> str:
        if self.node is None:
            return f"{self.address} (no longer a node's address)"
        return f"{self.node.name} ({self.address})"


class SiteReach(NamedTuple):
    """The places that a site's host name leads to.

    `is_floating` means that they include the floating address, which is not among the `arrivals`.
    `spares` are the nodes that Cube can point the name's records to, if it keeps them.
    """

    host: str
    arrivals: tuple[Arrival, ...]
    has_others: bool
    is_floating: bool
    spares: frozenset[NodeId]
    ttl_s: int = 0  # of the records that Cube keeps

    @property
    def is_on_one_node(self) -> bool:
        nodes = {one.node.id for one in self.arrivals if one.node}
        return len(nodes) == 1 and not (self.has_others or self.is_floating or self.spares - nodes)


def reaches(state: ClusterState, now_ms: int | None = None) -> dict[JobId, list[SiteReach]]:
    """Return the host names that lead to the cluster's own addresses, for each job that runs.

    With `now_ms`, a dead node counts until resolvers have forgotten its record.
    """
    lookups = {**_known_records(state), **state.lookups}
    if not lookups:
        return {}
    blocked = _blocked(state)
    usable = {id_: one for id_, one in node_records(state.nodes).items() if id_ not in blocked}
    dead = (state.nodes[id_] for id_, obstacle in blocked.items() if obstacle is Obstacle.DOWN)
    cached = [node for node in dead if now_ms is not None and now_ms < node.dns_until_ms]
    by_host = {
        host: _reach(state, one, blocked, _spares(state, one.alias_of or host, usable), cached)
        for host, one in lookups.items()
    }
    found = {}
    for job in state.jobs.values():
        hosts = {site.host for site in claimed_sites(job.spec)}
        if job.name == INGRESS_JOB:
            hosts.add(state.settings.ingress.dashboard_site)
        known = [by_host[host] for host in sorted(hosts) if host in by_host]
        if known and job.listed and not job.stopped:
            found[job.id] = known
    return found


def _known_records(state: ClusterState) -> dict[str, Lookup]:
    """Return the nodes in Cube's own records, which a resolver does not see behind a CDN's proxy."""
    nodes = node_records(state.nodes) if state.dns_names else {}
    found = {}
    for name, known in state.dns_names.items():
        records = {*known.kept, *known.foreign}
        ours = tuple(Destination(one.value, id_) for id_, one in nodes.items() if one in records)
        if ours and state.settings.ingress.dns.covers(name):
            found[name] = Lookup(name, ours, has_others=not records.issubset(nodes.values()))
    return found


def _spares(state: ClusterState, name: str, usable: Mapping[NodeId, Record]) -> frozenset[NodeId]:
    known = state.dns_names.get(name, DnsName())
    if (
        not (state.settings.ingress.dns.covers(name) and known.kept)
        or known.foreign
        or known.failure
        or state.settings.ingress.dns.scratch_name in state.dns_names
    ):
        return frozenset()
    kind = known.kept[0].type  # A if there are any, which most visitors need
    return frozenset(id_ for id_, one in usable.items() if one.type is kind)


def _blocked(state: ClusterState) -> dict[NodeId, Obstacle]:
    """Return the nodes' obstacles that affect visitors of an HTTPS site."""
    found = obstacles(state)

    def matters(node: Node, obstacle: Obstacle) -> bool:
        if obstacle is Obstacle.PORT_TAKEN:
            return port_key(HTTPS_PORT, Protocol.TCP) in node.facts.mesh.ports_taken
        if obstacle is Obstacle.NO_PROXY:
            # The network between tasks leads to another proxy. If no node has one, the name is not
            # at fault.
            return not in_mesh(state.settings, node) and len(found) < len(state.nodes)
        return obstacle is not Obstacle.SUSPECT

    return {id_: one for id_, one in found.items() if matters(state.nodes[id_], one)}


def _reach(
    state: ClusterState,
    lookup: Lookup,
    blocked: Mapping[NodeId, Obstacle],
    spares: frozenset[NodeId],
    cached: Sequence[Node],
) -> SiteReach:
    settings = state.settings.ingress
    arrivals = []
    has_others = lookup.has_others
    is_floating = False
    for one in lookup.destinations:
        if node := state.nodes.get(one.node_id):
            arrivals.append(Arrival(one.address, node, blocked.get(node.id)))
        elif one.address == settings.address:
            is_floating = True
        elif f"{one.address}/{128 if ':' in one.address else 32}" in settings.trusted_proxies:
            has_others = True  # a load balancer has taken the address over
        else:
            arrivals.append(Arrival(one.address, None, Obstacle.DOWN))
    for node in cached if spares else ():
        if all(one.node != node for one in arrivals):
            arrivals += [Arrival(one, node, Obstacle.DOWN) for one in public_addresses(node)]
    ttl_s = settings.dns.ttl_s if spares else 0
    return SiteReach(lookup.name, tuple(arrivals), has_others, is_floating, spares, ttl_s)


def site_findings(state: ClusterState, now_ms: int | None = None) -> Iterator[Finding]:
    """Yield the most serious problem with each job's site names.

    The lesser kinds follow as hidden findings, so that a problem that gets worse is not resolved.
    """
    yield from _of_unnamed_proxies(state)
    for job_id, sites in reaches(state, now_ms).items():
        job = state.jobs[job_id].name
        is_found = False
        for kind, select, explain in _RULES:
            if is_found:
                yield kind(job, is_hidden=True)
            elif affected := [site for site in sites if select(state, site)]:
                # Names whose records Cube changes must not hide those that the user has to change.
                lasting = [site for site in affected if not site.spares]
                named = lasting or affected
                arrivals = {one.address: one for site in named for one in select(state, site)}
                detail = explain([arrivals[address] for address in sorted(arrivals)])
                if kind is SiteDown:
                    detail += _record_changes(state, named)
                finding = kind(job, min(site.host for site in named), len(named), detail=detail)
                nodes = [arrival.node for arrival in arrivals.values()]
                if kind is SiteDown and nodes[0] and all(nodes):
                    finding = replace(finding, cause=NodeDown(nodes[0].name).problem)
                yield finding if lasting else _passing(finding)
                is_found = True


def _of_unnamed_proxies(state: ClusterState) -> Iterator[Finding]:
    dead = sorted(
        (node for node in state.nodes.values() if node.may_be_removed), key=lambda node: node.name
    )
    for job in state.jobs.values() if dead else ():
        if job.listed and not job.stopped and (group := unnamed_proxy(state, job)):
            old = [Arrival(node.facts.public_host, node, None) for node in dead]
            live = (node for node in state.nodes.values() if node.accepts_tasks)
            new = listed(sorted(node.facts.public_host for node in live), ADDRESSES_NAMED_MAX)
            detail = (
                f"if a DNS record points to {_named(old)}, change it to one of {new}; to let Cube "
                f"check the name, {naming_edit(job.spelling, group)}"
            )
            cause = NodeDown(dead[0].name).problem
            yield SiteDown(job.name, f"the name of {job.name}", detail=detail, cause=cause)


def _record_changes(state: ClusterState, sites: Sequence[SiteReach]) -> str:
    """Return a clause that says which records to change."""
    dead = sorted({one.address for site in sites for one in _dead(state, site)})
    kind = RecordType.AAAA if all(":" in address for address in dead) else RecordType.A
    owners = {state.lookups.get(site.host, Lookup("")).alias_of or site.host for site in sites}
    names = listed(sorted(owners), ADDRESSES_NAMED_MAX)
    text = f"; remove {listed(dead, ADDRESSES_NAMED_MAX)} from the {kind} records of {names}"
    is_left = all(site.has_others or len(site.arrivals) > len(_dead(state, site)) for site in sites)
    live = [address for node in entry_nodes(state) for address in public_addresses(node)]
    return text if is_left or not live else f"{text}, and add {live[0]}"


def with_visitors(findings: Sequence[Finding]) -> list[Finding]:
    """Keep a job's outage open, without showing it, while its name leads to a dead host."""
    down = {one.job for one in findings if isinstance(one, JobDown)}
    misled = (one.job for one in findings if isinstance(one, SiteDown) and not one.is_hidden)
    return [*findings, *(JobDown(job, is_hidden=True) for job in misled if job not in down)]


def visitors_back_at_ms(state: ClusterState, job: Job, node: Node, now_ms: int) -> int | None:
    """Return when no visitor is sent to the dead node any more, or None if that needs a person."""
    if not node.may_be_removed:
        return now_ms  # it passes visitors on, even without its engine
    sites = reaches(state, now_ms).get(job.id, ())
    misled = [site for site in sites if any(one.node == node for one in site.arrivals)]
    if unnamed_proxy(state, job) or not all(site.spares for site in misled):
        return None
    if misled and is_published(state, node):
        return now_ms + state.settings.ingress.dns.ttl_s * 1000 + removal_ms(state)
    return max(now_ms, node.dns_until_ms) if misled else now_ms


def misled_jobs(state: ClusterState, silent: Collection[NodeId], now_ms: int) -> set[JobId]:
    """Return the jobs whose visitors may be sent to a dead node, or to one that is `silent`."""
    found = {
        job_id
        for job_id, sites in reaches(state, now_ms).items()
        for site in sites
        for one in site.arrivals
        if one.obstacle is Obstacle.DOWN or (one.node and one.node.id in silent)
    }
    return found | {job.id for job in state.jobs.values() if silent and unnamed_proxy(state, job)}


def _passing(finding: Finding) -> Finding:
    """Return the finding for names that Cube manages, where only cached records are stale."""
    if isinstance(finding, SiteDown):
        detail = "Cube points the DNS records to other nodes, which takes effect within the TTL"
        return replace(finding, detail=detail, is_implied=True)
    return replace(finding, is_expected=True)


def _dead(state: ClusterState, site: SiteReach) -> list[Arrival]:
    return [one for one in site.arrivals if one.obstacle is Obstacle.DOWN]


def _unfit(state: ClusterState, site: SiteReach) -> list[Arrival]:
    return [one for one in site.arrivals if one.obstacle and len(state.nodes) > 1]


def _lone(state: ClusterState, site: SiteReach) -> list[Arrival]:
    return list(site.arrivals[:1]) if site.is_on_one_node and len(state.nodes) > 1 else []


def _explain_dead(arrivals: Sequence[Arrival]) -> str:
    return (
        f"visitors who are sent to {_named(arrivals)} get no response until the DNS records change"
    )


def _explain_unfit(arrivals: Sequence[Arrival]) -> str:
    reasons = [f"{one} {_REASONS[one.obstacle]}" for one in arrivals if one.obstacle]
    return f"{listed(reasons, ADDRESSES_NAMED_MAX)}; point the DNS records to other nodes"


def _explain_lone(arrivals: Sequence[Arrival]) -> str:
    return f"visitors depend on {_named(arrivals)}; {_FOLLOW}"


def _named(arrivals: Sequence[Arrival]) -> str:
    return listed([str(one) for one in arrivals], ADDRESSES_NAMED_MAX)


_Select = Callable[[ClusterState, SiteReach], list[Arrival]]
_RULES: tuple[tuple[type[SiteNameFinding], _Select, Callable[[Sequence[Arrival]], str]], ...] = (
    (SiteDown, _dead, _explain_dead),
    (SiteAtRisk, _unfit, _explain_unfit),
    (SiteOnOneNode, _lone, _explain_lone),
)


def site_forecasts(
    sites: Sequence[SiteReach], lost: Node, *, keeps_quorum: bool
) -> Iterator[SiteForecastView]:
    """Yield the sites whose visitors would still be sent to the lost node, or have nowhere to go."""
    for site in sites:
        if keeps_quorum and site.spares - {lost.id}:
            continue
        # A drained node still passes its visitors on.
        is_left = site.has_others or (site.is_floating and keeps_quorum)
        is_left = is_left or any(
            one.node and one.node.id != lost.id and one.obstacle in (None, Obstacle.DRAINED)
            for one in site.arrivals
        )
        if any(one.node and one.node.id == lost.id for one in site.arrivals):
            reason = (
                f"some visitors are still sent to {lost.name}"
                if is_left
                else f"{lost.name} is the only working node that the name points to"
            )
            if site.spares and not keeps_quorum:
                reason += ", because Cube cannot change DNS records without a quorum"
            yield SiteForecastView(site.host, not is_left, reason, "" if site.spares else _FOLLOW)
        elif site.is_floating and not keeps_quorum:
            reason = "no node can hold the floating address without a quorum"
            yield SiteForecastView(site.host, not is_left, reason)


def unknown_forecasts(
    state: ClusterState, job: Job, known: Sequence[SiteReach]
) -> Iterator[SiteForecastView]:
    """Yield the job's names that lead to none of the cluster's addresses, nor to a declared balancer."""
    if all(is_loopback(node.facts.public_host) for node in state.nodes.values()):
        return  # there are no visitors
    balanced = state.settings.ingress.balanced
    hosts = {site.host for site in claimed_sites(job.spec)} - {site.host for site in known}
    for host in sorted(hosts):
        is_declared = host in balanced or wildcard_of(host) in balanced
        if not (is_declared or f".{host}".endswith(".localhost")):
            reason = "not checked, because the name does not lead to any node's address"
            fix = (
                "point it to the nodes; if it leads to a load balancer or CDN that uses all of them, "
                f"run cube cluster settings ingress_balanced={shlex.quote(','.join((*balanced, host)))}"
            )
            yield SiteForecastView(host, False, reason, fix, is_unknown=True)


def unnamed_forecast(state: ClusterState, job: Job, lost: Node) -> Iterator[SiteForecastView]:
    """Yield a warning if Cube cannot know whether the job's name leads to the lost node."""
    if group := unnamed_proxy(state, job):
        reason = f"if it points to {lost.name}, you must change its DNS record"
        yield SiteForecastView(
            f"the name of {job.name}", False, reason, naming_edit(job.spelling, group)
        )
