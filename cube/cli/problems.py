"""Print the problems that GET /v1/attention lists. The rules are in cube.api.attention."""

from __future__ import annotations

import msgspec

from cube.cli.exits import clean
from cube.cli.output import out, raw
from cube.model.finding_records import FindingCode
from cube.model.units import plural
from cube.model.views.notifications import AttentionView


def print_problems(found: AttentionView, own_command: str) -> None:
    """Print a line for each problem, and the command to try unless that is `own_command`."""
    for one in found.items:
        separator = "; " if one.code == FindingCode.WARNING else ": "
        text = separator.join(filter(None, (one.summary, one.detail)))
        out(f"{'note:' if one.expected else '!'} {clean(text)}")
        if one.command not in (own_command, "cube status"):
            out(f"  try: {clean(one.command)}")
    if found.more:
        out(f"! and {plural(found.more, 'more problem')}")


def print_with_problems(body: bytes, found: AttentionView) -> None:
    """Print a JSON object from the API, with the problems added as `attention`."""
    raw(msgspec.json.encode({**msgspec.json.decode(body), "attention": found}))
