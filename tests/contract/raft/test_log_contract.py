"""Contract tests for cube.ports.log.Log, run against both the fakes and real Raft."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.model.errors import OutcomeUnknown, Unavailable
from cube.ports.log import ENTRY_BYTES_MAX, Committed, LogStatus, LogStopped, RaftRole
from cube.raft import RaftSettings
from tests.support.raft_support import (
    PROPOSE_MS,
    Cluster,
    FakeCluster,
    RealCluster,
    SimulatedCluster,
    propose_until_committed,
)
from tests.support.waiting import until


@pytest.fixture(params=["fake", "simulated", "raft", "raft-tls"])
async def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Cluster]:
    instance: Cluster
    if request.param == "fake":
        instance = FakeCluster()
    elif request.param == "simulated":
        instance = SimulatedCluster()
    else:
        has_tls = request.param == "raft-tls"
        instance = RealCluster(tmp_path, RaftSettings(snapshot_tail=5), has_tls=has_tls)
    yield instance
    await instance.close()


def avoid_elections(cluster: Cluster) -> None:
    """Use the longest timeouts, so that a busy disk does not cost the leader its term."""
    if isinstance(cluster, RealCluster):
        cluster.settings = replace(cluster.settings, election_min_ms=2_800, election_max_ms=3_000)


async def test_single_member_becomes_leader_and_commits_immediately(cluster: Cluster) -> None:
    log = await cluster.found(1)
    committed = await log.propose(b"a", PROPOSE_MS)
    assert committed.result == ("replica-0", committed.index)
    assert cluster.replicas[0].entries == [(committed.index, committed.term, 1_000, b"a")]
    assert log.status().applied_index >= committed.index
    assert log.status().quorum


async def test_concurrent_proposals_commit_in_same_order_on_all_members(cluster: Cluster) -> None:
    avoid_elections(cluster)
    await cluster.found(3)

    async def propose_many(number: int) -> list[Committed]:
        log = cluster.logs[number]
        return [await log.propose(f"{number}-{i}".encode(), PROPOSE_MS) for i in range(40)]

    results = await asyncio.gather(*(propose_many(number) for number in range(3)))
    payloads = await cluster.agree()
    assert sorted(payloads) == sorted(f"{n}-{i}".encode() for n in range(3) for i in range(40))
    for number, committed in enumerate(results):
        # Each proposer's entries stay in order, and each proposer gets results from its own
        # replica.
        own_payloads = [p for p in payloads if p.startswith(f"{number}-".encode())]
        assert own_payloads == [f"{number}-{i}".encode() for i in range(40)]
        assert [c.result for c in committed] == [(f"replica-{number}", c.index) for c in committed]


async def test_every_proposal_in_a_burst_is_committed(cluster: Cluster) -> None:
    avoid_elections(cluster)
    await cluster.found(3)
    log = cluster.logs[1]
    wanted = [b"%d" % i for i in range(500)]
    await asyncio.gather(*(log.propose(data, PROPOSE_MS) for data in wanted))
    assert sorted(await cluster.agree()) == sorted(wanted)


async def test_entries_carry_timestamp_of_leader_that_appended_them(cluster: Cluster) -> None:
    await cluster.found(3)
    await cluster.logs[2].propose(b"forwarded", PROPOSE_MS)
    await cluster.leader().transfer_leadership(PROPOSE_MS)
    await until(lambda: bool(cluster.leaders()))
    new_leader = cluster.leader_number()
    assert new_leader != 0
    await propose_until_committed(cluster.logs[0], b"later")
    await cluster.agree()
    stamps = {data: at_ms for _, _, at_ms, data in cluster.replicas[1].entries}
    assert stamps == {b"forwarded": 1_000, b"later": 1_000 * (new_leader + 1)}


async def test_entry_at_size_limit_commits_and_larger_entry_is_rejected(cluster: Cluster) -> None:
    await cluster.found(2)
    largest = bytes(ENTRY_BYTES_MAX)
    await cluster.logs[1].propose(largest, PROPOSE_MS)
    await cluster.logs[0].propose(largest, PROPOSE_MS)
    with pytest.raises(Unavailable):
        await cluster.logs[0].propose(bytes(ENTRY_BYTES_MAX + 1), PROPOSE_MS)
    assert await cluster.agree() == [largest, largest]


async def test_remaining_members_keep_committing_when_leader_stops(cluster: Cluster) -> None:
    leader = await cluster.found(3)
    await leader.propose(b"before", PROPOSE_MS)
    await cluster.stop(0)
    with pytest.raises(LogStopped):
        await leader.propose(b"too late", PROPOSE_MS)
    await until(lambda: bool(cluster.leaders()))
    for number in (1, 2):
        await propose_until_committed(cluster.logs[number], b"after-%d" % number)
    returned = await cluster.start(0)
    await propose_until_committed(returned, b"back")
    assert set(await cluster.agree()) == {b"before", b"after-1", b"after-2", b"back"}


async def test_log_survives_restart_of_all_members(cluster: Cluster) -> None:
    await cluster.found(3)
    wanted = [b"%d" % i for i in range(30)]
    for data in wanted:
        await cluster.logs[1].propose(data, PROPOSE_MS)
    voters = cluster.logs[0].status().voters
    for number in range(3):
        await cluster.stop(number)
    for number in range(3):
        await cluster.start(number)
    assert await cluster.agree() == wanted
    assert cluster.logs[2].status().voters == voters


async def test_voters_can_be_added_and_removed(cluster: Cluster) -> None:
    leader = await cluster.found(1)
    await leader.propose(b"1", PROPOSE_MS)
    await cluster.join(1)
    await cluster.join(2)
    await cluster.logs[2].propose(b"2", PROPOSE_MS)
    await leader.add_voter(cluster.addresses[2], PROPOSE_MS)  # Adding an existing voter succeeds.
    assert {v.address for v in leader.status().voters} == set(cluster.addresses.values())
    await leader.remove_voter(cluster.addresses[1], PROPOSE_MS)
    await cluster.stop(1)
    remaining = {cluster.addresses[0], cluster.addresses[2]}
    await until(
        lambda: {v.address for v in cluster.logs[2].status().voters} == remaining,
    )
    await cluster.logs[2].propose(b"3", PROPOSE_MS)
    assert await cluster.agree() == [b"1", b"2", b"3"]


async def test_concurrent_voter_changes_are_applied_sequentially(cluster: Cluster) -> None:
    leader = await cluster.found(1)
    for number in (1, 2, 3):
        await cluster.start(number, (cluster.addresses[0],), joining=True)
    await asyncio.gather(*(leader.add_voter(cluster.addresses[n], PROPOSE_MS) for n in (1, 2, 3)))
    assert {v.address for v in leader.status().voters} == set(cluster.addresses.values())
    await cluster.logs[3].propose(b"x", PROPOSE_MS)
    await asyncio.gather(*(leader.remove_voter(cluster.addresses[n], PROPOSE_MS) for n in (1, 3)))
    assert {v.address for v in leader.status().voters} == {
        cluster.addresses[0],
        cluster.addresses[2],
    }
    await leader.propose(b"y", PROPOSE_MS)


async def test_only_leader_can_change_voters_and_leader_cannot_remove_itself(
    cluster: Cluster,
) -> None:
    leader = await cluster.found(2)
    with pytest.raises(Unavailable):
        await cluster.logs[1].add_voter("127.0.0.1:9", 300)
    with pytest.raises(Unavailable):
        await cluster.logs[1].remove_voter(cluster.addresses[0], 300)
    with pytest.raises(Unavailable):
        await leader.remove_voter(cluster.addresses[0], 300)
    assert len(leader.status().voters) == 2


async def test_unreachable_member_is_not_added_as_voter(cluster: Cluster) -> None:
    leader = await cluster.found(1)
    with pytest.raises(Unavailable):
        await leader.add_voter("127.0.0.1:9", 300)
    await leader.propose(b"still a quorum of one", PROPOSE_MS)
    assert len(leader.status().voters) == 1


async def test_proposals_and_barriers_fail_without_quorum(cluster: Cluster) -> None:
    await cluster.found(3)
    # Stop the followers rather than the leader. Stopping the leader would start an election, which
    # the last member might still win.
    await cluster.agree()
    [leader] = cluster.leaders()
    followers = [number for number in cluster.logs if number != leader]
    for number in followers:
        await cluster.stop(number)
    log = cluster.logs[leader]
    await until(lambda: log.status().leader is None)
    assert not log.status().quorum
    with pytest.raises(Unavailable):
        await log.propose(b"x", 300)
    with pytest.raises(Unavailable):
        await log.barrier(300)
    await cluster.start(followers[0])
    await propose_until_committed(log, b"again")
    assert b"x" not in await cluster.agree()


async def test_every_pending_proposal_resolves_when_log_stops(cluster: Cluster) -> None:
    await cluster.found(3)
    log = cluster.logs[1]
    tasks = [asyncio.create_task(log.propose(b"%d" % i, PROPOSE_MS)) for i in range(200)]
    await asyncio.sleep(0)
    await cluster.stop(1)
    results = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 5)
    assert all(isinstance(r, Committed | Unavailable | OutcomeUnknown) for r in results)
    with pytest.raises(Unavailable):
        await log.propose(b"late", PROPOSE_MS)
    payloads = await cluster.agree()
    for number, result in enumerate(results):
        times = payloads.count(b"%d" % number)
        assert times <= 1
        if isinstance(result, Committed):
            assert times == 1
        if isinstance(result, Unavailable):
            assert times == 0


async def test_read_barrier_waits_until_follower_has_applied_all_committed_entries(
    cluster: Cluster,
) -> None:
    await cluster.found(3)
    for i in range(20):
        committed = await cluster.logs[0].propose(b"%d" % i, PROPOSE_MS)
        indexes = await asyncio.gather(*(cluster.logs[2].barrier(PROPOSE_MS) for _ in range(3)))
        assert min(indexes) >= committed.index
        assert cluster.replicas[2].payloads[-1] == b"%d" % i


async def test_leadership_is_handed_over_on_request(cluster: Cluster) -> None:
    leader = await cluster.found(3)
    await leader.transfer_leadership(PROPOSE_MS)
    await until(lambda: bool(cluster.leaders()))
    assert cluster.leader_number() != 0
    with pytest.raises(Unavailable):
        await leader.transfer_leadership(300)
    await propose_until_committed(leader, b"x")
    assert await cluster.agree() == [b"x"]


async def test_leadership_is_transferred_to_named_voter(cluster: Cluster) -> None:
    await cluster.found(3)
    addresses = cluster.addresses
    for number in (2, 1, 0, 2):
        # A transfer is refused until the new leader has connected to the voter.
        await cluster.leader().propose(b"x", PROPOSE_MS)
        await cluster.agree()
        await cluster.leader().transfer_leadership(PROPOSE_MS, addresses[number])
        await until(lambda: bool(cluster.leaders()))
        assert cluster.leader_number() == number
    # Transferring leadership to the current leader has no effect.
    await cluster.leader().transfer_leadership(PROPOSE_MS, addresses[2])
    assert cluster.leader_number() == 2
    with pytest.raises(Unavailable):
        await cluster.leader().transfer_leadership(300, "127.0.0.1:9")
    await cluster.stop(1)
    with pytest.raises(Unavailable):
        await cluster.leader().transfer_leadership(300, addresses[1])
    assert cluster.leader_number() == 2


async def test_leadership_transfer_fails_in_single_member_cluster(cluster: Cluster) -> None:
    leader = await cluster.found(1)
    with pytest.raises(Unavailable):
        await leader.transfer_leadership(300)
    await leader.propose(b"x", PROPOSE_MS)


async def test_status_watchers_are_notified_on_their_own_event_loop(cluster: Cluster) -> None:
    leader = await cluster.found(2)
    loop = asyncio.get_running_loop()
    statuses: list[LogStatus] = []

    def watcher(status: LogStatus) -> None:
        assert asyncio.get_running_loop() is loop
        statuses.append(status)

    cluster.logs[1].watch(watcher)
    await leader.transfer_leadership(PROPOSE_MS)
    await until(lambda: any(status.role is RaftRole.LEADER for status in statuses))
    before = len(statuses)
    await propose_until_committed(leader, b"no news")
    assert {status.term for status in statuses[before:]} <= {cluster.leader().status().term}


async def test_joining_member_is_learner_until_added_as_voter(cluster: Cluster) -> None:
    leader = await cluster.found(1)
    await leader.propose(b"x", PROPOSE_MS)
    joiner = await cluster.start(1, (cluster.addresses[0],), joining=True)
    assert joiner.status().role is RaftRole.LEARNER
    await cluster.stop(1)
    # The member stays a learner even when restarted without `joining`.
    joiner = await cluster.start(1)
    assert joiner.status().role is RaftRole.LEARNER
    await leader.add_voter(cluster.addresses[1], PROPOSE_MS)
    await until(lambda: joiner.status().role is RaftRole.VOTER)
    assert await cluster.agree() == [b"x"]


async def wait_for_leader(cluster: Cluster, *numbers: int) -> None:
    """Wait until the given members know who the leader is."""
    await until(lambda: all(cluster.logs[n].status().leader is not None for n in numbers))


async def test_learner_applies_entries_and_forwards_proposals_without_voting(
    cluster: Cluster,
) -> None:
    leader = await cluster.found(1)
    await leader.propose(b"before", PROPOSE_MS)
    learner = await cluster.start(1, (cluster.addresses[0],), joining=True)
    await wait_for_leader(cluster, 1)
    await learner.barrier(PROPOSE_MS)  # This call waits until the learner is connected.
    committed = await learner.propose(b"through it", PROPOSE_MS)
    assert committed.result == ("replica-1", committed.index)
    assert await learner.barrier(PROPOSE_MS) >= committed.index
    status = learner.status()
    assert (status.role, status.quorum) == (RaftRole.LEARNER, True)
    assert [v.address for v in status.voters] == [cluster.addresses[0]]
    # The learner is not part of the quorum, so the leader commits without it.
    await cluster.stop(1)
    await leader.propose(b"alone", PROPOSE_MS)
    await cluster.start(1)
    await wait_for_leader(cluster, 1)
    assert await cluster.agree() == [b"before", b"through it", b"alone"]


async def test_learner_keeps_working_after_leader_change(cluster: Cluster) -> None:
    await cluster.found(3)
    learner = await cluster.start(3, tuple(cluster.addresses.values()), joining=True)
    await wait_for_leader(cluster, 3)
    await propose_until_committed(learner, b"first")
    await cluster.stop(cluster.leader_number())
    await propose_until_committed(learner, b"second")
    await until(lambda: bool(cluster.leaders()))
    await cluster.leader().transfer_leadership(PROPOSE_MS)
    await propose_until_committed(learner, b"third")
    assert learner.status().role is RaftRole.LEARNER
    assert set(await cluster.agree()) == {b"first", b"second", b"third"}


async def test_learner_and_voter_swap_roles_without_restart(cluster: Cluster) -> None:
    leader = await cluster.found(3)
    learner = await cluster.start(3, tuple(cluster.addresses.values()), joining=True)
    await wait_for_leader(cluster, 3)
    await propose_until_committed(learner, b"1")
    await leader.remove_voter(cluster.addresses[2], PROPOSE_MS)
    await leader.add_voter(cluster.addresses[3], PROPOSE_MS)
    await wait_for_leader(cluster, 2)
    await until(lambda: learner.status().role is RaftRole.VOTER)
    await until(lambda: cluster.logs[2].status().role is RaftRole.LEARNER)
    await propose_until_committed(cluster.logs[2], b"2")
    await cluster.stop(1)  # The new voter now counts towards the quorum.
    await propose_until_committed(cluster.logs[2], b"3")
    assert await cluster.agree() == [b"1", b"2", b"3"]


async def test_leader_reports_the_replication_progress_of_the_other_voters(
    cluster: Cluster,
) -> None:
    leader = await cluster.found(3)
    committed = await leader.propose(b"x", PROPOSE_MS)

    def matched() -> dict[str, int]:
        return {p.address: p.match_index for p in leader.progress()}

    others = {cluster.addresses[1], cluster.addresses[2]}
    await until(lambda: set(matched()) == others and min(matched().values()) >= committed.index)
    assert cluster.logs[2].progress() == ()
    assert max(p.silent_ms for p in leader.progress()) < 2_000
    await cluster.stop(2)
    await until(
        lambda: {p.address: p.silent_ms for p in leader.progress()}[cluster.addresses[2]] > 500
    )
    await leader.remove_voter(cluster.addresses[2], PROPOSE_MS)
    await until(lambda: set(matched()) == {cluster.addresses[1]})


async def test_members_recover_from_snapshot_after_compaction(cluster: Cluster) -> None:
    leader = await cluster.found(3)
    await cluster.stop(2)
    wanted = [b"%d" % i for i in range(60)]
    for data in wanted:
        await leader.propose(data, PROPOSE_MS)
    for number in (0, 1):
        await cluster.logs[number].compact()
    for i in range(10):
        wanted.append(b"after-%d" % i)
        await cluster.logs[1].propose(wanted[-1], PROPOSE_MS)
    await cluster.start(2)
    assert await cluster.agree() == wanted
    for number in range(3):
        await cluster.stop(number)
    for number in range(3):
        await cluster.start(number)
    assert await cluster.agree() == wanted
    assert cluster.replicas[0].loads == 1
