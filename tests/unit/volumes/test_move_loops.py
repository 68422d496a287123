"""Virtual-time tests for the loops that run and monitor volume moves and clean up afterwards."""

import asyncio
from collections.abc import Callable
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.commands import TriggerJob
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable, VolumeFailed
from cube.model.job import CronSpec, JobType, MountSpec, MountType
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import (
    MOVED_COPY_KEEP_MS,
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeOperation,
)
from cube.model.storage.requests import OperationKind, StartMove
from cube.model.task import Task
from cube.ports.volumes import OnProgress, VolumeDisk
from cube.volumes.core.leftovers import Leftover, leftovers
from cube.volumes.core.moves import HOLD_IDLE_MS, needs_another_pass
from cube.volumes.moves import MoveRunner
from cube.volumes.node_loops import VolumeLoops
from tests.fakes.cluster import FakeCluster
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import GIB, facts, group, job
from tests.support.virtual_time import VirtualClock
from tests.support.volume_operations import node_context, request_of
from tests.support.volumes.move_loops import virtual

ID = "abc123"
COPY = f"db.cube-{ID}"
MIB = 1 << 20
A_WHILE_S = 30.0  # long enough for everything that is not waiting for a timeout


class Moving:
    """A harness for moving volume "db" from node "a" to node "b".

    It also acts as the fake disk and the fake transfer. `calls` records each call that the move
    runner makes, along with the operation's step at the time.
    """

    def __init__(self, type_: JobType = JobType.SERVICE) -> None:
        self.cluster = Cluster("a", "b")
        mounts = (MountSpec(MountType.VOLUME, "/data", "db"),)
        self.cluster.running(job("db", {"g": group(mounts=mounts)}, type=type_), "a")
        self.access = FakeCluster(self.cluster, "b")
        self.calls: list[str] = []
        self.volumes: set[str] = set()
        self.free = 10 * GIB
        self.passes = iter([GIB, 100 * MIB, 90 * MIB])
        self.on_call: Callable[[str], object] = lambda _: None
        self.final_s = 1.0
        self.is_serving = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start_agent(self, name: str) -> None:
        disk = cast("VolumeDisk", self)
        runner = MoveRunner(
            refresh=AsyncMock(),
            disk=lambda: disk,
            transfer=lambda _: self,
            pull_image=self.pull,
            clock=VirtualClock(),
        )
        loops = VolumeLoops(
            node_context(self.cluster.node(name), self.cluster, self.access.propose),
            disk=lambda: disk,
            runners={StartMove: runner},
            is_serving=lambda _: self.is_serving,
        )
        self._tasks += [asyncio.create_task(run()) for run in loops.by_name.values()]
        await asyncio.sleep(0.001)

    def begin(self, *steps: OperationStep, kind: OperationKind = OperationKind.MOVE) -> None:
        source, target = self.cluster.node("a"), self.cluster.node("b")
        snapshot = "backup" if kind is OperationKind.RESTORE else ""
        self.cluster.do(
            request_of(kind, id=ID, names=("db",), source=source, target=target, snapshot=snapshot)
        )
        for step in steps:
            self.advance(step)

    def advance(self, step: OperationStep) -> None:
        failure = VolumeFailure(FailureCode.CANCELLED) if step is OperationStep.FAILED else None
        self.cluster.do(AdvanceVolumeOperation(ID, step, failure))

    async def move(self) -> None:
        await self.start_agent("b")
        self.begin()
        await asyncio.sleep(A_WHILE_S)

    @property
    def operation(self) -> VolumeOperation:
        (operation,) = self.cluster.state.storage.operations
        return operation

    @property
    def result(self) -> str:
        failure = self.operation.failure
        return self.operation.step if failure is None else failure.code

    def _called(self, what: str) -> None:
        self.calls.append(f"{what} while {self.operation.step}")
        self.on_call(what)

    async def pull(self, state: ClusterState, task: Task) -> None:
        self._called("pull")

    async def free_bytes(self) -> int:
        return self.free

    async def create(self, name: str, app: str = "") -> None:
        self.volumes.add(name)

    async def remove(self, name: str, app: str = "") -> None:
        self._called("remove")
        self.volumes.discard(name)

    async def measure(self) -> int:
        return GIB

    async def copy_live(self, on_progress: OnProgress) -> int:
        self._called("live")
        return next(self.passes)

    async def copy_final(self, on_progress: OnProgress) -> None:
        self._called("final")
        try:
            await asyncio.sleep(self.final_s)
        finally:
            await asyncio.sleep(1)
            self._called("tool ends")


