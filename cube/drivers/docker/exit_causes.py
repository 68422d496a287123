"""Whose doing the end of a container was.

An engine that stops sends each container its stop signal, and a program that heeds it exits with 0, like
one that is done. The engine's events tell them apart: such an end comes after a `kill`, as it does with
`docker stop`. What happened while nobody listened is in the engine's history of its last events. An engine
that does not know of the end was started after it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import time
from collections.abc import Callable, Iterator, Set

import msgspec

from cube.drivers.docker.engine import transport
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.labels import (
    LABEL_ATTEMPT,
    LABEL_TASK,
    Raw,
    container_name,
    time_ns,
)
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Observation, RunState

OUTSIDE = "it was stopped outside Cube"
ENGINE = "its engine was stopped"

# From a signal to the end that it caused. People give programs minutes to finish. One that goes on for
# longer has ignored the signal, and ends by itself one day.
HEEDED_NS = 600 * 10**9
# These mostly ask a program for something else than its end. Some images have one as their stop signal; an
# engine that stops waits 15 s for its containers.
REQUESTS = frozenset({signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2})
REQUEST_HEEDED_NS = 20 * 10**9
REMEMBERED = 256  # events, by an engine; the oldest goes first
PROBE_S = 2.0
NEWS_S = 1.0  # an inspection may overtake the event of an end, by milliseconds


class End(msgspec.Struct):
    """What the engine said of a task's newest attempt."""

    attempt: int
    sent: int = 0  # signals of this agent's
    asked: int = 0  # those of them that the engine has not told of yet
    signal: int = 0  # the last one of somebody else's
    signalled_ns: int = 0
    by_others: bool | None = None  # None: it has not ended
    exit_code: int | None = None
    ended_ns: int = 0
    ooms: int = 0  # how often it was out of memory while it runs

    def take(self, event: Raw) -> None:
        at_ns = int(event.get("timeNano") or 0)
        attributes = event["Actor"]["Attributes"]
        match event["Action"]:
            case "start" if self.by_others is not None:  # again
                self.asked = self.signalled_ns = self.ooms = 0
                self.by_others = None
            case "oom":
                self.ooms += 1
            case "kill" if self.asked:
                self.asked -= 1
            case "kill":
                self.signal = int(attributes.get("signal") or 0)
                self.signalled_ns = at_ns
            case "die":
                heeded_ns = REQUEST_HEEDED_NS if self.signal in REQUESTS else HEEDED_NS
                self.by_others = bool(self.signalled_ns) and at_ns - self.signalled_ns < heeded_ns
                code = attributes.get("exitCode") or ""
                self.exit_code, self.ended_ns = int(code) if code.isdecimal() else None, at_ns
            case _:
                pass


class EventHistory(msgspec.Struct, frozen=True):
    """What an engine remembers of tasks' containers, oldest first."""

    at_ms: int  # when it was asked, by its own clock
    events: list[Raw]
    begins_ns: int | None  # its oldest event, of anything; None: it has none
    is_full: bool  # it has forgotten what was before
    leaves_containers: bool  # when it stops (live-restore); it finds those that ended meanwhile


