"""Determine whether a container exited by itself or was stopped from outside Cube.

An engine that shuts down sends each container its stop signal. A program that handles the signal
exits with 0, just like one that has finished its work. The engine's events distinguish the two
cases, because a forced exit follows a `kill` event, as with `docker stop`. Events that this agent
missed are read from the engine's history of recent events. If the engine has no record of the exit,
it was restarted after the exit.
"""

import asyncio
import contextlib
import json
import signal
import time
from collections.abc import Callable, Iterator, Set

import msgspec

from cube.drivers.docker.engine import transport
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.labels import (
    LABEL_TASK,
    Raw,
    attempt_in,
    time_ns,
)
from cube.drivers.process.lease import NO_LEADER
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Observation, RunState

OUTSIDE = "it was stopped outside Cube"
ENGINE = "the Docker Engine was stopped"

# An exit is attributed to a signal only if it follows within this time. The limit is long because
# users may give programs minutes to shut down. A program that keeps running for longer has ignored
# the signal.
SIGNAL_TO_EXIT_NS_MAX = 600 * 10**9
# These signals usually ask a program to do something other than exit, so they get a shorter time
# limit. The limit must still exceed the 15 s that an engine waits at shutdown, because some images
# use one of these as their stop signal.
CONTROL_SIGNALS = frozenset({signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2})
CONTROL_SIGNAL_TO_EXIT_NS_MAX = 20 * 10**9
# number of events that the engine keeps in its history; the oldest are dropped first
ENGINE_EVENTS_KEPT = 256
PROBE_S = 2.0
EXIT_EVENT_WAIT_S = 1.0  # an inspection may show an exit milliseconds before its event arrives
OOM_EVENT_WAIT_S = 0.5
EXIT_KILLED = 128 + signal.SIGKILL


class End(msgspec.Struct):
    """A summary of how a task's newest attempt ended, built from the engine's events."""

    attempt: int
    sent: int = 0  # signals sent by this agent
    # signals that this agent has sent but the engine has not yet reported in an event
    asked: int = 0
    signal: int = 0  # the last signal that was not sent by this agent
    signalled_ns: int = 0
    # True if something other than this agent forced the exit; None until the attempt has exited
    by_others: bool | None = None
    exit_code: int | None = None
    ended_ns: int = 0
    ooms: int = 0  # OOM events during this run

    def take(self, event: Raw) -> None:
        at_ns = int(event.get("timeNano") or 0)
        attributes = event["Actor"]["Attributes"]
        match event["Action"]:
            # the container was restarted after it had exited
            case "start" if self.by_others is not None:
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
                window_ns = (
                    CONTROL_SIGNAL_TO_EXIT_NS_MAX
                    if self.signal in CONTROL_SIGNALS
                    else SIGNAL_TO_EXIT_NS_MAX
                )
                self.by_others = bool(self.signalled_ns) and at_ns - self.signalled_ns < window_ns
                code = attributes.get("exitCode") or ""
                self.exit_code = int(code) if code.isdecimal() else None
                self.ended_ns = at_ns
            case _:
                pass


class EventHistory(msgspec.Struct, frozen=True):
    """The engine's recent events for task containers, oldest first."""

    at_ms: int  # time of the query, by the engine's clock
    events: list[Raw]
    begins_ns: int | None  # time of the oldest event of any kind, or None
    is_full: bool  # True if the engine's history is full, so older events have been dropped
    # True with live-restore, where containers outlive the engine. After restarting, the engine
    # detects the containers that exited in the meantime.
    leaves_containers: bool