@pytest.mark.parametrize(
    ("changed_mib", "expected"),
    [
        ([], True),
        ([1], False),
        ([1000], True),
        ([1000, 500], True),
        ([1000, 900], False),
        ([1000, 2000], False),
        ([1000, 500, 0], False),
        ([1600, 800, 400, 200, 100], False),
    ],
)
def test_live_passes_continue_only_while_they_get_shorter(
    changed_mib: list[int], expected: bool
) -> None:
    assert needs_another_pass([size * MIB for size in changed_mib]) is expected


@virtual
async def test_move_stops_the_tasks_only_for_the_final_pass() -> None:
    moving = Moving()
    await moving.move()
    assert moving.calls == [
        "pull while copying",
        *["live while copying"] * 3,
        "final while holding",
        "tool ends while holding",
    ]
    assert (moving.result, moving.volumes) == (OperationStep.DONE, {COPY})


@virtual
async def test_move_fails_before_copying_when_the_target_has_no_space_to_spare() -> None:
    moving = Moving()
    moving.free = GIB + 1
    await moving.move()
    assert moving.operation.failure == VolumeFailure(
        FailureCode.NO_SPACE, f"{GIB + GIB // 10} {GIB + 1}"
    )
    assert moving.calls == ["remove while failed"]


@virtual
async def test_move_does_not_interrupt_a_batch_task() -> None:
    moving = Moving(JobType.BATCH)
    await moving.move()
    assert moving.operation.failure == VolumeFailure(FailureCode.BATCH_RUNNING, "db.g.0")


@pytest.mark.parametrize(("run_s", "expected"), [(60, "done"), (600, FailureCode.BATCH_RUNNING)])
@virtual
async def test_move_waits_a_while_for_a_scheduled_run(run_s: int, expected: str) -> None:
    moving = Moving()
    cluster = moving.cluster
    mounts = (MountSpec(MountType.VOLUME, "/data", "db"),)
    cluster.submit(job("db", {"g": group(mounts=mounts, count=0, cron=CronSpec("0 3 * * *"))}))
    cluster.roll(0)
    cluster.do(TriggerJob("db"))
    cluster.settle()
    [run] = [task for task in cluster.state.tasks.values() if task.live]
    await moving.move()
    await asyncio.sleep(run_s)
    assert moving.calls in ([], ["remove while failed"])
    cluster.report(run.id, "completed", exit_code=0, released=True)
    await asyncio.sleep(A_WHILE_S)
    assert moving.result == expected


@pytest.mark.parametrize(
    ("call", "error", "expected"),
    [
        (
            "pull",
            DriverFailed("image_missing", "no such image", transient=False),
            FailureCode.IMAGE,
        ),
        ("pull", DriverFailed("port_taken", "in use", transient=False), FailureCode.TARGET_UNFIT),
        ("live", VolumeFailed(FailureCode.TRANSFER), FailureCode.TRANSFER),
        ("live", ValueError("an answer that no parser expects"), FailureCode.TRANSFER),
        ("final", VolumeFailed(FailureCode.NO_SPACE), FailureCode.NO_SPACE),
    ],
)
@virtual
async def test_failed_move_deletes_its_copy(
    call: str, error: Exception, expected: FailureCode
) -> None:
    def on_call(what: str) -> None:
        if what == call:
            raise error

    moving = Moving()
    moving.on_call = on_call
    await moving.move()
    assert (moving.result, moving.volumes) == (expected, set())


