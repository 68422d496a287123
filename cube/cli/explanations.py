"""Print the scheduler's explanations of why tasks are not placed."""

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
    # Omit the value "none". It indicates a missing driver, which the message already mentions.
    have = "" if reason.have == "none" else reason.have
    amounts = [("needs ", reason.need), ("", have)]
    details = ", ".join(
        word + text for word, text in amounts if text and not _contains_words(reason.message, text)
    )
    return clean(f"{reason.message} ({details})" if details else reason.message)


def _contains_words(message: str, text: str) -> bool:
    """Return True if `text` occurs in `message` as whole words.

    For example, the node name `a` does not match inside `constraint`.
    """
    return re.search(rf"(?<!\w){re.escape(text)}(?!\w)", message) is not None


def _names(item: ExplanationView) -> str:
    if item.kind == ExplanationKind.ROLLED_BACK:  # a rollback applies to the whole job
        return item.job
    names = [f"{item.job}.{item.group}.{slot}" for slot in item.slots[:_SLOTS_SHOWN]]
    if not names:
        return f"{item.job}.{item.group}"
    more = len(item.slots) - len(names)
    return ", ".join(names) + (f" and {more} more" if more else "")
