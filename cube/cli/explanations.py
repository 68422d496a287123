"""Why tasks are not placed, as the scheduler explains it."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from cube.cli.exits import clean
from cube.model.diagnostics.explain import ExplanationKind
from cube.model.units import plural
from cube.model.views.why import ExplanationView, ReasonView

NODES_SHOWN = 20
_SLOTS_SHOWN = 5


def print_explanations(
    explanations: Sequence[ExplanationView], line: Callable[[str], None]
) -> None:
    """Each cause with its nodes and reasons, then what would help."""
    for item in explanations:
        line(f"{_names(item)}: {clean(item.summary)}")
        for reason in item.reasons:
            if reason.message not in item.summary:
                line(f"  {clean(reason.message)}")
        width = max((len(node.node) for node in item.nodes), default=0)
        for node in item.nodes[:NODES_SHOWN]:
            told = "; ".join(_with_figures(reason) for reason in node.reasons) or "fits"
            line(f"  {node.node:<{width}}  {told}")
        if len(item.nodes) > NODES_SHOWN:
            line(f"  … and {plural(len(item.nodes) - NODES_SHOWN, 'more node')}")
        for number, suggestion in enumerate(item.suggestions):
            line(f"  {'try:' if number == 0 else '    '} {clean(suggestion)}")


def _with_figures(reason: ReasonView) -> str:
    """`not enough cpu (needs 0.1, 0.067 free)`; without what there is none of."""
    have = "" if reason.have == "none" else reason.have  # of a driver: the message has it
    figures = [("needs ", reason.need), ("", have)]
    told = ", ".join(
        word + text for word, text in figures if text and not _has(reason.message, text)
    )
    return clean(f"{reason.message} ({told})" if told else reason.message)


def _has(message: str, text: str) -> bool:
    """Return True if the text is there as words: a node `a` is no part of `constraint`."""
    return re.search(rf"(?<!\w){re.escape(text)}(?!\w)", message) is not None


def _names(item: ExplanationView) -> str:
    if item.kind == ExplanationKind.ROLLED_BACK:  # a version is the whole job's
        return item.job
    names = [f"{item.job}.{item.group}.{slot}" for slot in item.slots[:_SLOTS_SHOWN]]
    if not names:
        return f"{item.job}.{item.group}"
    more = len(item.slots) - len(names)
    return ", ".join(names) + (f" and {more} more" if more else "")
