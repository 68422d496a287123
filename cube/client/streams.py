"""Iterators over streamed task output and events. Event streams fail over between agents."""

import http.client
import time
from collections.abc import Iterator

import msgspec

from cube.client.errors import NoAgent, StreamBroken
from cube.client.transport import Request, Transport, check_complete

READ_BYTES = 64 * 1024
EVENT_IDLE_S = 45.0  # three times the stream's heartbeat interval
LINE_BYTES_MAX = 1 << 20  # maximum line length in an event stream
# maximum number of consecutive reconnection attempts without receiving an event
RECONNECTS_MAX = 20
RECONNECT_DELAY_S = 0.5


class StreamedEvent(msgspec.Struct, frozen=True):
    """An event from the event stream.

    `name` is the topic, or `reset` if events were missed and the state must be read again.
    """

    id: str
    name: str
    data: dict[str, object]


def read_output(transport: Transport, request: Request, follow: bool) -> Iterator[bytes]:
    """Yield a response body in chunks, and raise StreamBroken if it is interrupted.

    May also raise ApiProblem or NoAgent.
    """
    timeout_s = None if follow else EVENT_IDLE_S
    connection, response = transport.open_stream(request, timeout_s)
    try:
        while data := response.read1(READ_BYTES):
            yield data
        check_complete(response)
    except (OSError, http.client.HTTPException) as error:
        raise StreamBroken(f"the output was interrupted: {error!r}") from None
    finally:
        response.close()
        connection.close()


def read_events(
    transport: Transport, request: Request, *, follow: bool = True
) -> Iterator[StreamedEvent]:
    """Yield events, reconnecting to another agent if the connection is lost.

    If `follow` is True, the iterator never ends. May raise ApiProblem, NoAgent or StreamBroken.
    """
    last_id = ""
    failures = 0
    while True:
        headers = {**request.headers, "Accept": "text/event-stream"}
        if last_id:
            headers["Last-Event-ID"] = last_id
        try:
            connection, response = transport.open_stream(
                msgspec.structs.replace(request, headers=headers), EVENT_IDLE_S
            )
        except NoAgent:
            failures += 1
            if failures >= RECONNECTS_MAX or not last_id:
                raise
            time.sleep(RECONNECT_DELAY_S)
            continue
        try:
            for event in _events(response):
                last_id = event.id or last_id
                failures = 0
                yield event
            if not follow:
                return
        except OSError, http.client.HTTPException:
            pass  # reconnect in the same way as when the stream ends normally
        finally:
            response.close()
            connection.close()
        failures += 1
        if failures >= RECONNECTS_MAX:
            raise StreamBroken("the event stream keeps disconnecting")
        time.sleep(RECONNECT_DELAY_S)


def _events(response: http.client.HTTPResponse) -> Iterator[StreamedEvent]:
    fields: dict[str, str] = {}
    while line := response.readline(LINE_BYTES_MAX):
        text = line.decode(errors="replace").rstrip("\r\n")
        if text.startswith(":"):
            continue
        if text:
            name, _, value = text.partition(":")
            fields[name] = value.removeprefix(" ")
        elif "data" in fields:
            data = msgspec.json.decode(fields["data"], type=dict[str, object])
            yield StreamedEvent(fields.get("id", ""), fields.get("event", "message"), data)
            fields = {}
        else:
            fields = {}
