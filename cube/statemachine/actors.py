"""Emit cluster-wide events that name the actor who caused them."""

import msgspec

from cube.model.events import ClusterEvent
from cube.model.ids import NodeId
from cube.model.storage.operations import VolumeFailure
from cube.statemachine.draft import Draft


def named(actor: str, *details: str) -> str:
    """Format an actor with its non-empty details, such as `token:3fa9c1d2 (operator, for CI)`."""
    joined = ", ".join(detail for detail in details if detail)
    return f"{actor} ({joined})" if joined else actor


def announce(draft: Draft, kind: str, name: str = "", what: str = "") -> None:
    """Emit a ClusterEvent attributed to the command's actor. `what` adds detail to the message."""
    by = f"by {_describe_actor(draft)}" if draft.actor else ""
    message = ", ".join(part for part in (what, by) if part)
    draft.events.append(ClusterEvent(kind, name, message))


def failure_detail(failure: VolumeFailure | None) -> str:
    """Name a failure in an event. Its own detail is left out, because it may quote a task."""
    return "" if failure is None else f"cause: {failure.code.replace('_', ' ')}"


def change_trust(
    draft: Draft, kind: str, name: str = "", detail: str = "", /, **changes: object
) -> None:
    """Apply `changes` to the TrustState and emit an event as in announce()."""
    draft.trust = msgspec.structs.replace(draft.trust, **changes)
    announce(draft, kind, name, detail)


def announce_leader(draft: Draft) -> None:
    """Emit a "became leader" event if the command came from a leader.

    A new leader starts by writing a no-op entry, so every node learns of the leadership change.
    """
    kind, _, id_ = draft.actor.partition(":")
    node = draft.node(NodeId(id_))
    if kind == "leader" and node is not None:
        draft.events.append(ClusterEvent("leader", node.name, f"{node.name} became leader"))


def _describe_actor(draft: Draft) -> str:
    """Describe the command's actor, using the token or node details in the state."""
    kind, _, id_ = draft.actor.partition(":")
    token = draft.trust.tokens.get(id_)
    if kind == "token" and token is not None:
        return named(draft.actor, token.role.value, token.description)
    node = draft.node(NodeId(id_))
    if kind in ("node", "leader") and node is not None:
        return f"node {node.name}"
    return draft.actor
