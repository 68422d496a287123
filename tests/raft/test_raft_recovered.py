"""Tests that a Raft member works after disaster recovery and is isolated from the old members."""

import shutil
from pathlib import Path

import pytest

from cube.ports.log import RaftRole
from cube.raft import election
from cube.raft.offline import Order, read_contents, start_recovery
from cube.raft.replication import EntriesLost
from tests.support.raft_support import PROPOSE_MS, RealCluster, propose_until_committed
from tests.support.waiting import until


async def found_and_recover(cluster: RealCluster) -> None:
    """Create and stop three members, then prepare the first one to recover as the only voter."""
    await cluster.found(3)
    for data in (b"a", b"b"):
        await cluster.logs[0].propose(data, PROPOSE_MS)
    for number in range(3):
        await cluster.stop(number)
    directory = cluster.directory / "0"
    term = read_contents(directory).term + 1_000
    order = Order(term=term, lineage="second", at_ms=9_000, commands=(b"c",))
    start_recovery(directory, order, cluster.directory / "copy")


async def test_member_recovered_after_quorum_loss_becomes_the_sole_voter_and_leader_and_keeps_its_log(
    tmp_path: Path,
) -> None:
    cluster = RealCluster(tmp_path)
    await found_and_recover(cluster)
    log = await cluster.start(0)
    await until(lambda: log.status().ready and log.status().role is RaftRole.LEADER)
    assert cluster.replicas[0].payloads == [b"a", b"b", b"c"]
    status = log.status()
    assert [voter.address for voter in status.voters] == [cluster.addresses[0]]
    assert (status.lineage, status.term > 1_000) == ("second", True)
    await log.propose(b"d", PROPOSE_MS)
    # Recovery gives the cluster a new lineage id, which distinguishes the recovered cluster from
    # the old one. New members receive that id when they join, and can then become voters.
    for number in (3, 4):
        cluster.lineages[number] = "second"
        joined = await cluster.start(number, (cluster.addresses[0],), joining=True)
        await log.add_voter(cluster.addresses[number], PROPOSE_MS)
        await until(lambda joined=joined: joined.status().role is RaftRole.VOTER)  # type: ignore[misc]
    assert await cluster.agree() == [b"a", b"b", b"c", b"d"]
    # The lineage id survives a restart.
    await cluster.stop(3)
    cluster.lineages.clear()
    again = await cluster.start(3)
    await until(lambda: again.status().leader is not None)
    assert again.status().lineage == "second"
    await cluster.close()


async def test_forcibly_recovered_cluster_and_original_cluster_ignore_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing can prevent the old members from forming a second cluster.

    The two clusters keep connecting to each other, but must never exchange a vote, term or entry.
    """
    # without this patch, the old and the recovered cluster would have the same term
    monkeypatch.setattr(election, "wall_s", lambda: 0)
    cluster = RealCluster(tmp_path)
    await found_and_recover(cluster)
    new = await cluster.start(0)
    await until(lambda: new.status().ready and new.status().role is RaftRole.LEADER)
    term = new.status().term
    olds = [await cluster.start(number) for number in (1, 2)]
    await until(lambda: any(log.status().role is RaftRole.LEADER for log in olds))
    for number in range(20):
        await propose_until_committed(olds[0], b"old %d" % number)
        await propose_until_committed(new, b"new %d" % number)
    assert (new.status().term, new.status().role) == (term, RaftRole.LEADER)
    assert all(log.status().term < 1_000 for log in olds)
    assert not any(data.startswith(b"old") for data in cluster.replicas[0].payloads)
    assert not any(data.startswith(b"new") for data in cluster.replicas[1].payloads)
    await cluster.close()


async def test_member_does_not_follow_a_majority_that_was_restored_from_old_disk_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The restored majority commits different entries at the same indexes.

    The member that still has the original entries must exit without changing them. The majority
    keeps running, no matter which terms were used before the restore.
    """
    now_s = 1_000
    monkeypatch.setattr(election, "wall_s", lambda: now_s)
    cluster = RealCluster(tmp_path)
    await cluster.found(3)
    await propose_until_committed(cluster.logs[0], b"early")
    for number in range(3):
        await cluster.stop(number)
    for number in (1, 2):
        shutil.copytree(tmp_path / str(number), tmp_path / f"{number}.old")
    for number in range(3):
        await cluster.start(number)
    for _ in range(5):
        await propose_until_committed(cluster.logs[0], b"lost")
    for number in range(3):
        await cluster.stop(number)
    now_s += 60
    for number in (1, 2):
        shutil.rmtree(tmp_path / str(number))
        shutil.move(tmp_path / f"{number}.old", tmp_path / str(number))
        await cluster.start(number)
    for _ in range(9):
        await propose_until_committed(cluster.logs[1], b"other")
    await cluster.start(0)
    await until(lambda: bool(cluster.fatal))
    assert isinstance(cluster.fatal.pop(), EntriesLost)
    assert b"other" not in cluster.replicas[0].payloads
    await cluster.close()
