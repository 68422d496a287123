"""Tests that moves and backups use a volume's standby, and manage without it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.job import Affinity, Placement, VolumeOptions
from cube.model.outcome import Done
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeSettings,
)
from cube.model.storage.requests import StartBackup
from cube.model.storage.standbys import StandbyCopy
from cube.scheduler.move_targets import best_target
from cube.scheduler.volume_drains import next_move
from cube.volumes.backup_runners import back_up_standby
from cube.volumes.cleanup_loop import finish_kept_copies
from cube.volumes.core.backup_schedule import due_at_ms
from cube.volumes.moves import MoveRunner
from cube.volumes.operation_loop import OperationLoop
from tests.fakes.cluster import FakeCluster
from tests.fakes.standbys import FakeVolumeDisk
from tests.support.failovers import MANUAL, PROTECTED, StandbyCluster, database
from tests.support.virtual_time import VirtualClock
from tests.support.volume_operations import advance, data_on, node_context, start
from tests.support.volumes.standby_use import running
from tests.support.waiting import until

RECORD = BackupRecord(snapshot="abc", at_ms=1)


def with_repository(**changes: Any) -> StandbyCluster:
    cluster = StandbyCluster(database(failover=MANUAL, options=replace(PROTECTED, **changes)))
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    return cluster


def start_backup(cluster: StandbyCluster) -> str:
    """Request a backup on node "a", and return the name of the node that is to make it."""
    assert start(cluster, "backup", "a", "a") == Done()
    return worker(cluster)


def worker(cluster: StandbyCluster) -> str:
    return cluster.state.storage.operations[-1].target_name


def test_drain_prefers_the_standby_to_a_better_node_until_it_has_failed() -> None:
    placement = Placement(affinities=(Affinity("node.name", value="c", weight=100),))
    cluster = StandbyCluster(database(placement=placement))
    cluster.do(c.SetDrain(cluster.node("a"), 60_000))
    move = next_move(cluster.state, cluster.node("a"), cluster.now_ms, "seed")
    assert move is not None and move.target == cluster.node("b")
    other = best_target(cluster.state, cluster.volume_set(), cluster.now_ms, [move.target])
    assert other is not None and other.name == "c"


@pytest.mark.parametrize(
    ("target", "has_copy", "expected"),
    [("b", True, {"rows": b"old"}), ("b", False, {}), ("c", True, {})],
)
async def test_move_starts_from_the_standbys_copy_if_rounds_to_its_target_fail(
    target: str, has_copy: bool, expected: dict[str, bytes]
) -> None:
    cluster = StandbyCluster()
    disk = FakeVolumeDisk({"data.cube-standbyb-a": {"rows": b"old"}} if has_copy else {})
    seen = []

    def copy_live(_on_progress: object) -> int:
        seen.append(disk.volumes["data.cube-first1"])
        return 0

    transfer = AsyncMock(measure=AsyncMock(return_value=0))
    transfer.copy_live.side_effect = copy_live
    assert start(cluster, "move", "a", target) == Done()
    runner = MoveRunner(
        refresh=AsyncMock(return_value=False),
        disk=lambda: disk,
        transfer=lambda _: transfer,
        pull_image=AsyncMock(),
        clock=VirtualClock(),
    )
    await runner(running(cluster))
    assert seen == [expected]
    transfer.copy_final.assert_awaited_once()


def test_backup_on_the_standbys_node_is_recorded_for_the_volume_itself() -> None:
    cluster = with_repository()
    assert start_backup(cluster) == "b"
    cluster.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=RECORD))
    assert (data_on(cluster, "a").backup, data_on(cluster, "b").backup) == (RECORD, None)


@pytest.mark.parametrize(
    "trouble",
    [
        lambda cluster: cluster.down("b"),
        lambda cluster: cluster.round(FailureCode.NO_SPACE),
        lambda cluster: setattr(cluster, "now_ms", cluster.now_ms + 30_000),
        lambda cluster: cluster.assign_standby("c"),
        lambda cluster: cluster.submit(
            database(failover=MANUAL, options=replace(PROTECTED, before=("sync",)))
        ),
    ],
    ids=["down", "failing", "late", "new target", "before"],
)
def test_backup_stays_home_if_the_standby_cannot_make_it(
    trouble: Callable[[StandbyCluster], object],
) -> None:
    cluster = with_repository()
    trouble(cluster)
    assert start_backup(cluster) == "a"


def test_backup_returns_home_when_the_standbys_node_goes_down() -> None:
    cluster = with_repository()
    start_backup(cluster)
    cluster.down("b")
    assert (worker(cluster), cluster.result) == ("a", "copying")
    assert advance(cluster, "copying") == Done(changed=False)  # a late message from "b"


def test_backup_on_the_standbys_node_does_not_delay_a_failover() -> None:
    cluster = with_repository()
    start_backup(cluster)
    cluster.down("a")
    assert (cluster.result, data_on(cluster, "a").backup_failures) == ("node_down", 1)
    assert start(cluster, "failover", "a", "b", id_="second") == Done()


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_home_finishes_the_backup_that_the_standbys_node_gave_up(is_restarted: bool) -> None:
    cluster = with_repository()
    runners = {
        "a": AsyncMock(return_value=RECORD),
        "b": AsyncMock(side_effect=VolumeFailed(FailureCode.UNREACHABLE)),
    }
    tasks = []
    for name, runner in runners.items():
        if name == "b" and is_restarted:
            start_backup(cluster)
        loop = OperationLoop(
            node_context(cluster.node(name), cluster, FakeCluster(cluster, name).propose),
            runners={StartBackup: runner},
        )
        tasks.append(asyncio.create_task(loop.run()))
        await asyncio.sleep(0)
    if not is_restarted:
        start_backup(cluster)
    await until(lambda: not cluster.state.storage.active())
    for task in tasks:
        task.cancel()
    assert (cluster.result, data_on(cluster, "a").backup) == ("done", RECORD)
    assert (runners["a"].await_count, runners["b"].await_count) == (1, 0 if is_restarted else 1)


async def test_backup_uploads_the_standbys_own_copy_under_the_volumes_series() -> None:
    cluster, is_reading = with_repository(), False
    start_backup(cluster)
    cluster.now_ms += 5_000

    @contextlib.asynccontextmanager
    async def reading(_id: str) -> AsyncIterator[StandbyCopy | None]:
        nonlocal is_reading
        is_reading = True
        yield cluster.standby.copy
        is_reading = False

    standbys = MagicMock(refresh=AsyncMock(side_effect=lambda _: cluster.round()), reading=reading)
    staging, repository = MagicMock(), AsyncMock()
    staging.sizes = AsyncMock(return_value={"data": 7})
    repository.back_up.side_effect = lambda *_: "abc" if is_reading else "torn"
    record = await back_up_standby(running(cluster), repository, staging, standbys)
    assert record == BackupRecord(snapshot="abc", at_ms=cluster.now_ms, size_bytes=7)
    assert repository.back_up.await_args.args[0] == {"data": "data.cube-standbyb-a"}
    assert "volume:data@id-a" in repository.back_up.await_args.args[1]


async def test_backup_never_uploads_an_old_copy() -> None:
    cluster, repository = with_repository(), AsyncMock()
    start_backup(cluster)
    standbys = MagicMock(refresh=AsyncMock(return_value=False))
    standbys.reading.return_value.__aenter__.return_value = cluster.standby.copy
    with pytest.raises(VolumeFailed):
        await back_up_standby(running(cluster), repository, MagicMock(), standbys)
    repository.back_up.assert_not_awaited()


@pytest.mark.parametrize(
    ("options", "sent_bytes", "failure", "hours"),
    [
        (PROTECTED, 1, None, 1),
        (PROTECTED, 0, None, 24),
        (PROTECTED, 1, FailureCode.NO_SPACE, 24),
        (replace(PROTECTED, before=("sync",)), 1, None, 24),
        (replace(PROTECTED, backup_ms=6 * 3_600_000), 1, None, 6),
    ],
)
def test_changed_set_is_backed_up_hourly_if_that_needs_no_freeze(
    options: VolumeOptions, sent_bytes: int, failure: FailureCode | None, hours: int
) -> None:
    cluster = with_repository()
    cluster.submit(database(failover=MANUAL, options=options))
    start_backup(cluster)
    backup = replace(RECORD, at_ms=cluster.now_ms)
    cluster.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=backup))
    cluster.now_ms += 10_000
    record = cluster.next_round()
    assert record.copy is not None
    cluster.do(replace(record, copy=replace(record.copy, sent_bytes=sent_bytes)))
    cluster.round(failure)
    assert due_at_ms(cluster.state, cluster.volume_set()) == backup.at_ms + hours * 3_600_000


async def test_copy_of_a_replaced_standby_gets_the_committed_rounds_from_its_log() -> None:
    cluster, copy = StandbyCluster(), "data.cube-standbyb-a"
    cluster.round()
    disk = FakeVolumeDisk({copy: {}}, rounds={copy: {2: {"rows": b"good"}, 3: {"rows": b"late"}}})
    cluster.assign_standby("c")
    await finish_kept_copies(disk, cluster.state, cluster.node("b"), ["data"])
    assert disk.volumes[copy] == {"rows": b"good"}
