"""Listen to the engine's container events, and reconnect when necessary."""

import asyncio
import json
import logging
from collections.abc import Callable

from cube.drivers.docker.engine.connection import STREAM_ERRORS, open_stream
from cube.drivers.docker.engine.engine import Client, Engine, describe, is_timeout
from cube.drivers.docker.engine.failures import refusal
from cube.drivers.docker.exit_causes import ExitTracker
from cube.drivers.docker.labels import (
    LABEL_TASK,
    NodeLabels,
    attempt_in,
)
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId

log = logging.getLogger(__name__)

# After this long without events, reopen the stream and rescan all containers. This detects
# connections that died silently, and finds any changes that were missed.
IDLE_TIMEOUT_S = 60.0
# Engine 29 rounds an event's time to a float for API versions before 1.52 (daemon/internal/compat).
TIME_STEP_NS = 1_000  # more than that rounding
BACKOFF_FIRST_S = 0.1
BACKOFF_MAX_S = 5.0
# Delay between an OOM kill and the inspection of its container. This limits inspections when a
# server restarts its workers and they are killed many times a second.
OOM_CHECK_DELAY_S = 5.0

Identity = tuple[TaskId, int]


class EventStream:
    """A subscription to the engine's events, with callbacks that run on the event loop.

    - `on_connect()` is called on each connection. Earlier events may have been missed.
    - `on_lost()` is called when a connection breaks.
    - `on_event(task_id, attempt)` is called when an attempt's container exits, disappears, changes
      health, or has a process killed by the kernel.
    - `on_start(task_id, attempt, container_id, is_kept)` is called when a container starts, even
      one that was kept only for its logs.

    `ends` is notified of all events.
    """

    def __init__(
        self,
        engine: Engine,
        node_labels: NodeLabels,
        on_connect: Callable[[], None],
        on_lost: Callable[[], None],
        on_event: Callable[[TaskId, int], None],
        on_start: Callable[[TaskId, int, str, bool], None],
        ends: ExitTracker,
    ) -> None:
        self._engine = engine
        self._node_labels = node_labels
        self._on_connect = on_connect
        self._on_lost = on_lost
        self._on_event = on_event
        self._on_start = on_start
        self._ends = ends
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._last_event_ns = 0  # time of the last event, by the engine's clock
        self._oom: set[Identity] = set()  # attempts that had an OOM kill and will be inspected soon
        self._listener = asyncio.create_task(self._listen(), name="docker event listener")
        self._listener.add_done_callback(report_if_crashed)

    async def close(self) -> None:
        """Stop delivering events."""
        self._is_closed = True
        self._listener.cancel()
        await asyncio.wait({self._listener})

    async def _listen(self) -> None:
        """Read events until cancelled.

        Callbacks are scheduled rather than called directly, so that an exception in a callback
        cannot end this task.
        """
        backoff_s = BACKOFF_FIRST_S
        while True:
            client: Client | None = None
            try:
                client = await self._engine.connected_client()
                async with open_stream(
                    self._engine,
                    "GET",
                    "/events",
                    query=self._query(),
                    idle_timeout_s=IDLE_TIMEOUT_S,
                ) as connection:
                    if not connection.is_ok:
                        raise refusal(connection.status, await connection.error_message())
                    backoff_s = BACKOFF_FIRST_S
                    self._loop.call_soon(self._on_connect)
                    async for line in connection.lines():
                        self._read(line)
                reason = "the stream ended"
                is_idle = False
            except DriverFailed as failure:
                reason = failure.code
                is_idle = False
            except STREAM_ERRORS as error:
                reason = describe(error)
                is_idle = is_timeout(error)
            log.debug("docker_events_broken reason=%r", reason)
            if not is_idle:
                # The next connection may reach a different or upgraded engine.
                self._engine.lose(client)
                self._loop.call_soon(self._ends.on_lost)
                if backoff_s == BACKOFF_FIRST_S:
                    self._loop.call_soon(self._on_lost)
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)

    def _query(self) -> dict[str, str]:
        filters = {
            "type": ["container"],
            "event": ["die", "destroy", "oom", "kill", "start", "health_status"],
            "label": self._node_labels.filters(),
        }
        params = {"filters": json.dumps(filters)}
        if self._last_event_ns:  # ask for the events that occurred since the previous stream ended
            since_ns = self._last_event_ns + TIME_STEP_NS
            params["since"] = f"{since_ns // 10**9}.{since_ns % 10**9:09d}"
        return params

    def _read(self, line: bytes) -> None:
        """Dispatch one event. Skip malformed lines, since the next rescan finds any missed change."""
        try:
            event = json.loads(line)
            attributes = event["Actor"]["Attributes"]
            action = event["Action"].partition(":")[0]
            task_id = TaskId(attributes[LABEL_TASK])
            parsed = attempt_in(attributes["name"], task_id)
            container_id = event["Actor"]["ID"]
            self._last_event_ns = max(self._last_event_ns, int(event.get("timeNano") or 0))
        except ValueError, KeyError, TypeError, AttributeError:
            if line.strip():
                log.debug("docker_event_unread line=%r", line[:200])
            return
        if parsed is None:
            return
        attempt, is_kept = parsed
        if not is_kept:
            self._loop.call_soon(self._ends.on_event, task_id, attempt, event)
        if action == "start":
            self._loop.call_soon(self._on_start, task_id, attempt, container_id, is_kept)
        elif action != "kill" and not is_kept:
            on_event = self._on_oom if action == "oom" else self._on_event
            self._loop.call_soon(on_event, task_id, attempt)

    def _on_oom(self, task_id: TaskId, attempt: int) -> None:
        if (task_id, attempt) not in self._oom:
            self._oom.add((task_id, attempt))
            self._loop.call_later(OOM_CHECK_DELAY_S, self._after_oom, task_id, attempt)

    def _after_oom(self, task_id: TaskId, attempt: int) -> None:
        self._oom.discard((task_id, attempt))
        if not self._is_closed:
            self._on_event(task_id, attempt)


def report_if_crashed(task: asyncio.Task[None]) -> None:
    """Report an exception in a background task that is supposed to run until it is cancelled."""
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler(
            {"message": f"the {task.get_name()} stopped", "exception": error, "task": task}
        )