class ExitTracker:
    """A tracker that records why a node's containers exited. Use it from a single event loop."""

    def __init__(
        self,
        engine: Callable[[], Engine],
        now_ms: Callable[[], int],
        stopped_by_guard: Callable[[Observation], bool] = lambda _: False,
    ) -> None:
        self._stopped_by_guard = stopped_by_guard
        self._engine = engine
        self._now_ms = now_ms
        self._known: dict[TaskId, End] = {}
        # when the event stream connected; None while it is disconnected
        self._listens_since_ms: int | None = None
        # on each container exit, this event is set and then replaced with a new one
        self._exited = asyncio.Event()
        self._history: EventHistory | None = None
        self._history_lock = asyncio.Lock()

    def on_connect(self) -> None:
        # keep the original time if the stream was merely reopened
        if self._listens_since_ms is None:
            self._listens_since_ms = self._now_ms()

    def on_lost(self) -> None:
        self._listens_since_ms = self._history = None
        for end in self._known.values():
            end.asked = 0  # the events for signals already sent will never arrive

    def on_event(self, task_id: TaskId, attempt: int, event: Raw) -> None:
        end = self._record_for(task_id, attempt)
        end.take(event)
        if end.by_others is not None:
            self._exited.set()
            self._exited = asyncio.Event()

    @contextlib.contextmanager
    def asked(self, task_id: TaskId, attempt: int) -> Iterator[None]:
        """Record that this agent is signalling the attempt, so its exit is not treated as external."""
        end = self._record_for(task_id, attempt)
        end.sent += 1
        end.asked += self._listens_since_ms is not None
        try:
            yield
        # Sending failed, so stop counting the signal. Otherwise the next external signal would be
        # mistaken for this agent's signal.
        except BaseException:
            end.sent -= 1
            end.asked = max(0, end.asked - 1)
            raise

    def keep(self, tasks: Set[TaskId]) -> None:
        """Discard the exit records of all tasks except the given ones."""
        self._known = {task_id: end for task_id, end in self._known.items() if task_id in tasks}

    def _record_for(self, task_id: TaskId, attempt: int) -> End:
        end = self._known.get(task_id)
        if end is None or end.attempt < attempt:
            end = self._known[task_id] = End(attempt)
        return end if end.attempt == attempt else End(attempt)  # late event for an older attempt

    async def ask(
        self, task_id: TaskId, attempt: int, inspect: Callable[[Client], Observation]
    ) -> Observation:
        """Inspect the attempt by calling `inspect`.

        If the engine is down, return the exit recorded from its events, or raise DriverFailed if
        there is none.
        """
        try:
            return await self._engine().call(inspect)
        except DriverFailed as failure:
            end = self._record_for(task_id, attempt)
            if end.by_others is None or isinstance(failure, ContainerHung):
                raise
            return Observation(
                task_id=task_id,
                attempt=attempt,
                state=RunState.EXITED,
                exit_code=end.exit_code,
                finished_at_ms=end.ended_ns // 10**6,
            )

    async def with_exit_cause(self, seen: Observation) -> Observation:
        """Return the observation, updated with the cause of any external interruption.

        In the observation that is passed in, `interrupted` is set only if the host has been
        rebooted.
        """
        if seen.state is RunState.RUNNING and not seen.oom_kills:
            # If the container's cgroup is not visible, events are the only source of OOM counts.
            ooms = self._record_for(seen.task_id, seen.attempt).ooms
            return msgspec.structs.replace(seen, oom_kills=ooms) if ooms else seen
        if seen.state is not RunState.EXITED:
            return seen
        cause = NO_LEADER if self._stopped_by_guard(seen) else await self._exit_cause(seen)
        if not cause and await self._has_unflagged_oom(seen):
            seen = msgspec.structs.replace(seen, oom_killed=True, reason="oom_killed")
        return msgspec.structs.replace(seen, interrupted=cause)

    async def _has_unflagged_oom(self, seen: Observation) -> bool:
        """Return True if the kernel killed the attempt although the engine's flag says otherwise.

        The engine hears of the kill and the exit separately, and sets the flag only in that order.
        """
        end = self._record_for(seen.task_id, seen.attempt)
        if seen.exit_code != EXIT_KILLED or seen.oom_killed or end.sent or end.by_others is None:
            return False
        await self._wait_for_event(lambda: end.ooms > 0, OOM_EVENT_WAIT_S)
        return end.ooms > 0

    async def _exit_cause(self, observation: Observation) -> str:
        """Return the external cause of an exit, or "" if the task or this agent caused the exit.

        Raise DriverFailed if the engine cannot be queried.
        """
        end = self._record_for(observation.task_id, observation.attempt)
        since_ms = self._listens_since_ms
        if since_ms is not None and observation.finished_at_ms >= since_ms:
            await self._wait_for_event(lambda: end.by_others is not None, EXIT_EVENT_WAIT_S)
        if end.by_others is None:
            cause = exit_cause_from_history(
                await self._history_since(observation), observation, end.sent
            )
            if cause is not None:
                return cause
        elif not end.by_others:
            return ""
        elif since_ms is None or observation.finished_at_ms < since_ms:
            # the engine went down just after the exit, or stopped the container on restart
            return ENGINE
        engine = self._engine()
        with contextlib.suppress(DriverFailed):
            await engine.call(lambda _: _still_listens(engine))
            return OUTSIDE
        return ENGINE

    async def _wait_for_event(self, has_arrived: Callable[[], bool], timeout_s: float) -> None:
        """Wait briefly for a container's exit event, or for one that follows it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not has_arrived():
                    await self._exited.wait()

    async def _history_since(self, observation: Observation) -> EventHistory:
        """Return an event history that covers the attempt's exit.

        The result of one query is reused for all earlier exits, because there may be hundreds after
        a reboot.
        """
        async with self._history_lock:
            if self._history is None or self._history.at_ms <= observation.finished_at_ms:
                self._history = await self._engine().call(read_history)
            return self._history


def _still_listens(engine: Engine) -> None:
    """Raise an error if the engine no longer accepts new connections.

    An engine that is shutting down closes its socket first, but keeps answering on open
    connections. When this probe fails, those connections are dropped so that no new work starts on
    them.
    """
    transport.connect(engine.socket_path, PROBE_S).close()


def read_history(client: Client) -> EventHistory:
    info = client.info()
    now_ns = time_ns(info.get("SystemTime") or "") or time.time_ns()
    until = f"{now_ns // 10**9}.{now_ns % 10**9:09d}"
    url = f"{client.base_url}/v{client.api_version}/events"
    response = client.get(url, params={"since": "1", "until": until})
    response.raise_for_status()
    events = [json.loads(line) for line in response.iter_lines() if line.strip()]
    return EventHistory(
        at_ms=now_ns // 10**6,
        events=[event for event in events if identity_in(event)],
        begins_ns=events[0].get("timeNano", 0) if events else None,
        is_full=len(events) >= ENGINE_EVENTS_KEPT,
        leaves_containers=bool(info.get("LiveRestoreEnabled")),
    )


def exit_cause_from_history(
    history: EventHistory, observation: Observation, sent: int = 0
) -> str | None:
    """Return the external cause of an exit whose event this agent missed.

    Return "" if the task exited by itself. `sent` is the number of signals that this agent sent.

    Return None if someone else sent a signal, which may have been a user or the engine.
    """
    end = End(observation.attempt, asked=sent)
    for event in history.events:
        if identity_in(event) == (observation.task_id, observation.attempt):
            end.take(event)
    if end.by_others is False:
        return ""
    if observation.interrupted:
        return observation.interrupted
    begins_ns = history.begins_ns
    is_same_engine = begins_ns is not None and begins_ns <= observation.started_at_ms * 10**6
    if is_same_engine or history.leaves_containers or history.is_full:
        return None if end.by_others else ""
    return ENGINE


def identity_in(event: Raw) -> tuple[TaskId, int] | None:
    """Return the task id and attempt that an event refers to.

    Return None if the container is not Cube's, or is kept only for its logs.
    """
    attributes = event.get("Actor", {}).get("Attributes") or {}
    task_id = TaskId(attributes.get(LABEL_TASK, ""))
    parsed = attempt_in(attributes.get("name", ""), task_id)
    return None if parsed is None or parsed[1] else (task_id, parsed[0])
