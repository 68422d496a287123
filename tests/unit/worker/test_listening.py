"""Tests for the wait of a task without health checks until it accepts connections."""

from collections import Counter
from dataclasses import dataclass, field

import pytest

from cube.model.ids import TaskId
from cube.model.job import PortSpec
from cube.model.lifecycle import Health, TaskState
from cube.ports.traffic import Traffic
from tests.fakes.driver import FakeDriver
from tests.fakes.worker_world import World, in_world

PORTS = {"http": PortSpec(80), "debug": PortSpec(5005)}


@dataclass
class Kernel:
    """The open ports of each task, and how often they were read. None cannot be seen."""

    ports: dict[TaskId, set[int] | None] = field(default_factory=dict)
    reads: Counter[TaskId] = field(default_factory=Counter)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    found = Kernel()

    @dataclass
    class Meter:
        task_id: TaskId

        async def read(self) -> Traffic | None:
            found.reads[self.task_id] += 1
            ports = found.ports.get(self.task_id, set())
            return None if ports is None else Traffic(bool(ports), 0, ports=frozenset(ports))

    class MeteredDriver(FakeDriver):
        async def traffic_meter(self, task_id: TaskId, _attempt: int) -> Meter:
            return Meter(task_id)

    monkeypatch.setattr("tests.fakes.worker_world.FakeDriver", MeteredDriver)
    return found


async def first(world: World, kernel: Kernel, ports: set[int]) -> TaskId:
    [task_id] = world.run(ports=PORTS, host_ports=(20_000, 20_001))
    assert (await world.until_state(task_id, TaskState.RUNNING)).serving
    kernel.ports[task_id] = ports
    await world.pass_ms(5_000)
    return task_id


async def join(world: World, slot: int = 1) -> TaskId:
    world.states.place("web", "g", (slot, "a", (20_000 + 2 * slot, 20_001 + 2 * slot)))
    [task_id] = [one.id for one in world.states.state.tasks.values() if one.slot == slot]
    await world.until_state(task_id, TaskState.RUNNING)
    return task_id


@pytest.mark.parametrize(
    ("old", "new", "serves"),
    [
        pytest.param({80}, set(), False, id="not yet"),
        pytest.param({80}, {80}, True, id="unused port"),
        pytest.param({80, 5005}, {5005}, False, id="only one of two"),
        pytest.param({9000}, set(), False, id="undeclared, not yet"),
        pytest.param({9000}, {9001}, True, id="undeclared"),
        pytest.param(set(), set(), True, id="no server"),
        pytest.param({80}, None, True, id="cannot be seen"),
    ],
)
def test_joining_task_serves_once_it_listens_like_its_replica(
    kernel: Kernel, old: set[int], new: set[int] | None, serves: bool
) -> None:
    async def scenario(world: World) -> None:
        await first(world, kernel, old)
        task_id = await join(world)
        assert world.task(task_id).serving == (not old)
        await world.pass_ms(20_000)
        kernel.ports[task_id] = new
        await world.pass_ms(300)
        assert world.task(task_id).health is (Health.NONE if serves else Health.UNKNOWN)

    in_world(scenario)


def test_task_that_never_listens_serves_after_two_minutes_and_is_left_alone(kernel: Kernel) -> None:
    async def scenario(world: World) -> None:
        await first(world, kernel, {80})
        task_id = await join(world)
        await world.pass_ms(60_000)
        await world.restart_agent()
        await world.pass_ms(50_000)
        assert not world.task(task_id).serving
        await world.pass_ms(140_000)
        assert (world.task(task_id).serving, world.starts(task_id)) == (True, 1)
        reads = kernel.reads.total()
        await world.pass_ms(600_000)
        assert kernel.reads.total() == reads

    in_world(scenario)


def test_waiting_task_serves_once_no_other_replica_does(kernel: Kernel) -> None:
    async def scenario(world: World) -> None:
        old = await first(world, kernel, {80})
        task_id = await join(world)
        world.stop(old)
        await world.until(lambda: world.task(task_id).serving, 500)

    in_world(scenario)
