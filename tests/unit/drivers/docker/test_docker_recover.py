"""Tests for how a restarted agent recovers its containers, using a fake Docker Engine."""

import asyncio
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from cube.drivers.docker.driver import CONCURRENT_INSPECTS, DockerDriver, DockerSettings
from cube.drivers.docker.engine.hangs import ContainerHung, Hang
from cube.drivers.docker.images import Images
from cube.drivers.docker.labels import container_name
from cube.host.system_clock import SystemClock
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import RunState
from cube.model.lifecycle import Health

MARKS = {"cube.cluster": "c", "cube.node": "n", "cube.attempt": "1"}


class Engine:
    """A fake engine and SDK client with one container per task, in the given states."""

    def __init__(self, **states: str) -> None:
        self.states = states
        self.failing = ""
        self.commands: set[str] = set()
        self.removed: list[str] = []
        self.under_way = self.most_under_way = 0

    async def call(self, what: Callable[[Any], Any]) -> Any:
        self.under_way += 1
        self.most_under_way = max(self.most_under_way, self.under_way)
        try:
            await asyncio.sleep(0)
            return what(self)
        finally:
            self.under_way -= 1

    def containers(self, **_: object) -> list[dict[str, Any]]:
        return [
            {"Id": task, "Names": ["/" + container_name("", TaskId(task), 1)], "State": state,
             "Labels": {**MARKS, "cube.task": task}}
            for task, state in self.states.items()
        ]  # fmt: skip

    def inspect_container(self, name: str) -> dict[str, Any]:
        task = name if name in self.states else name.split("-")[1]
        if task == self.failing:
            raise DriverFailed("engine_down", "it is gone", transient=True)
        state = {"Status": self.states[task], "StartedAt": "2026-01-01T00:00:00Z"}
        labels = {**MARKS, "cube.task": task}
        return {"Id": task, "State": state, "Config": {"Labels": labels}, "HostConfig": {}}

    def remove_container(self, container_id: str, *, v: bool, force: bool) -> None:
        self.removed.append(container_id)


def driver_on(engine: Engine) -> DockerDriver:
    driver = DockerDriver(ClusterId("c"), NodeId("n"), DockerSettings(), SystemClock())
    driver._maybe_engine = engine  # type: ignore[assignment]
    driver._maybe_images = Images(driver._engine, DockerSettings(), driver._registry)
    return driver


async def test_recovery_inspects_containers_with_bounded_concurrency() -> None:
    engine = Engine(**{f"t{number}": "running" for number in range(20)})
    observations = await driver_on(engine).recover()
    assert {observation.state for observation in observations} == {RunState.RUNNING}
    assert len(observations) == 20
    assert engine.most_under_way == CONCURRENT_INSPECTS


async def test_failed_inspection_during_recovery_raises_a_single_driver_error() -> None:
    engine = Engine(a="running", b="running", c="running")
    engine.failing = "b"
    with pytest.raises(DriverFailed, match="it is gone"):
        await driver_on(engine).recover()


@pytest.mark.parametrize(
    ("state", "status", "hung_s", "expected"),
    [
        ("running", "Up 1 hour", 3600, [Health.NONE]),
        ("running", "Up 1 hour (healthy)", 0, [Health.HEALTHY]),
        ("running", "Up 1 hour (healthy)", 3600, [Health.UNHEALTHY]),
        ("created", "Created", 0, []),
    ],
)
async def test_recovery_takes_a_hung_container_from_the_engines_list(
    state: str, status: str, hung_s: int, expected: list[Health]
) -> None:
    class HangingEngine(Engine):
        def inspect_container(self, name: str) -> dict[str, Any]:
            if "trap" in name:
                listed = self.containers()[0] | {"Status": status}
                raise ContainerHung(Hang(listed, time.monotonic() - hung_s))
            return super().inspect_container(name)

    other, *hung = await driver_on(HangingEngine(trap=state, other="running")).recover()
    assert (other.task_id, other.state) == ("other", RunState.RUNNING)
    assert [one.health for one in hung] == expected


async def test_recovery_removes_a_container_that_never_started_unless_it_is_currently_starting() -> (
    None
):
    engine = Engine(left="created", begun="created", runs="running")
    driver = driver_on(engine)
    driver._starting.add((TaskId("begun"), 1))
    assert [observation.task_id for observation in await driver.recover()] == ["runs"]
    assert engine.removed == ["left"]


async def test_container_that_starts_during_recovery_is_not_removed() -> None:
    """The container was listed as "created", but a start request arrived after the listing."""
    engine = Engine(late="created")
    driver = driver_on(engine)
    async with driver._lock(TaskId("late")):
        recovering = asyncio.create_task(driver.recover())
        for _ in range(20):  # let recovery run until it blocks
            await asyncio.sleep(0)
        assert not recovering.done()
        engine.states["late"] = "running"
    assert [observation.state for observation in await recovering] == [RunState.RUNNING]
    assert engine.removed == []


async def test_recovered_container_is_restricted_to_its_assigned_ip_address() -> None:
    class NetworkedEngine(Engine):
        def inspect_container(self, name: str) -> dict[str, Any]:
            inspected = super().inspect_container(name)
            inspected["State"] |= {"Running": True, "Pid": 42}
            networks = {"cube1": {"IPAMConfig": {"IPv4Address": "10.212.1.2"}}}
            return inspected | {
                "HostConfig": {"NetworkMode": "cube1"},
                "NetworkSettings": {"Networks": networks},
            }

    driver = driver_on(NetworkedEngine(old="running"))
    identities = driver._confinement._identities = Mock()
    await driver.recover()
    identities.confine.assert_called_once_with("old", 42, "10.212.1.2")
