"""Check where the names of sites point, for the list of problems and for the forecast."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Node, in_mesh, port_key
from cube.model.dns import DnsName, Record
from cube.model.entry_nodes import Obstacle, obstacles
from cube.model.findings import (
    Finding,
    NodeDown,
    SiteAtRisk,
    SiteDown,
    SiteNameFinding,
    SiteOnOneNode,
)
from cube.model.ids import JobId, NodeId
from cube.model.job import Protocol
from cube.model.network.ingress import HTTPS_PORT, INGRESS_JOB, sites_of
from cube.model.network.lookups import Lookup
from cube.model.published_records import node_records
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

    @property
    def is_on_one_node(self) -> bool:
        nodes = {one.node.id for one in self.arrivals if one.node}
        return len(nodes) == 1 and not (self.has_others or self.is_floating or self.spares - nodes)


def reaches(state: ClusterState) -> dict[JobId, list[SiteReach]]:
    """Return the host names that lead to the cluster's own addresses, for each job that runs."""
    if not state.lookups:
        return {}
    blocked = _blocked(state)
    usable = {id_: one for id_, one in node_records(state.nodes).items() if id_ not in blocked}
    by_host = {
        host: _reach(state, one, blocked, _spares(state, one.alias_of or host, usable))
        for host, one in state.lookups.items()
    }
    found = {}
    for job in state.jobs.values():
        hosts = {site.host for site in sites_of(job.spec)}
        if job.name == INGRESS_JOB:
            hosts.add(state.settings.ingress.dashboard_site)
        known = [by_host[host] for host in sorted(hosts) if host in by_host]
        if known and job.listed and not job.stopped:
            found[job.id] = known
    return found


def _spares(state: ClusterState, name: str, usable: Mapping[NodeId, Record]) -> frozenset[NodeId]:
    known = state.dns_names.get(name, DnsName())
    if (
        not (state.settings.ingress.dns.covers(name) and known.kept)
        or known.foreign
        or known.failure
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
    return SiteReach(lookup.name, tuple(arrivals), has_others, is_floating, spares)


def site_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield the most serious problem with each job's site names.

    The lesser kinds follow as hidden findings, so that a problem that gets worse is not resolved.
    """
    for job_id, sites in reaches(state).items():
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
                finding = kind(job, min(site.host for site in named), len(named), detail=detail)
                nodes = [arrival.node for arrival in arrivals.values()]
                if kind is SiteDown and nodes[0] and all(nodes):
                    finding = replace(finding, cause=NodeDown(nodes[0].name).problem)
                yield finding if lasting else _passing(finding)
                is_found = True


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
