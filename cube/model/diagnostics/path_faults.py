"""Diagnose faults in the network that connects tasks, and suggest remedies.

The diagnosis is based on the probe results that the nodes report.
"""

from collections import Counter

import msgspec

from cube.model.broken_paths import answers_probes, broken_paths
from cube.model.cluster import ClusterState, Node
from cube.model.cluster_warnings import WarningText
from cube.model.network.addressing import Firewall, PathReport
from cube.model.units import listed

NAMED_MAX = 3  # maximum number of nodes named in one message
WARNINGS_MAX = 3


class PathFault(msgspec.Struct, frozen=True):
    """A node whose tasks are cut off from the network, or can send only small packets.

    The `remedy` text begins by naming the node that needs fixing.
    """

    node: Node
    summary: str
    remedy: str


def path_faults(state: ClusterState) -> list[PathFault]:
    """Return the nodes that are probably at fault, most likely first.

    When probes between two nodes fail, both nodes report the failure. The fault is attributed to
    the node whose own resolver fails. Failing that, it is attributed to the node whose firewall may
    be dropping packets, and finally to the node with more unreachable peers.
    """
    nodes = {node.number: node for node in state.nodes.values() if answers_probes(state, node)}
    reports = {number: node.facts.mesh.path or PathReport() for number, node in nodes.items()}
    broken = broken_paths(nodes)
    counts = Counter(number for path in broken for number in path)

    def rank(number: int) -> tuple[bool, bool, int, int]:
        report = reports[number]
        return report.resolver_fails, report.firewall is not Firewall.NONE, counts[number], number

    suspects = {*counts, *(number for number, one in reports.items() if one.resolver_fails)}
    faults = []
    for number in sorted(suspects, key=rank, reverse=True):
        own = {path for path in broken if number in path}
        broken -= own
        peers = sorted(nodes[other].name for path in own for other in path - {number})
        if peers or reports[number].resolver_fails:
            faults.append(_fault(nodes[number], reports[number], peers))
    return faults + _narrow_paths(nodes, reports)


def _narrow_paths(nodes: dict[int, Node], reports: dict[int, PathReport]) -> list[PathFault]:
    """Return a fault for each node that large packets do not reach or leave, naming a path once."""
    mtus: dict[frozenset[int], int] = {}
    for number, report in reports.items():
        for other, mtu in report.mtus:
            if other in nodes:
                path = frozenset((number, other))
                mtus[path] = min(mtu, mtus.get(path, mtu))
    counts = Counter(number for path in mtus for number in path)
    faults = []
    for number in sorted(counts, key=lambda number: (-counts[number], number)):
        own = {path: mtus.pop(path) for path in list(mtus) if number in path}
        if own:
            node = nodes[number]
            mtu = min(own.values())
            peers = sorted(nodes[other].name for path in own for other in path - {number})
            summary = (
                f"large packets are lost between {node.name} and {listed(peers, NAMED_MAX)}, so "
                f"Cube has lowered the MTU of their tasks' traffic to {mtu}"
            )
            remedy = (
                f"on {node.name}: fix the network path, or set [network] mtu = {mtu} and restart "
                "the agent"
            )
            faults.append(PathFault(node, summary, remedy))
    return faults


def path_warnings(state: ClusterState) -> list[WarningText]:
    """Return the network fault warnings for `cube status` and the dashboard."""
    return [WarningText(fault.summary, fault.remedy) for fault in path_faults(state)[:WARNINGS_MAX]]


def firewalld_command(interface: str) -> str:
    """Return the command that makes firewalld allow traffic on interfaces with this prefix."""
    return (
        f"firewall-cmd --zone=trusted --add-interface={interface}+ "
        "&& firewall-cmd --runtime-to-permanent"
    )


def _fault(node: Node, report: PathReport, peers: list[str]) -> PathFault:
    symptoms = ["resolve names"] if report.resolver_fails else []
    symptoms += [f"reach tasks on {listed(peers, NAMED_MAX)}"] if peers else []
    port = f"{node.facts.mesh.port}/udp"
    match report.firewall:
        case Firewall.FIREWALLD:
            cause = "firewalld is probably blocking the traffic"
            remedy = f"firewall-cmd --add-port={port} && {firewalld_command(report.interface)}"
        case Firewall.NFTABLES:
            cause = "an nftables chain with policy drop is probably blocking the traffic"
            accept = f'"{report.interface}*" accept'
            remedy = (
                f"add `iifname {accept}` to its input and forward chains, `oifname {accept}` to its "
                f"forward chain, and open {port} (nft list ruleset)"
            )
        case Firewall.DOCKER_USER if not report.resolver_fails:
            cause = "a rule in DOCKER-USER is probably blocking the traffic"
            remedy = (
                f"iptables -I DOCKER-USER -i {report.interface}+ -o {report.interface}+ -j RETURN"
            )
        case _ if report.resolver_fails:
            cause = "a firewall on that host is probably blocking the traffic"
            remedy = "nft list ruleset"
        case _:
            cause = "a firewall between the hosts is probably blocking the tunnel"
            remedy = f"open {port} in both directions, for example with ufw allow {port}"
    summary = f"tasks on {node.name} cannot {' or '.join(symptoms)}: {cause}"
    return PathFault(node, summary, f"on {node.name}: {remedy}")