@virtual
async def test_move_fails_without_stopping_tasks_when_the_target_loses_its_driver() -> None:
    moving = Moving()
    moving.on_call = lambda _: moving.cluster.do(c.RegisterNode(facts("b", drivers={})))
    await moving.move()
    assert moving.operation.failure == VolumeFailure(FailureCode.TARGET_UNFIT, "driver")
    assert "final while holding" not in moving.calls


@pytest.mark.parametrize("error", [Unavailable("no leader"), OutcomeUnknown("timed out")])
@virtual
async def test_move_completes_when_its_proposals_fail_for_a_while(error: Any) -> None:
    moving = Moving()
    moving.access.injected_error = error
    await moving.move()
    moving.access.injected_error = None
    await asyncio.sleep(A_WHILE_S)
    assert (moving.result, moving.volumes) == (OperationStep.DONE, {COPY})
    assert moving.calls.count("final while holding") == 1


@virtual
async def test_cancelled_move_deletes_its_copy_only_after_its_tool_has_ended() -> None:
    moving = Moving()
    moving.final_s = 3_600
    await moving.move()
    moving.advance(OperationStep.FAILED)
    await asyncio.sleep(A_WHILE_S)
    assert moving.calls[-2:] == ["tool ends while failed", "remove while failed"]


@pytest.mark.parametrize("node", ["a", "b"])
@virtual
async def test_restarted_agent_fails_the_move_that_it_took_part_in(node: str) -> None:
    moving = Moving()
    moving.begin(OperationStep.HOLDING)
    await moving.start_agent(node)
    await asyncio.sleep(A_WHILE_S)
    assert moving.operation.failure == VolumeFailure(FailureCode.INTERRUPTED, node)
    assert "final while holding" not in moving.calls


@virtual
async def test_source_fails_a_move_only_when_the_target_has_been_idle_for_too_long() -> None:
    moving = Moving()
    await moving.start_agent("a")
    moving.is_serving = True
    moving.begin(OperationStep.HOLDING)
    await asyncio.sleep(3_600)
    moving.is_serving = False
    await asyncio.sleep(HOLD_IDLE_MS / 1000)
    assert moving.result == OperationStep.HOLDING
    await asyncio.sleep(A_WHILE_S)
    assert moving.operation.failure == VolumeFailure(FailureCode.STALLED, "b")


@virtual
async def test_source_deletes_and_forgets_the_moved_copy_after_a_day() -> None:
    moving = Moving()
    moving.volumes = {"db", "unknown.cube-123456"}
    await moving.start_agent("a")
    moving.begin(OperationStep.HOLDING, OperationStep.DONE)
    await asyncio.sleep(MOVED_COPY_KEEP_MS / 1000 - 120)
    assert "db" in moving.volumes
    await asyncio.sleep(240)
    assert moving.volumes == {"unknown.cube-123456"}
    assert moving.cluster.state.storage.set_aside == ()


def _expired_on_a(moving: Moving) -> list[Leftover]:
    cluster = moving.cluster
    return leftovers(cluster.state, cluster.node("a"), cluster.now_ms + MOVED_COPY_KEEP_MS)


def test_moved_copy_is_kept_while_the_node_with_the_current_copy_is_down_or_removed() -> None:
    moving = Moving()
    moving.begin(OperationStep.HOLDING, OperationStep.DONE)
    assert _expired_on_a(moving) == [Leftover("db")]
    moving.cluster.down("b", NodeStatus.DOWN)
    assert _expired_on_a(moving) == []
    moving.cluster.do(c.RemoveNode(moving.cluster.node("b")))
    assert len(moving.cluster.state.nodes) == 1
    assert _expired_on_a(moving) == []


def test_copy_that_a_restore_set_aside_never_expires() -> None:
    moving = Moving()
    moving.begin(OperationStep.DONE, kind=OperationKind.RESTORE)
    assert moving.cluster.state.storage.set_aside
    assert _expired_on_a(moving) == []
