"""Report which node holds the floating address, and what keeps nodes from holding it."""

from collections.abc import Iterator

from cube.model.cluster import ClusterState, Node
from cube.model.findings import Finding, TooFewAddressHolders
from cube.model.network.floating import AddressReport, Hindrance
from cube.model.units import listed

NAMED_MAX = 5
_REASONS = {
    Hindrance.OTHER_LAN: "it is not a host address of any connected LAN",
    Hindrance.OWN: "it is one of the host's own addresses",
    Hindrance.NOT_ROOT: "the agent is not running as root",
    Hindrance.IN_USE: "another machine ({}) is already using it",
    Hindrance.FAILED: "{}",
}


def holder_of(state: ClusterState) -> Node | None:
    """Return the node that has the lease of the floating address, unless it is down."""
    lease = state.address_lease
    node = state.nodes.get(lease.holder) if lease.holder else None
    is_current = lease.address == state.settings.ingress.address
    return node if node is not None and is_current and not node.may_be_removed else None


def address_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding if no node, or only one, can hold the floating address."""
    address = state.settings.ingress.address
    if not address:
        return
    able: list[str] = []
    hindered: dict[AddressReport, list[str]] = {}
    for node in sorted(state.nodes.values(), key=lambda node: node.name):
        report = node.facts.floating
        if node.may_be_removed:
            continue
        if report is not None and report.address == address and report.hindrance is not None:
            hindered.setdefault(report, []).append(node.name)
        else:
            able.append(node.name)
    if hindered and len(able) < 2:
        why = "; ".join(
            f"on {listed(names, NAMED_MAX)}, {_REASONS[report.hindrance].format(report.detail)}"
            for report, names in hindered.items()
            if report.hindrance is not None
        )
        only_holder = able[0] if able else ""
        yield TooFewAddressHolders(address, only_holder, detail=why, is_outage=not able)
