"""Print the scheduler's explanations of why tasks are not placed."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cube.cli.exits import clean
from cube.model.diagnostics.explain import ExplanationKind, Obstacle
from cube.model.units import plural
from cube.model.views.why import ExplanationView, ReasonView

NODES_SHOWN = 20
_SLOTS_SHOWN = 5
_SHORTAGES = (Obstacle.CPU, Obstacle.MEMORY, Obstacle.DISK, Obstacle.PORT_RANGE)


def print_explanations(
    explanations: Sequence[ExplanationView], line: Callable[[str], None]
) -> None:
    """Print each explanation with its per-node reasons, followed by suggested fixes."""
    for item in explanations:
        line(f"{_names(item)}: {clean(item.summary)}")
        for reason in item.reasons:
            if reason.message not in item.summary:
                line(f"  {clean(reason.message)}")
        width = max((len(node.node) for node in item.nodes), default=0)
        for node in item.nodes[:NODES_SHOWN]:
            details = "; ".join(_format_reason(reason) for reason in node.reasons) or "fits"
            line(f"  {node.node:<{width}}  {details}")
        if len(item.nodes) > NODES_SHOWN:
            line(f"  … and {plural(len(item.nodes) - NODES_SHOWN, 'more node')}")
        for number, suggestion in enumerate(item.suggestions):
            line(f"  {'try:' if number == 0 else '    '} {clean(suggestion)}")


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


def _names(item: ExplanationView) -> str:
    if item.kind == ExplanationKind.ROLLED_BACK:  # a rollback applies to the whole job
        return item.job
    names = [f"{item.job}.{item.group}.{slot}" for slot in item.slots[:_SLOTS_SHOWN]]
    if not names:
        return f"{item.job}.{item.group}"
    more = len(item.slots) - len(names)
    return ", ".join(names) + (f" and {more} more" if more else "")
