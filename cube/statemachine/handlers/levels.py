"""Raise the cluster's feature level once all nodes support it. See model.levels."""

from cube.model import commands as c
from cube.model.cluster import NodeFacts
from cube.model.levels import NAMES_SHOWN_MAX
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.units import listed
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft


def raise_level(draft: Draft, body: c.RaiseLevel) -> Outcome:
    """Raise the feature level, unless upgrades are on hold or a node does not support the level.

    Commands are applied in log order, so any node that registers after this command must support
    the new level.
    """
    if body.level <= draft.level:
        return Done(changed=False)
    if draft.settings.hold_level:
        return Rejected(RejectReason.REFUSED, "the feature level is pinned")
    older = [node.name for node in draft.every_node() if node.facts.level < body.level]
    if older:
        return Rejected(
            RejectReason.REFUSED,
            f"level {body.level} is not supported by {listed(sorted(older), NAMES_SHOWN_MAX)}",
        )
    draft.level = body.level
    announce(draft, "level", what=f"feature level {body.level}")
    return Done()


def refuses_node(draft: Draft, facts: NodeFacts) -> str:
    """Return why the node is too old for the cluster, or an empty string if it may join."""
    if facts.level >= draft.level:
        return ""
    return (
        f"this node's version of Cube ({facts.version}) is too old for this cluster, which uses "
        f"level {draft.level}; the node supports up to level {facts.level}"
    )