class Ends:
    """Of one node's containers. Used on one event loop."""

    def __init__(self, engine: Callable[[], Engine], now_ms: Callable[[], int]) -> None:
        self._engine, self._now_ms = engine, now_ms
        self._known: dict[TaskId, End] = {}
        self._listens_since_ms: int | None = None  # None: it does not
        self._news = asyncio.Event()  # set, and replaced, with each end
        self._history: EventHistory | None = None
        self._remembering = asyncio.Lock()

    def on_connect(self) -> None:
        if self._listens_since_ms is None:  # else the stream was only opened anew
            self._listens_since_ms = self._now_ms()

    def on_lost(self) -> None:
        self._listens_since_ms = self._history = None
        for end in self._known.values():
            end.asked = 0  # what it has not told yet it never will

    def on_event(self, task_id: TaskId, attempt: int, event: Raw) -> None:
        end = self._of(task_id, attempt)
        end.take(event)
        if end.by_others is not None:
            self._news.set()
            self._news = asyncio.Event()

    @contextlib.contextmanager
    def asked(self, task_id: TaskId, attempt: int) -> Iterator[None]:
        """This agent sends it a signal: what follows is no interruption."""
        end = self._of(task_id, attempt)
        end.sent += 1
        end.asked += self._listens_since_ms is not None
        try:
            yield
        except BaseException:  # or the next signal, somebody else's, would be taken for it
            end.sent -= 1
            end.asked = max(0, end.asked - 1)
            raise

    def keep(self, tasks: Set[TaskId]) -> None:
        """Of others there is nothing here any more."""
        self._known = {task_id: end for task_id, end in self._known.items() if task_id in tasks}

    def _of(self, task_id: TaskId, attempt: int) -> End:
        end = self._known.get(task_id)
        if end is None or end.attempt < attempt:
            end = self._known[task_id] = End(attempt)
        return end if end.attempt == attempt else End(attempt)  # late news of an older one

    async def ask(
        self, task_id: TaskId, attempt: int, look: Callable[[Client], Observation]
    ) -> Observation:
        """What `look` sees of the attempt; of an engine that is away, how it ended before."""
        try:
            return await self._engine().call(look)
        except DriverFailed:
            end = self._of(task_id, attempt)
            if end.by_others is None:
                raise
            return Observation(
                task_id=task_id,
                attempt=attempt,
                state=RunState.EXITED,
                exit_code=end.exit_code,
                finished_at_ms=end.ended_ns // 10**6,
            )

    async def judge(self, seen: Observation) -> Observation:
        """The same, and who else ended it. `seen` has that only where its host was rebooted since."""
        if seen.state is RunState.RUNNING and not seen.oom_kills:
            # An engine on another host: what it said is all there is to count.
            ooms = self._of(seen.task_id, seen.attempt).ooms
            return msgspec.structs.replace(seen, oom_kills=ooms) if ooms else seen
        if seen.state is not RunState.EXITED:
            return seen
        return msgspec.structs.replace(seen, interrupted=await self._who_ended(seen))

    async def _who_ended(self, seen: Observation) -> str:
        """Empty: it ended by itself, or as this agent wanted. Raises DriverFailed."""
        end = self._of(seen.task_id, seen.attempt)
        since_ms = self._listens_since_ms
        if since_ms is not None and seen.finished_at_ms >= since_ms:
            await self._hear(end)
        if end.by_others is None:
            who = who_ended(await self._history_since(seen), seen, end.sent)
            if who != OUTSIDE:
                return who
        elif not end.by_others:
            return ""
        elif since_ms is None or seen.finished_at_ms < since_ms:
            return ENGINE  # which went away right after, or ended it when it was back
        engine = self._engine()
        with contextlib.suppress(DriverFailed):
            await engine.call(lambda _: _still_listens(engine))
            return OUTSIDE
        return ENGINE

    async def _hear(self, end: End) -> None:
        """The event of its end was heard, or is not to be expected any more."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(NEWS_S):
                while end.by_others is None:
                    await self._news.wait()

    async def _history_since(self, seen: Observation) -> EventHistory:
        """One look serves all that had ended before it: after a reboot those are hundreds."""
        async with self._remembering:
            if self._history is None or self._history.at_ms <= seen.finished_at_ms:
                self._history = await self._engine().call(read_history)
            return self._history


def _still_listens(engine: Engine) -> None:
    """An engine that stops closes its socket first, and goes on answering where it was connected. When this
    fails those connections are given up, so that nothing is begun there."""
    transport.connect(engine.where, PROBE_S).close()


def read_history(client: Client) -> EventHistory:
    info = client.info()
    now_ns = time_ns(info.get("SystemTime") or "") or time.time_ns()
    until = f"{now_ns // 10**9}.{now_ns % 10**9:09d}"
    url = f"{client.base_url}/v{client.api_version}/events"
    answer = client.get(url, params={"since": "1", "until": until})
    answer.raise_for_status()
    events = [json.loads(line) for line in answer.iter_lines() if line.strip()]
    return EventHistory(
        at_ms=now_ns // 10**6,
        events=[event for event in events if identity_in(event)],
        begins_ns=events[0].get("timeNano", 0) if events else None,
        is_full=len(events) >= REMEMBERED,
        leaves_containers=bool(info.get("LiveRestoreEnabled")),
    )


def who_ended(history: EventHistory, seen: Observation, sent: int = 0) -> str:
    """Who else ended it while nobody listened; empty: it ended by itself. `sent`: this agent's signals."""
    end = End(seen.attempt, asked=sent)
    for event in history.events:
        if identity_in(event) == (seen.task_id, seen.attempt):
            end.take(event)
    if end.by_others is False:
        return ""
    if seen.interrupted:
        return seen.interrupted
    begins_ns = history.begins_ns
    is_same_engine = begins_ns is not None and begins_ns <= seen.started_at_ms * 10**6
    if is_same_engine or history.leaves_containers or history.is_full:
        return OUTSIDE if end.by_others else ""
    return ENGINE


def identity_in(event: Raw) -> tuple[TaskId, int] | None:
    """The attempt whose container the event is about. None: it is not ours, or was kept for its output."""
    attributes = event.get("Actor", {}).get("Attributes") or {}
    task_id, attempt = TaskId(attributes.get(LABEL_TASK, "")), attributes.get(LABEL_ATTEMPT, "")
    if not attempt.isdecimal() or attributes.get("name") != container_name(task_id, int(attempt)):
        return None
    return task_id, int(attempt)
