"""Tests for using the Docker Engine's events to determine why a container stopped."""

import asyncio
import json
import signal
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from cube.drivers.docker import exit_causes as docker_ends
from cube.drivers.docker.engine.failures import ENGINE_ERRORS, engine_down
from cube.drivers.docker.exit_causes import (
    ENGINE,
    ENGINE_EVENTS_KEPT,
    OUTSIDE,
    End,
    ExitTracker,
    exit_cause_from_history,
    read_history,
)
from cube.drivers.docker.labels import HOST
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Observation, RunState

LABELS = {"cube.cluster": "c", "cube.node": "n", "cube.task": "t", "cube.attempt": "1"}
START_S = 1_800_000_000  # start time of the container, which exits ten seconds later
EXITED = Observation(
    task_id=TaskId("t"),
    attempt=1,
    state=RunState.EXITED,
    exit_code=0,
    started_at_ms=START_S * 1000,
    finished_at_ms=(START_S + 10) * 1000,
)


def event(
    action: str, after_s: float, number: int = 0, name: str = "cube-t-1", code: str = "0"
) -> dict[str, Any]:
    attributes = {**LABELS, "name": name, "signal": str(number), "exitCode": code}
    at_ns = int((START_S + after_s) * 10**9)
    return {"Action": action, "timeNano": at_ns, "Actor": {"ID": "x", "Attributes": attributes}}


@pytest.mark.parametrize(
    ("number", "heeded_after_s", "is_theirs"),
    [
        (signal.SIGTERM, 0.1, True),
        (signal.SIGTERM, 300, True),  # the container shuts down slowly
        (signal.SIGTERM, 3600, False),  # the container ignored the signal
        (signal.SIGKILL, 0.1, True),
        (signal.SIGWINCH, 5, True),  # httpd uses this signal as its stop signal
        (signal.SIGHUP, 60, False),  # the container reloaded its configuration and exited later
        (signal.SIGUSR1, 5, True),  # haproxy uses this signal as its stop signal
    ],
)
def test_container_exit_soon_after_an_external_signal_counts_as_an_external_stop(
    number: int, heeded_after_s: float, is_theirs: bool
) -> None:
    end = End(1)
    end.take(event("kill", 10, number))
    end.take(event("die", 10 + heeded_after_s))
    assert end.by_others is is_theirs
    end.take(event("start", 5000))
    end.take(event("die", 5001))
    assert not end.by_others, "the signal was for the run before"


def test_container_exit_counts_as_an_external_stop_only_if_agent_did_not_send_the_signal() -> None:
    end = End(1, asked=1)
    end.take(event("kill", 1, signal.SIGHUP))
    end.take(event("kill", 9, signal.SIGTERM))
    end.take(event("die", 10))
    assert end.by_others
    end = End(1, asked=1)
    end.take(event("start", 8))  # this event arrives after the agent's stop request
    end.take(event("kill", 9, signal.SIGTERM))
    end.take(event("die", 10))
    assert end.by_others is False


class Client:
    """A fake Docker SDK client that replays the given events."""

    base_url, api_version = "http://engine", "1.41"

    def __init__(self, *events: dict[str, Any], live_restore: bool = False) -> None:
        self.events, self._live_restore = events, live_restore
        self.asked = 0

    def info(self) -> dict[str, Any]:
        return {"SystemTime": "2027-01-15T09:00:00.5Z", "LiveRestoreEnabled": self._live_restore}

    def get(self, url: str, params: dict[str, str]) -> Client:
        assert (url, params["until"]) == ("http://engine/v1.41/events", "1800003600.500000000")
        self.asked += 1
        return self

    def raise_for_status(self) -> None:
        pass

    def iter_lines(self) -> list[bytes]:
        return [json.dumps(engine_event).encode() for engine_event in self.events]


OLDER, NEWER = event("start", -60, name="other"), event("start", 60, name="other")
KILL, DIE = event("kill", 9, signal.SIGTERM), event("die", 10)
REBOOTED = msgspec.structs.replace(EXITED, interrupted=HOST)


