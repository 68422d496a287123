"""The engine's news of our containers: one thread that listens, and reconnects when it must."""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from collections.abc import Callable

import requests

from cube.drivers.docker.engine.channel import abort
from cube.drivers.docker.engine.engine import CONNECT_S, Client, Engine, describe, is_silence, soon
from cube.drivers.docker.engine.failures import WEATHER
from cube.drivers.docker.exit_causes import Ends
from cube.drivers.docker.labels import (
    LABEL_ATTEMPT,
    LABEL_TASK,
    Marks,
    container_name,
    kept_name,
)
from cube.model.ids import TaskId

log = logging.getLogger(__name__)

# After so long without news the stream is opened anew and everything looked at again: finds a
# connection that is dead without saying so, and whatever else was missed.
SILENCE_S = 60.0
BACKOFF_FIRST_S = 0.1
BACKOFF_MAX_S = 5.0
JOIN_S = 1.0
# From a process that was killed for want of memory to the look at its container: a server that begins its
# workers anew loses them many times a second.
OOM_LOOK_S = 5.0

Identity = tuple[TaskId, int]


class EventStream:
    """Calls, on the loop: `on_connect()` each time it listens (what happened before is unknown then),
    `on_event(task_id, attempt)` when an attempt's container has ended or vanished, when its health has
    changed, or when the kernel has killed processes in it,
    `on_start(task_id, attempt, container_id, is_kept)` when one was started, also one that was kept for its
    output. `ends` hears it all."""

    def __init__(
        self,
        engine: Engine,
        marks: Marks,
        on_connect: Callable[[], None],
        on_event: Callable[[TaskId, int], None],
        on_start: Callable[[TaskId, int, str, bool], None],
        ends: Ends,
    ) -> None:
        self._engine = engine
        self._marks = marks
        self._on_connect = on_connect
        self._on_event = on_event
        self._on_start = on_start
        self._ends = ends
        self._loop = asyncio.get_running_loop()
        self._closing = threading.Event()
        self._client: Client | None = None  # of the stream; the thread's own
        self._response: requests.Response | None = None
        self._heard_ns = 0  # by the engine's clock; the thread's own
        self._oom: set[Identity] = set()  # the loop's own: to be looked at soon
        self._lock = threading.Lock()  # of _response, against a close() at the same moment
        self._thread = threading.Thread(target=self._listen, name="docker-events", daemon=True)
        self._thread.start()

    async def close(self) -> None:
        """Nothing is called any more. A thread that waits for a hung engine ends with its timeout."""
        self._closing.set()
        with self._lock:
            if self._response is not None:
                abort(self._response)
        await asyncio.to_thread(self._thread.join, JOIN_S)

    def _listen(self) -> None:
        backoff_s = BACKOFF_FIRST_S
        while not self._closing.is_set():
            try:
                with self._open() as response:
                    if self._hold(response):
                        backoff_s = BACKOFF_FIRST_S
                        soon(self._loop, self._on_connect)
                        for line in response.iter_lines(chunk_size=None):  # type: ignore[call-overload]  # as it comes
                            self._read(line)
                reason = "the stream ended"
            except WEATHER as error:
                reason = describe(error)
            finally:
                with self._lock:
                    self._response = None
            log.debug("docker_events_broken reason=%r", reason)
            if not is_silence(reason):
                # Whoever answers next may be another engine, or a newer one.
                self._engine.lose(self._client)
                soon(self._loop, self._ends.on_lost)
                self._closing.wait(backoff_s)
                backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)

    def _open(self) -> requests.Response:
        client = self._client = self._engine.client()
        filters = {
            "type": ["container"],
            "event": ["die", "destroy", "oom", "kill", "start", "health_status"],
            "label": self._marks.filters(),
        }
        params = {"filters": json.dumps(filters)}
        if self._heard_ns:  # what came since the last stream is told again
            since_ns = self._heard_ns + 1
            params["since"] = f"{since_ns // 10**9}.{since_ns % 10**9:09d}"
        response = client.get(
            f"{client.base_url}/v{client.api_version}/events",
            params=params,
            stream=True,
            timeout=(CONNECT_S, SILENCE_S),
        )
        response.raise_for_status()
        return response

    def _hold(self, response: requests.Response) -> bool:
        """So that close() can end it. False when it came too late."""
        with self._lock:
            self._response = response
            return not self._closing.is_set()

    def _read(self, line: bytes) -> None:
        """Bad lines are passed over: the next look at everything finds what they said."""
        try:
            event = json.loads(line)
            attributes, action = event["Actor"]["Attributes"], event["Action"].partition(":")[0]
            task_id, attempt = TaskId(attributes[LABEL_TASK]), int(attributes[LABEL_ATTEMPT])
            is_kept = attributes["name"] == kept_name(task_id, attempt)
            is_other = not is_kept and attributes["name"] != container_name(task_id, attempt)
            container_id = event["Actor"]["ID"]
            self._heard_ns = max(self._heard_ns, int(event.get("timeNano") or 0))
        except (ValueError, KeyError, TypeError, AttributeError):
            if line.strip():
                log.debug("docker_event_unread line=%r", line[:200])
            return
        if is_other or self._closing.is_set():
            return
        if not is_kept:
            soon(self._loop, self._ends.on_event, task_id, attempt, event)
        if action == "start":
            soon(self._loop, self._on_start, task_id, attempt, container_id, is_kept)
        elif action != "kill" and not is_kept:
            on_event = self._on_oom if action == "oom" else self._on_event
            soon(self._loop, on_event, task_id, attempt)

    def _on_oom(self, task_id: TaskId, attempt: int) -> None:
        if (task_id, attempt) not in self._oom:
            self._oom.add((task_id, attempt))
            self._loop.call_later(OOM_LOOK_S, self._after_oom, task_id, attempt)

    def _after_oom(self, task_id: TaskId, attempt: int) -> None:
        self._oom.discard((task_id, attempt))
        if not self._closing.is_set():
            self._on_event(task_id, attempt)


def say_if_died(task: asyncio.Task[None]) -> None:
    """The observer ends only when it is cancelled; anything else is a bug, and must not be quiet."""
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler(
            {"message": "the docker observer stopped", "exception": error, "task": task}
        )
