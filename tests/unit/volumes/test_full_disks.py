"""Tests that a protected set leaves a full disk for its standby, once, and loses nothing."""

import itertools
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.outcome import Done
from cube.model.storage.operations import FailureCode
from cube.model.storage.requests import StartMove
from cube.model.storage.standbys import RecordStandbyRound
from cube.scheduler.why.standbys import standby_warnings
from cube.volumes.core.full_disks import FullDisk, escape
from cube.volumes.core.leftovers import unapplied_logs
from cube.volumes.moves import MoveRunner
from tests.support.failovers import MANUAL, PROTECTED, StandbyCluster, database
from tests.support.virtual_time import VirtualClock
from tests.support.volume_operations import advance
from tests.support.volumes.standby_use import running

LITTLE, AMPLE = 50 << 20, 5 << 30


@pytest.mark.parametrize(
    ("rooms", "due_s"),
    [
        ([0], 60),
        ([0, LITTLE, LITTLE], 60),
        ([0, AMPLE], None),  # a large temporary file comes and goes
        ([0, *[LITTLE] * 5], None),
        ([LITTLE], None),
    ],
)
def test_moments_with_a_little_room_do_not_restart_the_minute(
    rooms: list[int], due_s: int | None
) -> None:
    disk = FullDisk()
    readings = zip(range(0, 600, 10), itertools.cycle(rooms))
    assert (
        next((at_s for at_s, room in readings if disk.has_lasted(room, at_s * 1000)), None) == due_s
    )


def next_escape(cluster: StandbyCluster) -> StartMove | None:
    return escape(cluster.state, cluster.standby, cluster.now_ms, str(cluster.state.index))


def report(cluster: StandbyCluster, **findings: bool) -> str:
    """Record what the standby's node has found, and return the warnings of `cube status`."""
    record = RecordStandbyRound(id=cluster.standby.id, round=cluster.standby.round + 1)
    assert cluster.do(replace(record, **findings)) == Done()
    return " ".join(standby_warnings(cluster.state, cluster.now_ms))


@pytest.mark.parametrize(
    ("finding", "advice"),
    [("is_source_full", "cube volume move data b"), ("lacks_watches", "sysctl fs.inotify")],
)
def test_trouble_on_the_source_is_reported_while_it_lasts(finding: str, advice: str) -> None:
    cluster = StandbyCluster()
    assert advice in report(cluster, **{finding: True})
    assert not report(cluster)


async def leave(cluster: StandbyCluster, *, has_last_round: bool) -> None:
    report(cluster, is_source_full=True)
    move = next_escape(cluster)
    assert move is not None and cluster.do(replace(move, id="first1")) == Done()

    async def refresh(_id: str) -> bool:
        return has_last_round and cluster.result == "holding"  # other rounds have no room

    runner = MoveRunner(
        disk=Mock(), transfer=Mock(), pull_image=AsyncMock(), clock=VirtualClock(), refresh=refresh
    )
    await runner(running(cluster))
    advance(cluster, "done")


async def test_set_switches_over_to_its_standbys_copy_and_then_stays_for_a_day() -> None:
    cluster = StandbyCluster()
    cluster.round(FailureCode.NO_SPACE)
    await leave(cluster, has_last_round=True)
    assert cluster.state.storage.data_of(cluster.node("b"), "data").copy_id == "standbyb-a"
    assert cluster.set_aside() == {"data on id-a"}
    assert not list(unapplied_logs(cluster.state, cluster.node("b")))
    assert cluster.assign_standby("c", home="b") == cluster.round() == Done()
    assert next_escape(cluster) is None
    cluster.now_ms += 24 * 3_600_000
    assert next_escape(cluster) is not None


async def test_switchover_fails_without_its_last_round() -> None:
    with pytest.raises(VolumeFailed):
        await leave(StandbyCluster(), has_last_round=False)


@pytest.mark.parametrize(
    "obstacle",
    [
        lambda cluster: cluster.submit(database(failover=MANUAL)),
        lambda cluster: cluster.submit(database(options=replace(PROTECTED, move=False))),
        lambda cluster: cluster.do(c.SetEligibility(cluster.node("b"), False)),
        lambda cluster: cluster.assign_standby("c"),
    ],
)
def test_set_stays_unless_its_standby_may_take_over(
    obstacle: Callable[[StandbyCluster], object],
) -> None:
    cluster = StandbyCluster()
    obstacle(cluster)
    assert next_escape(cluster) is None