@pytest.mark.parametrize(
    ("client", "seen", "who"),
    [
        (Client(OLDER, KILL, DIE), EXITED, None),
        (Client(OLDER, DIE), EXITED, ""),
        (Client(DIE), EXITED, ""),
        # After a crash, the restarted engine stops any leftover containers.
        (Client(KILL, DIE), EXITED, ENGINE),
        (Client(), EXITED, ENGINE),
        (Client(NEWER), EXITED, ENGINE),
        # the engine may have dropped the exit event
        (Client(*[NEWER] * ENGINE_EVENTS_KEPT), EXITED, ""),
        (Client(live_restore=True), EXITED, ""),
        (Client(), REBOOTED, HOST),
        (Client(live_restore=True), REBOOTED, HOST),
        # the engine saw the container exit, so the engine cannot be on the host that rebooted
        (Client(DIE), REBOOTED, ""),
    ],
)
def test_cause_of_missed_exit_is_inferred_from_engine_event_history(
    client: Any, seen: Observation, who: str
) -> None:
    assert exit_cause_from_history(read_history(client), seen) == who


class Engine:
    """A fake `Engine` that can be made unreachable."""

    socket_path = "/no/such/engine"

    def __init__(self, *events: dict[str, Any]) -> None:
        self.client = Client(*events)
        self.is_away = False

    async def call(self, what: Callable[[Any], Any]) -> Any:
        if self.is_away:
            raise engine_down("it is away")
        try:
            return what(self.client)
        except ENGINE_ERRORS as error:
            raise engine_down(str(error)) from error


def deliver_events(ends: ExitTracker, *events: dict[str, Any]) -> None:
    for engine_event in events:
        ends.on_event(EXITED.task_id, 1, engine_event)


async def test_inspection_of_exited_container_waits_for_the_exit_event(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(docker_ends, "_still_listens", lambda _: None)
    engine: Any = Engine()
    ends = ExitTracker(lambda: engine, lambda: START_S * 1000)
    ends.on_connect()
    pending = asyncio.create_task(ends.with_exit_cause(EXITED))
    await asyncio.sleep(0)
    deliver_events(ends, KILL, DIE)
    assert (await pending).interrupted == OUTSIDE
    assert not engine.client.asked


@pytest.mark.parametrize(
    ("before", "after", "is_oom"),
    [((), ("oom",), True), (("oom",), (), True), ((), (), False), (("kill",), ("oom",), False)],
)
async def test_oom_kill_is_reported_even_if_the_engine_hears_of_it_after_the_exit(
    before: tuple[str, ...], after: tuple[str, ...], is_oom: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_ends, "_still_listens", lambda _: None)
    engine: Any = Engine()
    ends = ExitTracker(lambda: engine, lambda: START_S * 1000)
    ends.on_connect()
    deliver_events(ends, *(event(one, 9, 9) for one in before), event("die", 10, code="137"))
    killed = msgspec.structs.replace(EXITED, exit_code=137)
    pending = asyncio.create_task(ends.with_exit_cause(killed))
    await asyncio.sleep(0)
    deliver_events(ends, *(event(one, 10.01) for one in after))
    assert (await pending).oom_killed == is_oom


async def test_exit_event_received_just_before_engine_outage_is_remembered() -> None:
    """Otherwise the task would appear to be running for as long as the engine is down."""
    engine: Any = Engine()
    ends = ExitTracker(lambda: engine, lambda: START_S * 1000)
    ends.on_connect()
    deliver_events(ends, KILL)
    engine.is_away = True
    with pytest.raises(DriverFailed):
        await ends.ask(EXITED.task_id, 1, lambda _: EXITED)
    deliver_events(ends, event("die", 10, code="143"))
    for _ in range(2):
        observation = await ends.with_exit_cause(
            await ends.ask(EXITED.task_id, 1, lambda _: EXITED)
        )
        assert (observation.state, observation.exit_code) == (RunState.EXITED, 143)
        assert (observation.interrupted, observation.finished_at_ms) == (
            ENGINE,
            EXITED.finished_at_ms,
        )
        ends.on_lost()


async def test_stop_requested_by_the_agent_is_not_seen_as_external_while_the_event_stream_is_down() -> (
    None
):
    engine: Any = Engine(OLDER, KILL, DIE)
    ends = ExitTracker(lambda: engine, lambda: (START_S + 60) * 1000)
    with ends.asked(EXITED.task_id, 1):
        pass
    ends.on_connect()
    for _ in range(3):
        assert await ends.with_exit_cause(EXITED) == EXITED
    assert engine.client.asked == 1, "what it remembers of the past does not change"
