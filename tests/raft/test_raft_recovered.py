"""A member that was recovered, beside those that were left behind."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from cube.ports.log import RaftRole
from cube.raft import election
from cube.raft.offline import Order, give_order, read_contents
from cube.raft.replication import EntriesLost
from tests.support.raft_support import PROPOSE_MS, RealCluster, propose_surely
from tests.support.waiting import until


async def found_and_recover(cluster: RealCluster) -> None:
    """Three members, ended; the first is to be the only voter of what goes on."""
    await cluster.found(3)
    for data in (b"a", b"b"):
        await cluster.logs[0].propose(data, PROPOSE_MS)
    for number in range(3):
        await cluster.stop(number)
    directory = cluster.directory / "0"
    term = read_contents(directory).term + 1_000
    order = Order(term=term, lineage="second", at_ms=9_000, commands=(b"c",))
    give_order(directory, order, cluster.directory / "copy")


async def test_it_leads_alone_with_all_that_its_log_held(tmp_path: Path) -> None:
    cluster = RealCluster(tmp_path)
    await found_and_recover(cluster)
    log = await cluster.start(0)
    await until(lambda: log.status().ready and log.status().role is RaftRole.LEADER)
    assert cluster.replicas[0].payloads == [b"a", b"b", b"c"]
    status = log.status()
    assert [voter.address for voter in status.voters] == [cluster.addresses[0]]
    assert (status.lineage, status.term > 1_000) == ("second", True)
    await log.propose(b"d", PROPOSE_MS)
    # Members of its own lineage join and vote; it is told to them with the grant.
    for number in (3, 4):
        cluster.lineages[number] = "second"
        joined = await cluster.start(number, (cluster.addresses[0],), joining=True)
        await log.add_voter(cluster.addresses[number], PROPOSE_MS)
        await until(lambda joined=joined: joined.status().role is RaftRole.VOTER)  # type: ignore[misc]
    assert await cluster.agree() == [b"a", b"b", b"c", b"d"]
    # A restart forgets nothing of it.
    await cluster.stop(3)
    cluster.lineages.clear()
    again = await cluster.start(3)
    await until(lambda: again.status().leader is not None)
    assert again.status().lineage == "second"
    await cluster.close()


async def test_the_old_majority_is_a_stranger_to_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They can lead a second cluster (nobody can keep them from it), but neither side is moved by
    the other: no vote, no term, no entry, though each dials the other all the while."""
    monkeypatch.setattr(election, "wall_s", lambda: 0)  # or all would be of the same term
    cluster = RealCluster(tmp_path)
    await found_and_recover(cluster)
    new = await cluster.start(0)
    await until(lambda: new.status().ready and new.status().role is RaftRole.LEADER)
    term = new.status().term
    olds = [await cluster.start(number) for number in (1, 2)]
    await until(lambda: any(log.status().role is RaftRole.LEADER for log in olds))
    for number in range(20):
        await propose_surely(olds[0], b"old %d" % number)
        await propose_surely(new, b"new %d" % number)
    assert (new.status().term, new.status().role) == (term, RaftRole.LEADER)
    assert all(log.status().term < 1_000 for log in olds)
    assert not any(data.startswith(b"old") for data in cluster.replicas[0].payloads)
    assert not any(data.startswith(b"new") for data in cluster.replicas[1].payloads)
    await cluster.close()


async def test_a_majority_whose_disks_went_back_in_time_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It agrees on other entries at the same places. Whoever still has the first ones ends, and changes
    nothing; the others go on, whatever terms there were before."""
    now_s = 1_000
    monkeypatch.setattr(election, "wall_s", lambda: now_s)
    cluster = RealCluster(tmp_path)
    await cluster.found(3)
    await propose_surely(cluster.logs[0], b"early")
    for number in range(3):
        await cluster.stop(number)
    for number in (1, 2):
        shutil.copytree(tmp_path / str(number), tmp_path / f"{number}.old")
    for number in range(3):
        await cluster.start(number)
    for _ in range(5):
        await propose_surely(cluster.logs[0], b"lost")
    for number in range(3):
        await cluster.stop(number)
    now_s += 60
    for number in (1, 2):
        shutil.rmtree(tmp_path / str(number))
        shutil.move(tmp_path / f"{number}.old", tmp_path / str(number))
        await cluster.start(number)
    for _ in range(9):
        await propose_surely(cluster.logs[1], b"other")
    await cluster.start(0)
    await until(lambda: bool(cluster.fatal))
    assert isinstance(cluster.fatal.pop(), EntriesLost)
    assert b"other" not in cluster.replicas[0].payloads
    await cluster.close()
