"""Print the scheduler's explanations of why tasks are not placed."""

from collections.abc import Callable, Sequence

from cube.cli.exits import clean
from cube.model.diagnostics.explain import ExplanationKind, Obstacle
from cube.model.units import plural
from cube.model.views.why import ExplanationView, ReasonView

NODES_SHOWN = 20
_SLOTS_SHOWN = 5
_SHORTAGES = (Obstacle.CPU, Obstacle.MEMORY, Obstacle.DISK, Obstacle.PORT_RANGE)
_NODE_LOSSES = ("node_down", "node_left")  # reported separately, as node problems
_VERBS: dict[str, str] = {
    ExplanationKind.UNPLACED: "cannot be placed: ",
    ExplanationKind.FAILING: "failing: ",
}


def print_explanations(
    explanations: Sequence[ExplanationView], line: Callable[[str], None]
) -> None:
    """Print each cause once, with its tasks, the obstacles on each node and suggested fixes."""
    by_cause: dict[object, list[ExplanationView]] = {}
    for item in explanations:
        key = (item.kind, item.cause, *_node_lines(item)) if item.cause else item
        by_cause.setdefault(key, []).append(item)
    suggested: set[str] = set()
    for items in by_cause.values():
        first = items[0]
        summary = first.summary if len(items) == 1 else _VERBS.get(first.kind, "") + first.cause
        line(f"{_names(items)}: {clean(summary)}")
        reasons = (
            reason.message
            for item in items
            for reason in item.reasons
            if reason.message not in item.summary and reason.code not in _NODE_LOSSES
        )
        for text in (*dict.fromkeys(reasons), *_node_lines(first)):
            line(f"  {clean(text)}")
        hints = [hint for item in items for hint in item.suggestions if hint not in suggested]
        suggested.update(hints)
        for number, hint in enumerate(dict.fromkeys(hints)):
            line(f"  {'try:' if number == 0 else '    '} {clean(hint)}")


def _is_stranded(item: ExplanationView) -> bool:
    """Return True if the summary says that the tasks' volumes are on a node that is not ready."""
    return any(reason.code == "volume" for reason in item.reasons) and all(
        any(reason.code == Obstacle.NOT_READY for reason in node.reasons) for node in item.nodes
    )


def _node_lines(item: ExplanationView) -> list[str]:
    """List each node's obstacles, unless they add nothing or the tasks are about to be placed."""
    if _is_stranded(item) or not all(node.reasons for node in item.nodes):
        return []
    width = max((len(node.node) for node in item.nodes), default=0)
    lines = [
        f"{node.node:<{width}}  {'; '.join(map(_format_reason, node.reasons))}"
        for node in item.nodes[:NODES_SHOWN]
    ]
    if len(item.nodes) > NODES_SHOWN:
        lines.append(f"… and {plural(len(item.nodes) - NODES_SHOWN, 'more node')}")
    return lines


def _format_reason(reason: ReasonView) -> str:
    """Format a scheduler's reason for rejecting a node, including any resource amounts.

    An example is `not enough cpu (needs 0.1, 0.067 free)`.
    """
    if reason.need and reason.code in _SHORTAGES:
        return clean(f"{reason.message} (needs {reason.need}, {reason.have})")
    if reason.need and reason.code == Obstacle.MAX_PER_NODE:
        return clean(f"{reason.message} (needs {reason.need})")
    if reason.have and reason.code == Obstacle.CONSTRAINT:
        return clean(f"{reason.message} ({reason.have})")
    return clean(reason.message)


def _names(items: Sequence[ExplanationView]) -> str:
    """List the tasks, with at most _SLOTS_SHOWN of each group."""
    if items[0].kind == ExplanationKind.ROLLED_BACK:  # a rollback applies to the whole job
        return items[0].job
    by_group: dict[str, list[int]] = {}
    for item in items:
        by_group.setdefault(f"{item.job}.{item.group}", []).extend(item.slots)
    names: list[str] = []
    for group, slots in by_group.items():
        names += [f"{group}.{slot}" for slot in slots[:_SLOTS_SHOWN]] or [group]
    more = sum(len(slots[_SLOTS_SHOWN:]) for slots in by_group.values())
    return ", ".join(names) + (f" and {more} more" if more else "")
