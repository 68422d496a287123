"""The handler for /v1/events, which streams changes as Server-Sent Events.

Each stream reads from the node's event buffer at its own pace, so a slow client delays only itself.
A client that falls too far behind receives a `reset` event and must read the state again.
"""

import asyncio
import re
from collections.abc import Iterator, Sequence

import msgspec
from aiohttp import web

from cube.api import query
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.render import name_of, rfc3339
from cube.api.security.app_scope import shows_event
from cube.api.streams import ClientGone, client_is_gone, is_still_authorised, write
from cube.model.cluster import ClusterState
from cube.model.diagnostics.event_text import describe_event
from cube.model.events import Event
from cube.model.ids import NodeId
from cube.model.units import parse_duration_ms
from cube.ports.cluster import AppliedEvents

TOPICS = ("cluster", "node", "job", "deployment", "task", "exec", "secret", "config", "audit")
_CURSOR = re.compile(r"(\d{1,18})(?:\.(\d{1,10}))?")
_END_OF_ENTRY = 1 << 40  # larger than the number of events that any log entry can produce
# maximum size of one write, so that a plan with 10,000 placements is sent in pieces
_WRITE_BYTES = 64 * 1024

Cursor = tuple[int, int]  # (log entry index, number of the last event seen in that entry)


async def stream_events(call: Call) -> web.StreamResponse:
    """Stream events as Server-Sent Events. With `follow=0`, send only the buffered events."""
    topics = query.words(call.query, "topic", TOPICS) or frozenset(TOPICS)
    follows = "follow" not in call.query or query.flag(call.query, "follow")
    cursor = _read_cursor(call, topics, follows=follows)
    response = web.StreamResponse(
        headers={
            "Content-Type": "text/event-stream",
            "Cache-Control": "no-store",
            "X-Accel-Buffering": "no",
        }
    )
    await response.prepare(call.request)
    try:
        await write(call, response, b": events\n\n")
        await _follow(call, response, topics, cursor, follows=follows)
    except ClientGone:
        pass
    return response


def _read_cursor(call: Call, topics: frozenset[str], *, follows: bool) -> Cursor:
    """Return the cursor after which the stream starts.

    Last-Event-ID takes precedence over `since`. If neither is given, the stream starts with the
    last `tail` buffered events. `tail` defaults to 0 when following, and to the whole buffer
    otherwise.
    """
    tail = query.integer(call.query, "tail", 0 if follows else _END_OF_ENTRY, 0)
    name = "Last-Event-ID"
    text = call.request.headers.get("Last-Event-ID", "")
    if not text:
        name = "since"
        text = call.query.get("since", "")
    if not text:
        now = call.state.index, _END_OF_ENTRY
        return min(now, _cursor_for_tail(call, topics, tail) or now)
    match = _CURSOR.fullmatch(text)
    if match is None:
        try:
            age_ms = parse_duration_ms(text)
        except ValueError:
            what = "an index, an event id (INDEX.N) or a time such as 10m"
            raise Problem("bad_parameter", f"{name} must be {what}") from None
        return _cursor_since(call.api.cluster.events_kept(), call.api.now_ms() - age_ms) or (
            call.state.index,
            _END_OF_ENTRY,
        )
    return int(match[1]), _END_OF_ENTRY if match[2] is None else int(match[2])


def _cursor_since(buffered: Sequence[AppliedEvents], since_ms: int) -> Cursor | None:
    """Return the cursor that precedes the first event at or after `since_ms`.

    Return None if there is no such event.
    """
    first = next((published for published in buffered if published.at_ms >= since_ms), None)
    return None if first is None else (first.index, -1)


def _cursor_for_tail(call: Call, topics: frozenset[str], count: int) -> Cursor | None:
    """Return the cursor before the last `count` matching events, or None if no event is selected."""
    cursor: Cursor | None = None
    for published in reversed(call.api.cluster.events_kept()):
        for number in range(len(published.events) - 1, -1, -1):
            if count == 0:
                return cursor
            event = published.events[number]
            if _topic(event) in topics and shows_event(
                call.state, call.identity.app, event, published.index
            ):
                cursor = published.index, number - 1
                count -= 1
    return cursor


async def _follow(
    call: Call,
    response: web.StreamResponse,
    topics: frozenset[str],
    cursor: Cursor,
    *,
    follows: bool,
) -> None:
    cluster = call.api.cluster
    settings = call.api.settings
    clock = call.api.clock
    written_ms = clock.monotonic_ms()
    # The event id may come from a node that is ahead of this one.
    await cluster.wait_index(cursor[0], settings.min_index_timeout_ms)
    while not client_is_gone(call) and is_still_authorised(call):
        index = cluster.state().index
        # events are published one event loop iteration after the state change that caused them
        await asyncio.sleep(0)
        batch = cluster.events_since(*cursor)
        if batch is None:
            cursor = (index, _END_OF_ENTRY)
            await write(call, response, _event(None, "reset", b'{"index":%d}' % index))
            written_ms = clock.monotonic_ms()
        for data in _pieces(cluster.state(), batch or [], cursor, topics, call.identity.app):
            await write(call, response, data)
            written_ms = clock.monotonic_ms()
        if batch:
            cursor = (batch[-1].index, _END_OF_ENTRY)
            if follows:
                continue
        if not follows:
            return
        if clock.monotonic_ms() - written_ms >= settings.heartbeat_ms:
            await write(call, response, b": heartbeat\n\n")
            written_ms = clock.monotonic_ms()
        await cluster.wait_index(index + 1, min(settings.stream_poll_ms, settings.heartbeat_ms))


def _pieces(
    state: ClusterState,
    batch: list[AppliedEvents],
    cursor: Cursor,
    topics: frozenset[str],
    app: str = "",
) -> Iterator[bytes]:
    """Yield the batch as SSE text, in chunks of a suitable size. `state` is used to look up names."""
    piece = bytearray()
    for published in batch:
        at = rfc3339(published.at_ms)
        by = name_of(state, published.actor)
        for number, event in enumerate(published.events):
            if (published.index, number) <= cursor or _topic(event) not in topics:
                continue
            if not shows_event(state, app, event, published.index):
                continue
            data = {"index": published.index, "at": at, "actor": published.actor, "by": by}
            data |= msgspec.to_builtins(event)
            node = state.nodes.get(NodeId(str(data.get("node_id"))))
            if node is not None:
                data.setdefault("node", node.name)
            data["text"], data["detail"] = describe_event(data)
            id_ = f"{published.index}.{number}"
            piece += _event(id_, _topic(event), msgspec.json.encode(data))
            if len(piece) >= _WRITE_BYTES:
                yield bytes(piece)
                piece.clear()
    if piece:
        yield bytes(piece)


def _topic(event: Event) -> str:
    tag = type(event).__struct_config__.tag
    assert isinstance(tag, str)
    return tag


def _event(id_: str | None, name: str, data: bytes) -> bytes:
    """Format one Server-Sent Event. `data` must be JSON without line breaks."""
    head = f"event: {name}\n" if id_ is None else f"id: {id_}\nevent: {name}\n"
    return head.encode() + b"data: " + data + b"\n\n"
