"""Tests for the warnings about failed backups and lost log entries."""

import msgspec

from cube.agent.cluster_view import ahead_of_leader, failed_backups
from cube.ports.cluster import MemberStats, MemberView
from cube.ports.log import RaftRole
from tests.fakes.cluster import FakeCluster
from tests.support.builders import World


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
