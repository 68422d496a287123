"""Correct the scheduler's explanations for a caller with a partial view."""

from msgspec.structs import replace

from cube.api.call import Call
from cube.api.shortfalls import trimmed
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Obstacle, Reason
from cube.scheduler.why.empty_slots import KEPT_ROOM, tally
from cube.scheduler.why.group import task_count

_HIDDEN: dict[str, str] = {
    Obstacle.KEPT: KEPT_ROOM,
    Obstacle.PORT: "a port that it needs is in use",
}
_HINT = "lower the group's reservations or change its host ports, or ask an operator to add a node"


def with_hidden_obstacles(call: Call, job: str, seen: list[Explanation]) -> list[Explanation]:
    """Correct explanations that promise a node which another application's job blocks.

    `seen` comes from `call.state`. Of the obstacles that it lacks, only the codes are revealed.
    """

    def is_hopeful(one: Explanation) -> bool:
        return bool(one.nodes) and one.kind is not ExplanationKind.UNPLACED

    if not call.identity.app or not any(map(is_hopeful, seen)):
        return seen
    actual = call.api.cluster.explain(trimmed(call.whole_state)[0], job)
    unplaced = [one for one in actual if one.kind is ExplanationKind.UNPLACED]

    def corrected(one: Explanation) -> Explanation:
        for real in unplaced if is_hopeful(one) else ():
            if real.group == one.group and not set(real.slots).isdisjoint(one.slots):
                return _blocked(one, real)
        return one

    return [corrected(one) for one in seen]


def _blocked(seen: Explanation, real: Explanation) -> Explanation:
    known = {reason for node in seen.nodes for reason in node.reasons}

    def masked(reason: Reason) -> Reason:
        message = _HIDDEN.get(reason.code, "blocked by another job")
        return reason if reason in known else Reason(reason.code, message)

    nodes = tuple(replace(node, reasons=tuple(map(masked, node.reasons))) for node in real.nodes)
    cause = tally(nodes) if nodes else "blocked by another job"
    return replace(
        seen,
        kind=ExplanationKind.UNPLACED,
        summary=f"{task_count(seen.slots)} cannot be placed: {cause}",
        cause=cause,
        nodes=nodes,
        suggestions=(*seen.suggestions, _HINT),
    )
