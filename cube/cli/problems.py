"""Print the problems that GET /v1/attention lists. The rules are in cube.api.attention."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from cube.cli.exits import clean
from cube.cli.output import age, out, raw
from cube.model.finding_records import FindingCode
from cube.model.units import plural
from cube.model.views.notifications import AttentionView, FindingView
from cube.model.views.why import ExplanationView


def print_problems(found: AttentionView) -> None:
    """Print each cause with its consequences, and what to do about it."""
    for problem in found.problems:
        out(_line(problem.cause) + (f" (for {age(problem.since)})" if problem.since else ""))
        for line in problem.consequences:
            out(f"    {clean(line)}")
        if problem.advice:
            out(f"  to do: {clean(problem.advice)}")
        for command in problem.commands:
            out(f"  try: {clean(command)}")
    if found.more and len(found.problems) == len(found.items):
        out(f"! and up to {plural(found.more, 'more problem')}")


def print_findings(found: AttentionView, own_command: str) -> None:
    """Print a line for each finding, and the command to try unless that is `own_command`."""
    for finding in found.items:
        out(_line(finding))
        if finding.command not in ("", own_command, "cube status"):
            out(f"  try: {clean(finding.command)}")
    if found.more:
        out(f"! and {plural(found.more, 'more problem')}")


def _line(finding: FindingView) -> str:
    separator = "; " if finding.code == FindingCode.WARNING else ": "
    text = separator.join(filter(None, (finding.summary, finding.detail)))
    return f"{'note:' if finding.expected else '!'} {clean(text)}"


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


def print_with_problems(body: bytes, found: AttentionView, **more: object) -> None:
    """Print a JSON object from the API, with the problems added as `attention`."""
    raw(msgspec.json.encode({**msgspec.json.decode(body), **more, "attention": found}))
