"""The handler for the lease of the floating address."""

from cube.model.network.floating import AddressLease, LeaseAddress
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft


def lease(draft: Draft, body: LeaseAddress) -> Outcome:
    """Replace the lease if it is the one that the node has seen. The node has checked the time."""
    old = draft.address_lease
    node = draft.node(body.node_id)
    if node is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no node {body.node_id}")
    if body.serial != old.serial:
        return Rejected(RejectReason.REFUSED, "the lease has changed")
    if body.term_ms and body.address != draft.settings.ingress.address:
        return Rejected(RejectReason.REFUSED, f"{body.address} is not the floating address")
    if not body.term_ms and old.holder != node.id:
        return Rejected(RejectReason.REFUSED, f"{node.name} does not hold the lease")
    new = draft.address_lease = AddressLease(body.address, node.id, body.term_ms, old.serial + 1)
    if new.holder != old.holder:
        kind, verb = ("address_taken", "took") if new.holder else ("address_released", "released")
        announce(draft, kind, node.name, f"{node.name} {verb} the floating address {body.address}")
    return Done()
