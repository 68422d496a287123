"""Tests that run five real Raft members in virtual time, with fixed seeds or scripted faults."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cube.cluster.core.voter_selection import AddVoter, LeaderView, Member, RemoveVoter, decide
from cube.raft.settings import RaftSettings
from cube.raft.storage import journal
from tests.raft.simulation.cluster import Cluster
from tests.raft.simulation.disk import Inode
from tests.raft.simulation.host import Host
from tests.raft.simulation.planted import PLANTED
from tests.raft.simulation.scenario import RECOVERY_S

SIMULATE = Path(__file__).parents[2] / "scripts" / "campaigns" / "simulate-raft"
PLANTED_SEEDS_MAX = 5_000
GRACE_MS = 10_000


def simulate(*arguments: object, hash_seed: int = 0) -> tuple[dict[str, Any], str]:
    """Run scripts/campaigns/simulate-raft and return its summary and its report of failures."""
    result = subprocess.run(
        [sys.executable, SIMULATE, *map(str, arguments)],
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stdout, result.stderr
    return json.loads(result.stdout), result.stderr


def test_real_raft_is_safe_linearizable_and_converges_for_fixed_seeds() -> None:
    summary, report = simulate("--seeds", 80)
    assert summary["failed_seeds"] == [], report
    assert summary["happened"].keys() >= {
        "write acknowledged",
        "read",
        "power cut",
        "killed",
        "partition",
        "disk full",
        "message lost",
        "message duplicated",
        "message reordered",
        "snapshot written",
        "snapshot received",
        "voter added",
        "voter removed",
        "leadership transferred",
    }


def test_same_seeds_give_the_same_raft_history_in_every_process() -> None:
    first, second, other = (
        simulate("--first", seed, "--seeds", 4, hash_seed=hash_seed)[0]["history"]
        for seed, hash_seed in ((1, 1), (1, 2), (5, 1))
    )
    assert first == second != other


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("name", "rule"),
    [
        ("votes_twice_in_a_term", "one vote"),
        ("vote_is_forgotten_on_restart", "persistent vote"),
        ("duplicate_vote_is_counted", "majority"),
        ("commits_entries_of_earlier_terms", "commit rule"),
    ],
)
def test_raft_simulation_reports_the_rule_that_a_planted_bug_breaks(name: str, rule: str) -> None:
    _, report = simulate("--planted", name, "--seeds", 400)
    assert f": {rule}: " in report


@pytest.mark.campaign
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", PLANTED)
def test_raft_simulation_finds_every_planted_bug(name: str) -> None:
    summary, _ = simulate("--planted", name, "--seeds", PLANTED_SEEDS_MAX)
    assert summary["failed_seeds"]


def elect_among_three(cluster: Cluster) -> tuple[Host, Host, Host]:
    """Wait until three founders have committed a write, and return them with the leader first."""
    assert cluster.accepts_a_write(RECOVERY_S)
    cluster.scheduler.run_for(1.0)
    leader, second, third = sorted(cluster.hosts[:3], key=lambda host: not host.is_leader)
    assert leader.is_leader
    return leader, second, third


def replace_dead_voter(cluster: Cluster, leader: Host, dead: Host) -> None:
    """Keep making the changes that the voter loop would, while it believes all others are alive."""
    if leader.node is None or not leader.is_leader:
        return
    cluster.scheduler.after(0.002, replace_dead_voter, cluster, leader, dead)
    if leader.node.membership.is_changing:
        return
    hosts = {host.address: host for host in cluster.hosts[:4]}
    members = {
        address: Member(address=address, lag=0, silent_ms=GRACE_MS if host is dead else 0)
        for address, host in hosts.items()
    }
    voters = leader.node.member.configuration.current
    view = LeaderView(
        leader=leader.address, voters=voters, members=members, dead_voter_grace_ms=GRACE_MS
    )
    step = decide(view).step
    if isinstance(step, AddVoter | RemoveVoter):
        cluster.change_voter(leader, hosts[step.address], is_addition=isinstance(step, AddVoter))


@pytest.mark.parametrize("is_leader_lost", [False, True], ids=["follower", "leader"])
def test_cluster_recovers_when_replaced_voter_returns_after_a_second_voter_is_lost(
    is_leader_lost: bool,
) -> None:
    """Lose the second voter at every stage of the replacement."""
    for lost_after_ms in range(0, 80, 4):
        cluster = Cluster(seed=1, voters=3)
        with cluster.running():
            leader, follower, replaced = elect_among_three(cluster)
            replaced.crash(is_power_cut=True)
            replace_dead_voter(cluster, leader, replaced)
            cluster.scheduler.run_for(lost_after_ms / 1000)
            (leader if is_leader_lost else follower).crash(is_power_cut=True)
            cluster.scheduler.run_for(2.0)
            replaced.start()
            assert cluster.accepts_a_write(RECOVERY_S), (lost_after_ms, cluster.describe())


def test_new_voter_with_the_longest_log_is_elected_before_its_addition_is_committed() -> None:
    cluster = Cluster(seed=1, voters=3)
    with cluster.running():
        leader, follower, absent = elect_among_three(cluster)
        absent.crash(is_power_cut=False)
        # The follower stores the addition, but its acknowledgement does not reach the leader.
        cluster.network.blocked.add((follower.address, leader.address))
        cluster.change_voter(leader, cluster.hosts[3], is_addition=True)
        cluster.scheduler.run_for(0.3)
        # Only the new voter gets the next entry, so it refuses to vote for anyone else.
        cluster.network.blocked.add((leader.address, follower.address))
        cluster.write(leader)
        cluster.scheduler.run_for(0.1)
        leader.crash(is_power_cut=True)
        absent.start()
        assert cluster.accepts_a_write(RECOVERY_S), cluster.describe()


def test_follower_with_a_conflicting_entry_catches_up_when_the_backlog_needs_several_messages() -> (
    None
):
    cluster = Cluster(seed=1, voters=3, settings=RaftSettings())
    with cluster.running(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(journal, "BATCH_ENTRIES_MAX", 2)
        old_leader, *others = elect_among_three(cluster)
        cluster.network.blocked.update((old_leader.address, host.address) for host in others)
        cluster.write(old_leader)
        cluster.scheduler.run_for(0.1)
        old_leader.crash(is_power_cut=True)
        cluster.network.blocked.clear()
        for _ in range(6):
            assert cluster.accepts_a_write(RECOVERY_S)
        # After another election, the leader starts probing from the end of its log.
        leader = cluster.leader()
        assert leader is not None
        cluster.transfer(leader, next(host for host in others if host is not leader))
        cluster.scheduler.run_for(1.0)
        old_leader.start()
        assert cluster.scheduler.run_until(cluster.has_converged, RECOVERY_S), cluster.describe()


def test_journal_opens_after_a_power_cut_during_the_first_write_after_an_idle_period() -> None:
    """An idle journal writes an empty batch, which must reach the disk before the next batch."""
    for seed in range(60):
        cluster = Cluster(seed, voters=1)
        host = cluster.hosts[0]
        del cluster.hosts[2:]
        with cluster.running():
            assert cluster.accepts_a_write(RECOVERY_S)
            cluster.scheduler.run_for(3.0)
            host.disk.sync_s = 1000.0
            cluster.write(host)
            cluster.scheduler.run_for(0.01)
            host.crash(is_power_cut=True)
            host.disk.sync_s = 0.001
            host.start()
            assert cluster.accepts_a_write(RECOVERY_S)


@pytest.mark.parametrize("suffix", [".log", "/snapshot"])
def test_file_renamed_just_before_a_kill_survives_a_later_power_cut(suffix: str) -> None:
    """The restarted member relies on the file, so it must sync the directory first."""
    settings = RaftSettings(snapshot_every=4, snapshot_tail=1, segment_bytes=300)
    for seed in range(20):
        cluster = Cluster(seed, voters=1, settings=settings)
        del cluster.hosts[2:]
        with cluster.running():
            host = cluster.hosts[0]
            assert cluster.accepts_a_write(RECOVERY_S)
            write_until_renamed(cluster, host, suffix)
            kill_and_restart(cluster, host)
            before = files_of(host, suffix)
            host.crash(is_power_cut=True)
            assert before <= files_of(host, suffix), seed


def test_member_file_renamed_just_before_a_kill_survives_a_later_power_cut() -> None:
    for seed in range(20):
        cluster = Cluster(seed, voters=1)
        del cluster.hosts[2:]
        host = cluster.hosts[0]
        host.disk.sync_s = 0.05
        with cluster.running():
            while not files_of(host, "/member"):
                cluster.scheduler.run_for(0.0001)
            kill_and_restart(cluster, host)
            host.crash(is_power_cut=True)
            assert files_of(host, "/member"), seed


def kill_and_restart(cluster: Cluster, host: Host) -> None:
    host.crash(is_power_cut=False)
    host.start()
    while host.node is None:
        cluster.scheduler.run_for(0.0001)


def files_of(host: Host, suffix: str) -> set[Inode]:
    return {inode for path, inode in host.disk.files.items() if path.endswith(suffix)}


def write_until_renamed(cluster: Cluster, host: Host, suffix: str) -> None:
    """Write entries until a new file has got its final name, and stop before the next sync ends."""
    before = files_of(host, suffix)
    host.disk.sync_s = 0.05
    for step in range(100_000):
        if step % 1_000 == 0:
            cluster.write(host)
        cluster.scheduler.run_for(0.0001)
        if files_of(host, suffix) - before:
            return
    raise AssertionError(f"no new {suffix} file")
