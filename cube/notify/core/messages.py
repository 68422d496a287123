"""Turn notices into the text of one message."""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from cube.model.finding_records import FindingCode
from cube.model.findings import FailedOver, from_record
from cube.model.incidents import Incident, grouped
from cube.model.notifications import Notice
from cube.model.units import format_time
from cube.ports.notify import Message

ITEMS_MAX = 20  # problems that one message describes
TITLE_CHARS_MAX = 150
# The first character of a mention or a disguised link in a chat. Apprise passes these on to some
# services even in plain text, and a task chooses the output of its health check.
_MARKUP = re.compile(r"@(?!sha256:)|<(?=[!@#]|\w+:)|\](?=\s*\()")


class _Item(NamedTuple):
    incident: Incident
    at_ms: int
    is_over: bool


def compose(cluster: str, notices: Sequence[Notice]) -> Message:
    """Return one message for the notices, which must be in order and not all empty."""
    items = [item for notice in notices for item in sorted(_items(notice), key=_rank)]
    paragraphs = list(dict.fromkeys(map(_paragraph, items[:ITEMS_MAX])))
    if len(items) > ITEMS_MAX:
        paragraphs.append(f"and {len(items) - ITEMS_MAX} more; see cube status")
    latest = {item.incident.head.record().key: item for item in items}
    first = min(latest.values(), key=_rank)
    heads = (item.incident.head for item in latest.values())
    others = len({head.cause or head.problem for head in heads}) - 1
    more = f" (and {others} more)" if others else ""
    title = f"[{cluster}] {_headline(first)[:TITLE_CHARS_MAX]}{more}"
    body = "\n\n".join(paragraphs)
    return Message(_defused(title), _defused(body), "success" if first.is_over else "failure")


def _items(notice: Notice) -> Iterator[_Item]:
    for incident in grouped([from_record(record) for record in notice.opened]):
        yield _Item(incident, notice.at_ms, is_over=False)
    failed_over = {one.cause for one in notice.opened if one.code is FindingCode.FAILED_OVER}
    for record in notice.closed:
        # The report of the failover already says that the volume is back.
        if not (record.code is FindingCode.FAILOVER_POSSIBLE and record.cause in failed_over):
            yield _Item(Incident(from_record(record), ()), notice.at_ms, is_over=True)


def _rank(item: _Item) -> int:
    """Return a sort key: new problems, recovered jobs, failovers, recovered nodes, all others."""
    if item.is_over:
        return {FindingCode.JOB_DOWN: 1, FindingCode.NODE_DOWN: 3}.get(item.incident.head.code, 4)
    return 2 if isinstance(item.incident.head, FailedOver) else 0


def _defused(text: str) -> str:
    """Break up mentions and disguised links with a character that is not displayed."""
    return _MARKUP.sub("\\g<0>\N{ZERO WIDTH SPACE}", text)


def _headline(item: _Item) -> str:
    return f"{'resolved: ' if item.is_over else ''}{item.incident.head.summary()}"


def _paragraph(item: _Item) -> str:
    incident = item.incident
    lines = [f"{_headline(item)} ({format_time(item.at_ms)})"]
    if not item.is_over:
        advice = incident.head.advice()
        lines += [incident.head.explanation(), *incident.lines(), advice and f"to do: {advice}"]
        lines += [f"try: {command}" for command in incident.commands()]
    return "\n  ".join(filter(None, lines))
