"""Backups by schedule: one a period in each directory, whoever is up."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from cube.agent.cluster_view import ahead_of_leader
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster.backups import AHEAD_MS, BackupLoop, failed_backups
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import SavedHeader
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.backups import Backup, Encode
from cube.ports.cluster import MemberStats, MemberView
from cube.ports.log import RaftRole
from tests.fakes.cluster import FakeCluster
from tests.support.builders import START_MS, World, job_spec
from tests.support.virtual_time import VirtualClock, run_virtual

HOUR_S = 3_600


class Shelf:
    """A directory in memory."""

    def __init__(self) -> None:
        self.kept: list[Backup] = []
        self.made = 0
        self.weather = ""
        self.forgets = False  # what is written is not there afterwards

    async def found(self, cluster_id: str) -> list[Backup]:
        if self.weather:
            raise Unavailable(self.weather)
        return [one for one in self.kept if one.header.cluster_id == cluster_id]

    async def save(self, node: str, encode: Encode) -> Backup:
        await asyncio.sleep(1)
        self.made += 1
        made = Backup(f"{self.made}-{node}", encode()[0])
        self.kept += [] if self.forgets else [made]
        return made

    async def remove(self, name: str) -> None:
        self.kept = [one for one in self.kept if one.name != name]


def a_state(*, has_jobs: bool = True) -> ClusterState:
    world = World()
    if has_jobs:
        world.running(job_spec("shop"))
    return world.state


class Node:
    """A loop; `has_quorum` says whether the log takes a barrier."""

    def __init__(self, number: int, shelf: Shelf, state: ClusterState, keep: int = 3) -> None:
        self.has_quorum = True
        self.state = state

        async def barrier(_timeout_ms: int) -> int:
            if not self.has_quorum:
                raise Unavailable("no leader")
            return 1

        def encode(state: ClusterState, now_ms: int) -> tuple[SavedHeader, list[bytes]]:
            return encoded(state, now_ms, "0.1.0", pause=lambda _: None)

        node_id = NodeId(sorted(state.nodes)[number])
        self.loop = BackupLoop(
            node_id,
            shelf,
            HOUR_S * 1_000,
            keep,
            VirtualClock(),
            lambda: self.state,
            barrier,
            encode,
        )

    def start(self) -> asyncio.Task[None]:
        return asyncio.create_task(self.loop.run())


def writers(shelf: Shelf) -> Sequence[str]:
    return [one.name for one in shelf.kept]


def test_nodes_that_share_a_directory_write_one_backup_a_period() -> None:
    async def main() -> None:
        shelf, state = Shelf(), a_state()
        first, second = Node(0, shelf, state), Node(1, shelf, state)
        first_runs, _second_runs = first.start(), second.start()
        await asyncio.sleep(2.5 * HOUR_S)
        assert writers(shelf) == ["1-n1", "2-n1", "3-n1"]
        assert first.loop.saved_at_ms > second.loop.saved_at_ms - HOUR_S * 1_000 > START_MS
        first_runs.cancel()  # the next one that is up goes on, and the oldest make way
        await asyncio.sleep(2 * HOUR_S)
        assert writers(shelf) == ["3-n1", "4-n2", "5-n2"]

    run_virtual(main())


def test_old_backups_stay_where_a_new_one_is_not_found_again() -> None:
    async def main() -> None:
        shelf, state = Shelf(), a_state()
        runs = Node(0, shelf, state, keep=3).start()
        await asyncio.sleep(2.5 * HOUR_S)
        runs.cancel()
        shelf.forgets, before = True, writers(shelf)
        _runs = Node(0, shelf, state, keep=1).start()
        await asyncio.sleep(HOUR_S)
        assert shelf.made > len(before) == 3
        assert writers(shelf) == before

    run_virtual(main())


def test_old_backups_stay_until_there_is_a_new_one() -> None:
    async def main() -> None:
        shelf = Shelf()
        node = Node(0, shelf, a_state(), keep=1)
        _runs = node.start()
        await asyncio.sleep(60)
        shelf.weather = "/b is full; free some space"
        await asyncio.sleep(2 * HOUR_S)
        assert (writers(shelf), node.loop.fault) == (["1-n1"], shelf.weather)
        shelf.weather, node.has_quorum = "", False
        await asyncio.sleep(
            HOUR_S
        )  # what it has may be old: no backup, and no fault of the directory
        assert (writers(shelf), node.loop.fault) == (["1-n1"], "")
        node.has_quorum = True
        await asyncio.sleep(120)
        assert writers(shelf) == ["2-n1"]

    run_virtual(main())


def test_a_backup_from_the_future_delays_none() -> None:
    """It was made while a clock was wrong."""

    async def main() -> None:
        shelf, state = Shelf(), a_state()
        header, _ = encoded(state, START_MS + 10 * AHEAD_MS, "0.1.0", pause=lambda _: None)
        shelf.kept.append(Backup("future", header))
        _runs = Node(0, shelf, state).start()
        await asyncio.sleep(60)
        assert writers(shelf) == ["future", "1-n1"]

    run_virtual(main())


def test_the_first_backup_is_of_the_first_job() -> None:
    async def main() -> None:
        shelf = Shelf()
        node = Node(0, shelf, a_state(has_jobs=False))
        _runs = node.start()
        await asyncio.sleep(HOUR_S)
        assert not shelf.kept
        node.state = a_state()
        await asyncio.sleep(20)
        assert len(shelf.kept) == 1

    run_virtual(main())


def test_nodes_without_new_backups_are_named_by_reason() -> None:
    members = FakeCluster(World()).members()
    ill = [
        msgspec.structs.replace(one, stats=MemberStats(backup_fault="/b is full"))
        for one in members
    ]
    assert failed_backups(members) == []
    assert failed_backups(ill) == ["no new backups from n1, n2: /b is full"]


def test_a_leader_that_has_lost_entries_is_told_who_has_them() -> None:
    """The disk of a lone voter came back as it was some time ago, and a learner had followed it."""
    cluster = FakeCluster(World())
    status, index = cluster.log_status(), cluster.log_status().commit_index
    n2 = next(member for member in cluster.members() if member.name == "n2")

    def at(index: int) -> list[MemberView]:
        stats = MemberStats(applied_index=index)
        return [msgspec.structs.replace(n2, stats=stats, lineage=status.lineage)]

    assert ahead_of_leader(status, at(index)) == []
    (told,) = ahead_of_leader(status, at(index + 1))
    assert told.startswith("n2 has entries of the log that the leader has lost")
    follower = msgspec.structs.replace(status, role=RaftRole.VOTER)  # it may just be behind
    assert ahead_of_leader(follower, at(index + 1)) == []
