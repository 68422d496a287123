"""Turn notices into the text of one message."""

from __future__ import annotations

import datetime
from collections.abc import Sequence

from cube.model.findings import Finding, describe
from cube.model.notifications import Notice
from cube.ports.notify import Message

ITEMS_MAX = 20  # problems that one message describes
TITLE_CHARS_MAX = 150


def compose(cluster: str, notices: Sequence[Notice]) -> Message:
    """Return one message for the notices, which must be in order and not all empty."""
    items = [
        (finding, is_over, notice.at_ms)
        for notice in notices
        for findings, is_over in ((notice.opened, False), (notice.closed, True))
        for finding in findings
    ]
    paragraphs = [_paragraph(*item) for item in items[:ITEMS_MAX]]
    if len(items) > ITEMS_MAX:
        paragraphs.append(f"and {len(items) - ITEMS_MAX} more; see cube status")
    latest = {finding.key: (finding, is_over) for finding, is_over, _ in items}
    first, is_over = min(latest.values(), key=lambda item: item[1])
    more = f" (and {len(latest) - 1} more)" if len(latest) > 1 else ""
    title = f"[{cluster}] {_headline(first, is_over)[:TITLE_CHARS_MAX]}{more}"
    return Message(title, "\n\n".join(paragraphs), "success" if is_over else "failure")


def _headline(finding: Finding, is_over: bool) -> str:
    return f"{'resolved: ' if is_over else ''}{describe(finding).summary}"


def _paragraph(finding: Finding, is_over: bool, at_ms: int) -> str:
    at = datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC)
    lines = [f"{_headline(finding, is_over)} ({at:%Y-%m-%d %H:%M:%S} UTC)"]
    if not is_over:
        words = describe(finding)
        lines += [f"  {words.detail}"] if words.detail else []
        lines.append(f"  try: {words.command}")
    return "\n".join(lines)
