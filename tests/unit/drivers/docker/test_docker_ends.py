"""Who ended a container, from what an engine says and remembers."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from cube.drivers.docker import exit_causes as docker_ends
from cube.drivers.docker.engine.failures import WEATHER, engine_down
from cube.drivers.docker.exit_causes import (
    ENGINE,
    OUTSIDE,
    REMEMBERED,
    End,
    Ends,
    read_history,
    who_ended,
)
from cube.drivers.docker.labels import HOST
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Observation, RunState

LABELS = {"cube.cluster": "c", "cube.node": "n", "cube.task": "t", "cube.attempt": "1"}
START_S = 1_800_000_000  # of the container; it ended ten seconds later
SEEN = Observation(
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
        (signal.SIGTERM, 300, True),  # a slow end
        (signal.SIGTERM, 3600, False),  # it ignored the signal
        (signal.SIGKILL, 0.1, True),
        (signal.SIGWINCH, 5, True),  # the stop signal of httpd
        (signal.SIGHUP, 60, False),  # it read its configuration, and was done later
        (signal.SIGUSR1, 5, True),  # the stop signal of haproxy
    ],
)
def test_an_end_soon_after_a_signal_is_the_senders(
    number: int, heeded_after_s: float, is_theirs: bool
) -> None:
    end = End(1)
    end.take(event("kill", 10, number))
    end.take(event("die", 10 + heeded_after_s))
    assert end.by_others is is_theirs
    end.take(event("start", 5000))
    end.take(event("die", 5001))
    assert not end.by_others, "the signal was for the run before"


def test_signals_of_this_agent_are_no_interruptions_and_hide_no_others() -> None:
    end = End(1, asked=1)
    end.take(event("kill", 1, signal.SIGHUP))
    end.take(event("kill", 9, signal.SIGTERM))
    end.take(event("die", 10))
    assert end.by_others
    end = End(1, asked=1)
    end.take(event("start", 8))  # told late: it was asked to stop right after
    end.take(event("kill", 9, signal.SIGTERM))
    end.take(event("die", 10))
    assert end.by_others is False


class Client:
    """Stands for the SDK's client."""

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
        return [json.dumps(one).encode() for one in self.events]


OLDER, NEWER = event("start", -60, name="other"), event("start", 60, name="other")
KILL, DIE = event("kill", 9, signal.SIGTERM), event("die", 10)
REBOOTED = msgspec.structs.replace(SEEN, interrupted=HOST)


@pytest.mark.parametrize(
    ("client", "seen", "who"),
    [
        (Client(OLDER, KILL, DIE), SEEN, OUTSIDE),
        (Client(OLDER, DIE), SEEN, ""),
        (Client(DIE), SEEN, ""),
        (Client(KILL, DIE), SEEN, ENGINE),  # one that was killed ends what it finds when it is back
        (Client(), SEEN, ENGINE),
        (Client(NEWER), SEEN, ENGINE),
        (Client(*[NEWER] * REMEMBERED), SEEN, ""),  # the engine may have forgotten it
        (Client(live_restore=True), SEEN, ""),
        (Client(), REBOOTED, HOST),
        (Client(live_restore=True), REBOOTED, HOST),
        (Client(DIE), REBOOTED, ""),  # an engine on another host
    ],
)
def test_what_happened_while_nobody_listened(client: Any, seen: Observation, who: str) -> None:
    assert who_ended(read_history(client), seen) == who


class Engine:
    """Stands for docker_engine.engine.Engine."""

    where = {"base_url": "unix:///no/such/engine"}

    def __init__(self, *events: dict[str, Any]) -> None:
        self.client = Client(*events)
        self.is_away = False

    async def call(self, what: Callable[[Any], Any]) -> Any:
        if self.is_away:
            raise engine_down("it is away")
        try:
            return what(self.client)
        except WEATHER as error:
            raise engine_down(str(error)) from error


def heard(ends: Ends, *events: dict[str, Any]) -> None:
    for one in events:
        ends.on_event(SEEN.task_id, 1, one)


async def test_an_inspection_that_overtakes_the_news_of_an_end_waits_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(docker_ends, "_still_listens", lambda _: None)
    engine: Any = Engine()
    ends = Ends(lambda: engine, lambda: START_S * 1000)
    ends.on_connect()
    judging = asyncio.create_task(ends.judge(SEEN))
    await asyncio.sleep(0)
    heard(ends, KILL, DIE)
    assert (await judging).interrupted == OUTSIDE
    assert not engine.client.asked


async def test_an_end_that_an_engine_told_before_it_went_is_known() -> None:
    """Or its task would be taken for running for as long as the engine is away."""
    engine: Any = Engine()
    ends = Ends(lambda: engine, lambda: START_S * 1000)
    ends.on_connect()
    heard(ends, KILL)
    engine.is_away = True
    with pytest.raises(DriverFailed):
        await ends.ask(SEEN.task_id, 1, lambda _: SEEN)
    heard(ends, event("die", 10, code="143"))
    for _ in range(2):
        seen = await ends.judge(await ends.ask(SEEN.task_id, 1, lambda _: SEEN))
        assert (seen.state, seen.exit_code) == (RunState.EXITED, 143)
        assert (seen.interrupted, seen.finished_at_ms) == (ENGINE, SEEN.finished_at_ms)
        ends.on_lost()


async def test_what_this_agent_ended_while_it_heard_nothing_is_no_interruption() -> None:
    engine: Any = Engine(OLDER, KILL, DIE)
    ends = Ends(lambda: engine, lambda: (START_S + 60) * 1000)
    with ends.asked(SEEN.task_id, 1):
        pass
    ends.on_connect()
    for _ in range(3):
        assert await ends.judge(SEEN) == SEEN
    assert engine.client.asked == 1, "what it remembers of the past does not change"
