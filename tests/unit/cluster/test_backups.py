"""Tests for periodic backups.

Each backup directory gets one backup per period, written by any node that is up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from cube.agent.cluster_view import ahead_of_leader
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster.backups import FUTURE_TOLERANCE_MS, BackupLoop, failed_backups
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


class FakeBackupDirectory:
    """An in-memory backup directory."""

    def __init__(self) -> None:
        self.kept: list[Backup] = []
        self.made = 0
        self.error_message = ""
        self.forgets = False  # if true, saved backups are silently lost

    async def found(self, cluster_id: str) -> list[Backup]:
        if self.error_message:
            raise Unavailable(self.error_message)
        return [one for one in self.kept if one.header.cluster_id == cluster_id]

    async def save(self, node: str, encode: Encode) -> Backup:
        await asyncio.sleep(1)
        self.made += 1
        backup = Backup(f"{self.made}-{node}", encode()[0])
        self.kept += [] if self.forgets else [backup]
        return backup

    async def remove(self, name: str) -> None:
        self.kept = [one for one in self.kept if one.name != name]


def make_state(*, has_jobs: bool = True) -> ClusterState:
    world = World()
    if has_jobs:
        world.running(job_spec("shop"))
    return world.state


class Node:
    """A node's backup loop. Its Raft read barriers succeed only while `has_quorum` is true."""

    def __init__(
        self, number: int, directory: FakeBackupDirectory, state: ClusterState, keep: int = 3
    ) -> None:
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
            node_id=node_id,
            backups=directory,
            every_ms=HOUR_S * 1_000,
            keep=keep,
            clock=VirtualClock(),
            state=lambda: self.state,
            barrier=barrier,
            encode=encode,
        )

    def start(self) -> asyncio.Task[None]:
        return asyncio.create_task(self.loop.run())


def backup_names(directory: FakeBackupDirectory) -> Sequence[str]:
    return [one.name for one in directory.kept]


def test_nodes_sharing_a_directory_write_one_backup_per_period() -> None:
    async def main() -> None:
        directory, state = FakeBackupDirectory(), make_state()
        first, second = Node(0, directory, state), Node(1, directory, state)
        first_runs, _second_runs = first.start(), second.start()
        await asyncio.sleep(2.5 * HOUR_S)
        assert backup_names(directory) == ["1-n1", "2-n1", "3-n1"]
        assert first.loop.saved_at_ms > second.loop.saved_at_ms - HOUR_S * 1_000 > START_MS
        first_runs.cancel()  # the next node takes over, and the oldest backups are pruned
        await asyncio.sleep(2 * HOUR_S)
        assert backup_names(directory) == ["3-n1", "4-n2", "5-n2"]

    run_virtual(main())


def test_old_backups_are_kept_when_the_new_backup_goes_missing() -> None:
    async def main() -> None:
        directory, state = FakeBackupDirectory(), make_state()
        runs = Node(0, directory, state, keep=3).start()
        await asyncio.sleep(2.5 * HOUR_S)
        runs.cancel()
        directory.forgets, before = True, backup_names(directory)
        _runs = Node(0, directory, state, keep=1).start()
        await asyncio.sleep(HOUR_S)
        assert directory.made > len(before) == 3
        assert backup_names(directory) == before

    run_virtual(main())


def test_old_backups_are_kept_until_a_new_backup_succeeds() -> None:
    async def main() -> None:
        directory = FakeBackupDirectory()
        node = Node(0, directory, make_state(), keep=1)
        _runs = node.start()
        await asyncio.sleep(60)
        directory.error_message = "/b is full; free some space"
        await asyncio.sleep(2 * HOUR_S)
        assert (backup_names(directory), node.loop.fault) == (["1-n1"], directory.error_message)
        directory.error_message, node.has_quorum = "", False
        # Without a quorum the state may be stale, so no backup is made. This is not reported as a
        # problem with the directory.
        await asyncio.sleep(HOUR_S)
        assert (backup_names(directory), node.loop.fault) == (["1-n1"], "")
        node.has_quorum = True
        await asyncio.sleep(120)
        assert backup_names(directory) == ["2-n1"]

    run_virtual(main())


def test_backup_with_future_timestamp_does_not_delay_the_next_backup() -> None:
    """A backup gets a future timestamp if it is made while a node's clock is wrong."""

    async def main() -> None:
        directory, state = FakeBackupDirectory(), make_state()
        header, _ = encoded(
            state, START_MS + 10 * FUTURE_TOLERANCE_MS, "0.1.0", pause=lambda _: None
        )
        directory.kept.append(Backup("future", header))
        _runs = Node(0, directory, state).start()
        await asyncio.sleep(60)
        assert backup_names(directory) == ["future", "1-n1"]

    run_virtual(main())


def test_backups_start_only_after_the_first_job_is_submitted() -> None:
    async def main() -> None:
        directory = FakeBackupDirectory()
        node = Node(0, directory, make_state(has_jobs=False))
        _runs = node.start()
        await asyncio.sleep(HOUR_S)
        assert not directory.kept
        node.state = make_state()
        await asyncio.sleep(20)
        assert len(directory.kept) == 1

    run_virtual(main())


def test_backup_warning_groups_failing_nodes_by_reason() -> None:
    members = FakeCluster(World()).members()
    failing = [
        msgspec.structs.replace(one, stats=MemberStats(backup_fault="/b is full"))
        for one in members
    ]
    assert failed_backups(members) == []
    assert failed_backups(failing) == ["no new backups from n1, n2: /b is full"]


def test_warning_names_the_node_that_holds_log_entries_lost_by_the_leader() -> None:
    """The only voter's disk was rolled back after a learner had replicated the newer entries."""
    cluster = FakeCluster(World())
    status, index = cluster.log_status(), cluster.log_status().commit_index
    n2 = next(member for member in cluster.members() if member.name == "n2")

    def at(index: int) -> list[MemberView]:
        stats = MemberStats(applied_index=index)
        return [msgspec.structs.replace(n2, stats=stats, lineage=status.lineage)]

    assert ahead_of_leader(status, at(index)) == []
    (warning,) = ahead_of_leader(status, at(index + 1))
    assert warning.summary.startswith("n2 has log entries that the leader has lost")
    # no warning is given on a follower, because a follower may simply be lagging
    follower = msgspec.structs.replace(status, role=RaftRole.VOTER)
    assert ahead_of_leader(follower, at(index + 1)) == []
