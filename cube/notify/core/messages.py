"""Turn notices into the text of one message."""

from __future__ import annotations

import re
from collections.abc import Sequence

from cube.model.findings import Finding, describe, from_record
from cube.model.notifications import Notice
from cube.model.units import format_time
from cube.ports.notify import Message

ITEMS_MAX = 20  # problems that one message describes
TITLE_CHARS_MAX = 150
# The first character of a mention or a disguised link in a chat. Apprise passes these on to some
# services even in plain text, and a task chooses the output of its health check.
_MARKUP = re.compile(r"@(?!sha256:)|<(?=[!@#]|\w+:)|\](?=\s*\()")


def compose(cluster: str, notices: Sequence[Notice]) -> Message:
    """Return one message for the notices, which must be in order and not all empty."""
    items = [
        (from_record(record), is_over, notice.at_ms)
        for notice in notices
        for records, is_over in ((notice.opened, False), (notice.closed, True))
        for record in records
    ]
    paragraphs = [_paragraph(*item) for item in items[:ITEMS_MAX]]
    if len(items) > ITEMS_MAX:
        paragraphs.append(f"and {len(items) - ITEMS_MAX} more; see cube status")
    latest = {finding.record().key: (finding, is_over) for finding, is_over, _ in items}
    first, is_over = min(latest.values(), key=lambda item: item[1])
    more = f" (and {len(latest) - 1} more)" if len(latest) > 1 else ""
    title = f"[{cluster}] {_headline(first, is_over)[:TITLE_CHARS_MAX]}{more}"
    body = "\n\n".join(paragraphs)
    return Message(_defused(title), _defused(body), "success" if is_over else "failure")


def _defused(text: str) -> str:
    """Break up mentions and disguised links with a character that is not displayed."""
    return _MARKUP.sub("\\g<0>\N{ZERO WIDTH SPACE}", text)


def _headline(finding: Finding, is_over: bool) -> str:
    return f"{'resolved: ' if is_over else ''}{describe(finding).summary}"


def _paragraph(finding: Finding, is_over: bool, at_ms: int) -> str:
    lines = [f"{_headline(finding, is_over)} ({format_time(at_ms)})"]
    if not is_over:
        words = describe(finding)
        lines += [f"  {words.detail}"] if words.detail else []
        lines.append(f"  try: {words.command}")
    return "\n".join(lines)
