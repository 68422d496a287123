"""Tests that acknowledged entries survive `kill -9` of Raft member processes."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.upgrades import released
from tests.raft.members import Processes
from tests.releases.supported import RELEASES, Release, name_of
from tests.support.waiting import until


@pytest.fixture
async def processes(tmp_path: Path) -> AsyncIterator[Any]:
    instance = Processes(tmp_path, has_tls=True, snapshot_every=40, snapshot_tail=3)
    yield instance
    await instance.close()


async def acknowledge(processes: Any, prefix: str, count_min: int) -> list[asyncio.Future[Any]]:
    """Start proposing on every member and wait for `count_min` new acknowledgements from each."""
    before = {process: len(process.acknowledged) for process in processes.running()}
    work = [
        asyncio.ensure_future(
            process.request("propose_each", prefix=f"{prefix}-{process.number}", count=100_000)
        )
        for process in processes.running()
    ]
    await until(lambda: all(len(p.acknowledged) >= n + count_min for p, n in before.items()), 30)
    return work


async def assert_no_entries_lost(processes: Any) -> None:
    acknowledged = {data for process in processes.all for data in process.acknowledged}
    await processes.leader()
    for process in processes.running():
        await process.request("barrier", timeout_ms=15_000)
    logs = [await process.request("payloads") for process in processes.running()]
    for log in logs:
        missing = acknowledged - set(log)
        assert not missing, f"{len(missing)} of {len(acknowledged)} acknowledged entries are gone"
        assert len(set(log)) == len(log), "an entry was applied twice"
        assert log == logs[0]


async def test_acknowledged_entries_survive_killing_all_members_at_once(processes: Any) -> None:
    await processes.found(3)
    for round_number in range(3):
        work = await acknowledge(processes, f"round{round_number}", 60)
        await asyncio.gather(*(process.kill() for process in processes.running()))
        await asyncio.gather(*work, return_exceptions=True)
        for process in processes.all:
            await process.start()
        await assert_no_entries_lost(processes)
        statuses = [await process.request("status") for process in processes.all]
        assert {len(status["voters"]) for status in statuses} == {3}


async def test_logs_do_not_diverge_when_members_are_killed_in_turn(processes: Any) -> None:
    await processes.found(3)
    work = await acknowledge(processes, "start", 10)
    for round_number in range(4):
        victim = processes.all[round_number % 3]
        await victim.kill()
        work += await acknowledge(processes, f"without-{round_number}", 30)
        await victim.start()
    await asyncio.gather(*(process.kill() for process in processes.running()))
    await asyncio.gather(*work, return_exceptions=True)
    for process in processes.all:
        await process.start()
    await assert_no_entries_lost(processes)


async def test_removed_member_does_not_disrupt_the_leader_when_restarted(processes: Any) -> None:
    await processes.found(3)
    leader = await processes.leader()
    removed = next(process for process in processes.all if process is not leader)
    await removed.kill()
    await leader.request("remove_voter", address=removed.options["address"])
    before = await leader.request("status")
    await removed.start()
    for number in range(20):
        await leader.request("propose", data=f"{number}".encode().hex(), timeout_ms=5_000)
        # In total, these sleeps last longer than the removed member's election timeout.
        await asyncio.sleep(0.1)
    after = await leader.request("status")
    assert (after["role"], after["term"]) == ("leader", before["term"])
    assert (await removed.request("status"))["role"] != "leader"
    assert len(after["voters"]) == 2


async def test_new_member_killed_before_becoming_voter_can_still_join(processes: Any) -> None:
    await processes.found(1)
    leader = await processes.leader()
    await leader.request("propose", data="00", timeout_ms=5_000)
    joiner = processes.make((leader.options["address"],), joining=True)
    await joiner.start()
    await joiner.kill()
    # The member still uses the `joining` value from its first start.
    joiner.options["joining"] = False
    await joiner.start()
    await leader.kill()
    await asyncio.sleep(1.5)  # Wait longer than the election timeout.
    assert (await joiner.request("status"))["role"] == "learner"
    await leader.start()
    await processes.leader()
    await leader.request("add_voter", address=joiner.options["address"])
    await assert_no_entries_lost(processes)


@pytest.mark.parametrize("release", RELEASES, ids=name_of)
@pytest.mark.parametrize("is_leader_old", [True, False], ids=["old_leader", "new_leader"])
async def test_voters_of_a_release_and_of_this_code_replicate_to_each_other(
    processes: Any, tmp_path: Path, release: Release, is_leader_old: bool
) -> None:
    """Each follower needs a snapshot, and all finally open their directory with the other code."""
    old = released(release, tmp_path / "release")
    leading, following = (old, None) if is_leader_old else (None, old)
    processes.source = leading
    await processes.found(1)
    processes.source = following
    followers = [await processes.join(), await processes.join()]
    leader = await processes.leader()
    assert (str(old) in await leader.request("source")) is is_leader_old
    assert (str(old) in await followers[0].request("source")) is not is_leader_old
    for follower, other in (followers, reversed(followers)):
        await follower.kill()
        await other.request("propose_each", prefix=f"without-{follower.number}", count=200)
        await follower.start()
        await assert_no_entries_lost(processes)
    work = await acknowledge(processes, "last", 60)
    await asyncio.gather(*(process.kill() for process in processes.all))
    await asyncio.gather(*work, return_exceptions=True)
    for process in processes.all:
        process.source = None if process.source else old
        await process.start()
    await assert_no_entries_lost(processes)
