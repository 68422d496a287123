"""Tests for backing up the cluster to the repository and choosing the snapshots to restore."""

import json
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import FailureCode
from cube.volumes.core.cluster_backups import (
    GAP_MS,
    INTERVAL_MS,
    RETRY_MS,
    ClusterSnapshot,
    Part,
    cluster_snapshots,
    expired_snapshots,
    images_for,
    states_matching,
)
from cube.volumes.core.restic_listing import ListedSnapshot, Listing
from tests.support.builders import job
from tests.support.volumes.cluster_backups import Saver


async def test_unchanged_cluster_is_saved_at_once_and_then_daily() -> None:
    saver = Saver()
    assert [await saver.saves_after(ms) for ms in (0, INTERVAL_MS - 1, 1)] == [True, False, True]


@pytest.mark.parametrize(
    "change", [lambda saver: saver.machine.submit(job()), lambda saver: saver.use("s3:two")]
)
async def test_change_is_saved_after_the_gap_without_locking_the_repository_again(
    change: Callable[[Saver], object],
) -> None:
    saver = Saver()
    await saver.loop.step()
    change(saver)
    assert [await saver.saves_after(ms) for ms in (GAP_MS - 1, 1, GAP_MS)] == [False, True, False]
    assert (saver.saved[-1], saver.forgotten) == (saver.machine.state, 1)


async def test_new_task_does_not_cause_a_backup() -> None:
    saver = Saver()
    saver.machine.submit(job())
    await saver.loop.step()
    saver.machine.place("web", next(iter(job().groups)), (0, "a", ()))
    assert saver.machine.state.tasks
    assert not await saver.saves_after(GAP_MS)


async def test_second_node_saves_only_while_the_first_is_down() -> None:
    saver = Saver("b")
    assert not await saver.saves_after(0)
    machine = saver.machine
    machine.do(c.SetNodeStatus(machine.term, machine.state.node_names["a"], NodeStatus.DOWN, ""))
    assert await saver.saves_after(0)


async def test_nothing_is_saved_without_a_quorum_a_repository_or_images() -> None:
    cut_off, unset = Saver(), Saver()
    cut_off.has_quorum = False
    unset.use("")
    for saver in (cut_off, unset, Saver(part=Part.IMAGES)):
        assert not await saver.saves_after(0)


async def test_failed_backup_is_reported_until_a_retry_succeeds() -> None:
    saver = Saver()
    saver.failure = VolumeFailed(FailureCode.WRONG_PASSWORD)
    assert await saver.loop.step() == RETRY_MS
    assert "backup/password is not the repository's password" in saver.loop.fault
    assert not saver.forgotten
    saver.failure = None
    assert await saver.saves_after(RETRY_MS)
    assert not saver.loop.fault


def snapshot(id_: str, at_ms: int, part: Part = Part.STATE, cluster: str = "x") -> ClusterSnapshot:
    return ClusterSnapshot(id=id_, at_ms=at_ms, cluster_id=cluster, part=part)


def test_listing_has_only_snapshots_with_a_cluster_tag() -> None:
    time = "1970-01-01T01:00:01.500000000+01:00"
    listed = [
        {"id": "a", "time": time, "tags": ["mine", "cluster-images:x"]},
        {"id": "b", "time": time, "tags": ["volume:db@n1"]},
        {"id": "c", "time": time},
    ]
    output = b"a warning\n" + json.dumps(listed).encode()
    found: list[ClusterSnapshot] = []
    Listing(lambda one: found.extend(cluster_snapshots(one))).feed(output)
    assert found == [snapshot("a", 1500, Part.IMAGES)]


@pytest.mark.parametrize(("prefix", "ids"), [("", ["c", "ab"]), ("aa", ["aa"]), ("i", [])])
def test_newest_matching_state_of_each_cluster_is_offered(prefix: str, ids: list[str]) -> None:
    snapshots = [
        snapshot("ab", 3),
        snapshot("aa", 1),
        snapshot("c", 2, cluster="y"),
        snapshot("i", 4, Part.IMAGES),
    ]
    assert [found.id for found in states_matching(snapshots, prefix)] == ids


def test_images_are_searched_in_the_cluster_s_snapshots_nearest_to_the_state() -> None:
    snapshots = [snapshot(str(at_ms), at_ms, Part.IMAGES) for at_ms in range(1, 8)]
    snapshots.append(snapshot("other", 5, Part.IMAGES, "y"))
    assert images_for(snapshots, snapshot("state", 5)) == ["5", "6", "4", "3"]


def test_state_that_a_wrong_clock_has_dated_is_ordered_by_the_log() -> None:
    def saved(id_: str, year: int, order: str, part: Part = Part.STATE) -> ClusterSnapshot:
        tags = part.tag("x"), f"cluster-order:{order}"
        [found] = cluster_snapshots(ListedSnapshot(id_, f"{year}-01-01T00:00:00Z", tags))
        return found

    snapshots = [
        saved("ahead", 2037, "0-100"),
        saved("images", 2037, "0-101", Part.IMAGES),
        saved("older images", 2026, "0-50", Part.IMAGES),
        saved("corrected", 2027, "0-200"),
    ]
    [newest] = states_matching(snapshots, "")
    assert (newest.id, images_for(snapshots, newest)[0]) == ("corrected", "images")
    assert states_matching([*snapshots, saved("behind", 1999, "0-300")], "")[0].id == "behind"
    assert states_matching([*snapshots, saved("rebuilt", 2028, "7-150")], "")[0].id == "rebuilt"


def kept_days(days: int, backup_days: list[float], part: Part) -> list[int]:
    """Return the days whose snapshots are kept, if each day from 1 January 1970 has one of each."""
    snapshots = [
        snapshot(f"{one} {day}", day * INTERVAL_MS + (one is Part.STATE), one)
        for day in range(days)
        for one in Part
    ]
    expired = expired_snapshots(snapshots, [int(day * INTERVAL_MS) for day in backup_days])
    kept = (one for one in snapshots if one.part is part and one not in expired)
    return [one.at_ms // INTERVAL_MS for one in kept]


def test_states_of_the_last_six_months_are_thinned_out() -> None:
    # The last 24 have an hour each. Sunday, 6 December is day 339, and 31 July is day 211.
    assert kept_days(365, [], Part.STATE) == [211, 242, 272, 303, 333, *range(341, 365)]


@pytest.mark.parametrize("part", Part)
def test_old_backup_keeps_the_states_and_images_around_it(part: Part) -> None:
    kept = kept_days(800, [31.5, 59.5], part)
    assert {31, 32, 59, 60} <= set(kept)
    assert not {1, 30, 45, 100} & set(kept)


def test_newest_state_is_kept_although_a_fast_clock_has_dated_the_others_later() -> None:
    ahead = [
        replace(snapshot(f"{index}", (4_000 + index) * INTERVAL_MS), era="0", index=index)
        for index in range(400)
    ]
    newest = replace(snapshot("newest", INTERVAL_MS), era="0", index=400)
    assert newest not in expired_snapshots([*ahead, newest], [])
