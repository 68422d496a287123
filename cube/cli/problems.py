"""Print the problems that GET /v1/attention lists. The rules are in cube.api.attention."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from cube.cli.exits import clean
from cube.cli.output import out, raw
from cube.model.finding_records import FindingCode
from cube.model.units import plural
from cube.model.views.notifications import AttentionView, FindingView
from cube.model.views.why import ExplanationView


def print_problems(found: AttentionView, own_command: str) -> None:
    """Print a line for each problem, and the command to try unless that is `own_command`."""
    for one in found.items:
        separator = "; " if one.code == FindingCode.WARNING else ": "
        text = separator.join(filter(None, (one.summary, one.detail)))
        out(f"{'note:' if one.expected else '!'} {clean(text)}")
        if one.command not in ("", own_command, "cube status"):
            out(f"  try: {clean(one.command)}")
    if found.more:
        out(f"! and {plural(found.more, 'more problem')}")


def without_repeats(
    found: AttentionView, explanations: Sequence[ExplanationView] = ()
) -> AttentionView:
    """Return the problems without the causes and commands that are printed elsewhere."""
    explained = {item.group for item in explanations if item.slots}
    hints = [hint for item in explanations for hint in item.suggestions]
    texts = [
        *(item.summary for item in explanations),
        *(reason.message for item in explanations for reason in item.reasons),
        *hints,
    ]
    failures = {item.subject: item.detail for item in found.items if item.groups and item.detail}
    by_cause: dict[object, list[FindingView]] = {}
    for item in found.items:
        is_explained = bool(item.groups) and explained.issuperset(item.groups)
        is_quoted = any(item.detail in text for text in texts)
        failure = failures.get(item.subject) if item.code == FindingCode.ROLLOUT_FAILED else None
        is_repeated = is_explained or is_quoted or (failure and item.detail.endswith(failure))
        detail = "" if is_repeated else item.detail
        is_suggested = any(f"{text}  ".startswith(f"{item.command}  ") for text in hints)
        command = "" if is_suggested else item.command
        alike = by_cause.setdefault((item.code, detail) if detail else item, [])
        if alike:
            detail = "as above"
            command = "" if command == alike[0].command else command
        alike.append(replace(item, detail=detail, command=command))
    return replace(found, items=tuple(item for alike in by_cause.values() for item in alike))


def print_with_problems(body: bytes, found: AttentionView) -> None:
    """Print a JSON object from the API, with the problems added as `attention`."""
    raw(msgspec.json.encode({**msgspec.json.decode(body), "attention": found}))
