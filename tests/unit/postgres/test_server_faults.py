"""Tests of when a server counts as faulty, and of the failovers that follow."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Iterable
from unittest.mock import AsyncMock, Mock

import pytest

from cube.data.protection.failovers import may_fail_over
from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.launch import PAUSED, RunState
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Rejected
from cube.model.storage.operations import FailureCode
from cube.model.storage.streams import RecordStream, ServerFault, StreamStep
from cube.postgres.adapters.probe import ShellProbe
from cube.postgres.core.health import Reading
from cube.postgres.health_loop import HealthLoop
from cube.scheduler.failovers import Blocker, failover_outlook, next_step
from tests.fakes.cluster import FakeCluster
from tests.support.failovers import postgres
from tests.support.virtual_time import VirtualClock
from tests.support.volume_operations import advance, complete, node_context, start
from tests.support.volumes.move_loops import virtual
from tests.support.volumes.streams import Streaming

WORKING = Reading()
DOWN = Reading(ServerFault.DOWN)
HUNG = Reading(ServerFault.HUNG)


async def fault_after_30_s(
    cluster: Streaming, readings: Iterable[Reading | None], *, writes: bool = False
) -> ServerFault | None:
    probe = AsyncMock()
    probe.examine.side_effect = itertools.cycle(readings)
    loop = HealthLoop(
        node=node_context(cluster.node("a"), cluster, FakeCluster(cluster, "a").propose),
        probe=lambda _: probe,
    )
    running = asyncio.create_task(loop.run())
    for second in range(30):
        loop.on_answer(cluster.standby.id, second if writes else 0)
        await asyncio.sleep(1)
    running.cancel()
    return cluster.standby.fault


def report(cluster: Streaming, fault: ServerFault | None = ServerFault.HUNG) -> None:
    assert (
        cluster.do(RecordStream(id=cluster.standby.id, step=StreamStep.PROBED, fault=fault))
        == Done()
    )


def fail_over_automatically(cluster: Streaming) -> None:
    report(cluster)
    cluster.now_ms += 60_000
    for _ in ("start", "fence"):
        step = next_step(cluster.state, cluster.now_ms, cluster.term, str(cluster.now_ms), {})
        assert step is not None
        assert cluster.do(step) == Done()
    advance(cluster, "done", cluster.state.storage.operations[-1].id)
    assert cluster.result == "done"
    cluster.roll()


@pytest.mark.parametrize(
    ("readings", "expected"),
    [
        ([HUNG], ServerFault.HUNG),
        ([HUNG] * 5 + [WORKING], None),
        ([HUNG] * 10 + [WORKING] * 10, None),
        ([None], None),
        ([DOWN, None, Reading(ServerFault.NO_SPACE), DOWN], ServerFault.NO_SPACE),
        ([Reading(ServerFault.RECOVERING, work) for work in "112"], ServerFault.RECOVERING),
        ([Reading(ServerFault.RECOVERING, "1")], ServerFault.DOWN),
    ],
    ids=["hung", "slow", "over", "no engine", "crash loop", "recovery", "stuck recovery"],
)
@virtual
async def test_only_lasting_faults_are_recorded(
    readings: list[Reading | None], expected: ServerFault | None
) -> None:
    assert await fault_after_30_s(Streaming(), readings) is expected


@virtual
async def test_disk_is_not_hung_while_the_server_flushes_wal() -> None:
    assert await fault_after_30_s(Streaming(), [HUNG], writes=True) is None


@pytest.mark.parametrize(("end", "expected"), [("failed", ServerFault.DOWN), ("stopping", None)])
@virtual
async def test_task_without_restarts_is_down_but_one_that_is_stopping_is_not(
    end: str, expected: ServerFault | None
) -> None:
    cluster = Streaming()
    cluster.now_ms = max(cluster.now_ms, VirtualClock().now_ms() + 25_000)
    cluster.report(cluster.live("db")[0], end)
    assert await fault_after_30_s(cluster, [DOWN]) is expected


@pytest.mark.parametrize(
    "change",
    [
        lambda cluster: cluster.do(c.StopJob("db")),
        lambda cluster: cluster.submit(postgres(image="bad")),
    ],
    ids=["stop", "bad update"],
)
@virtual
async def test_fault_ends_if_no_server_is_expected(change: Callable[[Streaming], object]) -> None:
    cluster = Streaming()
    report(cluster)
    change(cluster)
    cluster.settle()
    assert await fault_after_30_s(cluster, [DOWN]) is None


@pytest.mark.parametrize(
    ("output", "container", "expected"),
    [
        (b" working\n", None, WORKING),
        (b" ", Mock(state=RunState.RUNNING), HUNG),
        (b" ", Mock(state=RunState.RUNNING, reason=PAUSED), Reading(ServerFault.PAUSED)),
        (b" ", VolumeFailed(FailureCode.ENGINE), None),
        (b"\xff\n", Mock(state=RunState.RUNNING), None),
        (b"recovering " + b"1" * 999 + b"\n", Mock(state=RunState.RUNNING), None),
    ],
    ids=["working", "hung", "paused", "hung engine", "garbage", "too long"],
)
@virtual
async def test_probe_blames_the_server_only_if_the_engine_responds(
    output: bytes, container: object, expected: Reading | None
) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield output
        await asyncio.Event().wait()

    shell = AsyncMock()
    shell.start.return_value.chunks = chunks
    shell.inspect.side_effect = [container]
    probe = ShellProbe(shell)
    assert await probe.examine(pings=False, timeout_s=1) == expected
    await probe.aclose()


def test_minute_before_a_failover_begins_when_the_recovery_has_failed() -> None:
    cluster = Streaming()
    report(cluster, ServerFault.RECOVERING)
    cluster.now_ms += 600_000
    assert next_step(cluster.state, cluster.now_ms, cluster.term, "", {}) is None
    report(cluster, ServerFault.DOWN)
    assert next_step(cluster.state, cluster.now_ms + 59_000, cluster.term, "", {}) is None
    assert next_step(cluster.state, cluster.now_ms + 61_000, cluster.term, "", {}) is not None


@pytest.mark.parametrize(
    ("homes", "healthy_ms", "blocker"),
    [
        ("ba", 0, Blocker.RECURRING),
        ("ba", 2 * 3_600_000, None),
        ("bc", 0, None),
        ("bcd", 0, Blocker.RECURRING),
    ],
)
def test_fault_that_follows_the_database_does_not_keep_it_moving(
    homes: str, healthy_ms: int, blocker: Blocker | None
) -> None:
    cluster = Streaming()
    for home, target in itertools.pairwise(homes):
        fail_over_automatically(cluster)
        cluster.protect(home, target)
    cluster.now_ms += healthy_ms
    report(cluster)
    next_day_ms = cluster.now_ms + 24 * 3_600_000
    outlook = failover_outlook(cluster.state, cluster.volume_set(homes[-2]), next_day_ms)
    assert outlook.blocker is blocker
    assert start(cluster, "failover", homes[-2], homes[-1]) == Done()


@pytest.mark.parametrize("leave", [fail_over_automatically, Streaming.fail_over, Streaming.swap])
def test_copy_of_a_faulty_server_is_never_rewound(leave: Callable[[Streaming], None]) -> None:
    cluster = Streaming()
    report(cluster)
    leave(cluster)
    assert not cluster.is_reused("b")


def test_swap_does_not_wait_for_a_task_that_cannot_be_stopped() -> None:
    cluster = Streaming()
    old = cluster.live("db")[0]
    cluster.hold_swap()
    cluster.report(old, "stopping")
    advance(cluster, "done")
    assert cluster.state.tasks[old.id].is_abandoned


def test_swap_starts_a_database_that_has_failed_for_good() -> None:
    cluster = Streaming()
    cluster.report(cluster.live("db")[0], "failed")
    cluster.hold_swap()
    advance(cluster, "done")
    cluster.settle()
    assert cluster.live("db")[0].node_id == cluster.node("b")
    assert not cluster.is_reused("b")


def test_standbys_copy_is_kept_if_a_faulty_database_is_copied_elsewhere() -> None:
    cluster = Streaming()
    report(cluster)
    complete(cluster, "move", "a", "c")
    assert "data.cube-standbyb-a on id-b" in cluster.set_aside()


def test_failover_cancels_a_backup_and_outlasts_the_homes_silence() -> None:
    cluster = Streaming()
    assert start(cluster, "backup", "a", "a", id_="backup1") == Done()
    assert start(cluster, "failover", "a", "b") == Done()
    cluster.down("a", NodeStatus.SUSPECT)
    assert [operation.id for operation in cluster.state.storage.active()] == ["first1"]


def test_healthy_database_fails_over_only_on_request_and_in_sync() -> None:
    cluster = Streaming()
    volume = cluster.node("a"), ["data"]
    assert may_fail_over(cluster.state, *volume, is_automatic=False)
    assert not may_fail_over(cluster.state, *volume, is_automatic=True)
    cluster.release()
    assert isinstance(start(cluster, "failover", "a", "b"), Rejected)


@virtual
async def test_moments_with_room_count_towards_a_full_disks_outage() -> None:
    cluster = Streaming()
    full = Reading(ServerFault.NO_SPACE)
    assert await fault_after_30_s(cluster, [full, WORKING] * 4 + [full] * 9) is ServerFault.NO_SPACE
