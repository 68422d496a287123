"""Tests that learners can follow any voter through failures, elections and compaction."""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest

from cube.model.errors import BadPacket, Unavailable
from cube.ports.log import ENTRY_BYTES_MAX, FEED_BYTES_MAX, FOLLOWERS_MAX, LogPosition, RaftRole
from cube.raft import PySyncObjLog, RaftSettings, feeding
from cube.raft.feeding import (
    ANSWER_ENTRIES_MAX,
    Entries,
    Office,
    Piece,
    decode_answer,
)
from cube.raft.library import Message, Peer
from cube.raft.node import RaftNode
from tests.support.raft_support import PROPOSE_MS, RealCluster, propose_until_committed
from tests.support.waiting import until


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RealCluster]:
    instance = RealCluster(tmp_path, RaftSettings(snapshot_tail=5))
    yield instance
    await instance.close()


def node_of(cluster: RealCluster, number: int) -> RaftNode:
    log = cluster.logs[number]
    assert isinstance(log, PySyncObjLog)
    assert log._thread.node is not None
    return log._thread.node


async def start_learner(cluster: RealCluster, number: int) -> PySyncObjLog:
    log = await cluster.start(number, tuple(cluster.addresses.values()), joining=True)
    await until(lambda: log.status().leader is not None)
    assert isinstance(log, PySyncObjLog)
    return log


def watch_sent(node: RaftNode, address: str, on_send: Callable[[], None]) -> None:
    """Call `on_send` for each message that the node sends to the address."""
    send = node.transport.send

    def watch(peer: Peer, message: Message) -> bool:
        if peer.id == address:
            on_send()
        return send(peer, message)

    node.transport.send = watch  # type: ignore[method-assign]


async def test_leader_sends_no_raft_frames_to_learner(cluster: RealCluster) -> None:
    """A learner uses its Raft connections only for proposals, and follows the log without them."""
    leader = await cluster.found(3)
    cluster.cut.add(0)  # The learner also does not poll the leader.
    learner = await start_learner(cluster, 3)
    sent: list[int] = []
    for number in range(3):  # Watch every voter, because an election may change the leader.
        watch_sent(node_of(cluster, number), cluster.addresses[3], partial(sent.append, number))
    last = 0
    for number in range(50):
        last = (await leader.propose(b"%d" % number, PROPOSE_MS)).index
    await until(lambda: learner.status().applied_index >= last)
    assert sent == []
    voters = {cluster.addresses[number] for number in range(3)}

    def leads_voters_only() -> bool:
        return any(
            {p.address for p in cluster.logs[n].progress()} == voters - {cluster.addresses[n]}
            for n in cluster.leaders()
        )

    await until(leads_voters_only)
    assert {(3, 0)} & cluster.asked.keys() == set()
    await cluster.agree()


async def test_learner_switches_to_another_voter_when_followed_voter_dies(
    cluster: RealCluster,
) -> None:
    leader = await cluster.found(3)
    learner = await start_learner(cluster, 3)
    follower = cluster.followers[3]
    for round_number in range(2):
        await until(lambda: follower.source is not None)
        dead = next(n for n, a in cluster.addresses.items() if a == follower.source)
        if dead == 0:
            await leader.transfer_leadership(PROPOSE_MS)
            await until(lambda: bool(cluster.leaders()))
        await cluster.stop(dead)
        await propose_until_committed(learner, b"round %d" % round_number)
        assert follower.source != cluster.addresses[dead]
        await cluster.start(dead)
    await propose_until_committed(learner, b"all are back")
    await cluster.agree()


async def test_learner_stays_connected_to_leader_that_was_once_demoted(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The learner discovers the current leader first, and only then replays the entries that
    demoted and promoted that member.
    """
    leader = await cluster.found(3)
    demoted = cluster.addresses[1]
    await leader.remove_voter(demoted, PROPOSE_MS)
    await leader.propose(b"in between", PROPOSE_MS)
    await leader.add_voter(demoted, PROPOSE_MS)
    await cluster.stop(2)  # Stop member 2 so that only member 1 can become the leader.
    await leader.transfer_leadership(PROPOSE_MS)
    await until(lambda: cluster.leaders() == [1])
    await cluster.start(2)
    # The learner replays one entry at a time.
    monkeypatch.setattr(feeding, "ANSWER_ENTRIES_MAX", 1)
    learner = await start_learner(cluster, 3)
    await propose_until_committed(learner, b"it is heard")
    await cluster.agree()


async def test_learner_that_polls_less_often_remembers_the_leader_for_longer(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.found(1)
    cluster.cut.add(1)  # The test fetches the log itself.
    learner = await cluster.start(1, tuple(cluster.addresses.values()), joining=True)
    monkeypatch.setattr("cube.raft.learner.LEADER_CONFIRMATION_TIMEOUT_S", 0.001)
    await learner.take("x", await leader.feed(learner.position(), 0), stretch=3_600_000)
    assert isinstance(learner, PySyncObjLog)
    turns = learner.turns
    await until(lambda: learner.turns > turns + 3)
    assert learner.status().quorum
    await learner.take("x", await leader.feed(learner.position(), 0))
    await until(lambda: learner.status().leader is None)


async def test_learner_that_polls_less_often_dials_the_leader_only_when_it_writes(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.found(1)
    cluster.cut.add(1)  # The test fetches the log itself.
    learner = await cluster.start(1, tuple(cluster.addresses.values()), joining=True)
    assert isinstance(learner, PySyncObjLog)

    async def poll() -> None:
        await learner.take("x", await leader.feed(learner.position(), 0), stretch=1_000)

    await poll()
    transport, turns = node_of(cluster, 1).transport, learner.turns
    await until(lambda: learner.turns > turns + 3)
    assert learner.status().leader == cluster.addresses[0]
    assert not transport.dials(Peer(cluster.addresses[0]))

    committed = leader.status().commit_index
    write = asyncio.create_task(propose_until_committed(learner, b"first write"))
    await until(lambda: leader.status().commit_index > committed)
    await poll()
    await write


async def test_learner_switches_to_another_voter_when_followed_voter_has_disk_failure(
    cluster: RealCluster,
) -> None:
    leader = await cluster.found(3)
    learner = await start_learner(cluster, 3)
    follower = cluster.followers[3]
    await until(lambda: follower.source is not None)
    failing = next(n for n, a in cluster.addresses.items() if a == follower.source)
    journal = node_of(cluster, failing).journal
    journal.retry = lambda: False  # type: ignore[method-assign]
    node_of(cluster, failing).journal.fail(OSError(5, "Input/output error"))
    await until(lambda: follower.source not in (None, cluster.addresses[failing]))
    writer = leader if failing else cluster.logs[1]
    await propose_until_committed(writer, b"it goes on")
    await until(lambda: b"it goes on" in cluster.replicas[3].payloads)
    assert learner.status().role is RaftRole.LEARNER
    del journal.retry
    await cluster.agree()


async def test_learner_loads_chunked_snapshot_and_resumes_after_restart(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.raft.storage.snapshots.PIECE_BYTES", 1_000)
    leader = await cluster.found(3)
    for number in range(300):
        await leader.propose(b"%d" % number, PROPOSE_MS)
    for number in range(3):
        await cluster.logs[number].compact()
    await until(lambda: all(node_of(cluster, n).snapshots.index for n in range(3)))
    learner = await start_learner(cluster, 3)
    await propose_until_committed(learner, b"after")
    await cluster.agree()
    assert cluster.replicas[3].loads == 1
    # After a restart, the learner keeps its entries and resumes from there.
    await cluster.stop(3)
    await leader.propose(b"while it was away", PROPOSE_MS)
    again = await cluster.start(3)
    assert again.status().role is RaftRole.LEARNER
    assert len(cluster.replicas[3].payloads) >= 300
    await propose_until_committed(again, b"back")
    await cluster.agree()


async def test_snapshot_replaced_during_fetch_is_still_served_completely(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.raft.storage.snapshots.PIECE_BYTES", 200)
    leader = await cluster.found(1)
    assert isinstance(leader, PySyncObjLog)

    def first_index() -> int:
        assert leader._feed.view is not None
        return leader._feed.view.entries[0][1]

    async def write_and_compact(count: int) -> int:
        for number in range(count):
            await leader.propose(b"%d" % number, PROPOSE_MS)
        before = node_of(cluster, 0).snapshots.index
        await leader.compact()
        # Wait until the leader serves its followers from the compacted journal.
        await until(lambda: leader._feed.view is not None and first_index() > max(before, 1))
        return node_of(cluster, 0).snapshots.index

    first = await write_and_compact(100)
    position = LogPosition(1, 0)
    second = 0
    pieces: list[Piece] = []
    while not pieces or not pieces[-1].is_last:
        answer = decode_answer(await leader.feed(position, 0))
        assert isinstance(answer, Piece)
        assert answer.index == first
        pieces.append(answer)
        position = LogPosition(1, 0, "", answer.index, answer.offset + len(answer.data))
        if len(pieces) == 2:
            second = await write_and_compact(100)
    assert len(pieces) > 3
    assert [p.offset for p in pieces] == [200 * n for n in range(len(pieces))]
    newest = decode_answer(await leader.feed(LogPosition(1, 0), 0))
    assert isinstance(newest, Piece)
    assert newest.index == second


async def test_removed_voter_discards_its_uncommitted_entries(cluster: RealCluster) -> None:
    """The old leader appended entries that it never replicated.

    The other voters then elected a new leader and removed the old one.
    """
    leader = await cluster.found(3)
    await leader.propose(b"kept", PROPOSE_MS)
    await cluster.agree()
    committed = leader.status().commit_index
    for number in (1, 2):
        await cluster.stop(number)
    tails = [asyncio.create_task(leader.propose(b"lost %d" % n, 500)) for n in range(5)]
    await until(lambda: node_of(cluster, 0).journal.last_index >= committed + 5)
    await asyncio.gather(*tails, return_exceptions=True)
    await cluster.stop(0)
    for number in (1, 2):
        await cluster.start(number)
    await until(lambda: bool(cluster.leaders()))
    await cluster.leader().remove_voter(cluster.addresses[0], PROPOSE_MS)
    for number in range(20):
        await propose_until_committed(cluster.leader(), b"%d" % number)
    back = await cluster.start(0)
    assert node_of(cluster, 0).journal.last_index >= committed + 5
    # The member's own log still lists it as a voter. When no leader contacts it, it polls the other
    # members and learns that it was removed.
    await until(lambda: back.status().role is RaftRole.LEARNER)
    await propose_until_committed(back, b"as a learner")
    payloads = await cluster.agree()
    assert not any(payload.startswith(b"lost") for payload in payloads)


async def test_learner_loses_no_entries_during_compaction(tmp_path: Path) -> None:
    """The journal is trimmed repeatedly while the learner reads it."""
    settings = RaftSettings(snapshot_every=20, snapshot_tail=2, segment_bytes=4_096)
    cluster = RealCluster(tmp_path, settings)
    try:
        leader = await cluster.found(3)
        learner = await start_learner(cluster, 3)
        cluster_wide = [b"%d" % number for number in range(600)]
        for start in range(0, 600, 20):
            batch = cluster_wide[start : start + 20]
            await asyncio.gather(*(leader.propose(data, PROPOSE_MS) for data in batch))
            if start % 100 == 0:
                await cluster.stop(3)
                learner = await restart_learner(cluster)
        await propose_until_committed(learner, b"end")
        payloads = await cluster.agree()
        # The entry may appear twice if it was retried after an unknown outcome.
        assert b"end" in payloads
        assert sorted(cluster_wide) == sorted(p for p in payloads if p != b"end")
        assert node_of(cluster, 3).journal.first_index > 400
    finally:
        await cluster.close()


async def restart_learner(cluster: RealCluster) -> PySyncObjLog:
    log = await cluster.start(3)
    assert isinstance(log, PySyncObjLog)
    return log


async def test_large_entries_are_sent_to_followers_in_size_limited_responses(
    cluster: RealCluster,
) -> None:
    leader = await cluster.found(1)
    large = bytes(ENTRY_BYTES_MAX)
    for _ in range(4):
        await leader.propose(large, PROPOSE_MS)
    position = LogPosition(1, 0)
    large_count = 0
    while position.index < leader.status().commit_index:
        data = await leader.feed(position, 0)
        assert len(data) <= FEED_BYTES_MAX
        answer = decode_answer(data)
        assert isinstance(answer, Entries)
        assert 0 < len(answer.entries) <= ANSWER_ENTRIES_MAX
        large_count += sum(len(entry[0]) > ENTRY_BYTES_MAX for entry in answer.entries)
        position = LogPosition(answer.entries[-1][1], answer.entries[-1][2])
    assert large_count == 4
    learner = await start_learner(cluster, 1)
    await propose_until_committed(learner, b"x")
    await cluster.agree()


async def test_leader_reuses_one_response_for_all_learners_at_the_same_log_position(
    cluster: RealCluster,
) -> None:
    leader = await cluster.found(1)
    await leader.barrier(PROPOSE_MS)
    position = leader.position()
    waiting = [asyncio.create_task(leader.feed(position, 5_000)) for _ in range(20)]
    # These calls return immediately, because the followers do not know the leader yet.
    first = await asyncio.gather(*waiting)
    assert all(answer is first[0] for answer in first)
    office = str(decode_answer(first[0]).office)
    position = LogPosition(position.index, position.term, office)
    waiting = [asyncio.create_task(leader.feed(position, 5_000)) for _ in range(20)]
    await asyncio.sleep(0)
    assert not any(task.done() for task in waiting)
    await leader.propose(b"x", PROPOSE_MS)
    answers = await asyncio.gather(*waiting)
    assert all(answer is answers[0] for answer in answers)
    decoded = decode_answer(answers[0])
    assert isinstance(decoded, Entries)
    assert [entry[1] for entry in decoded.entries] == [position.index + 1]


async def test_fetching_entries_fails_if_position_is_invalid_or_followers_are_too_many_or_log_is_stopped(
    cluster: RealCluster,
) -> None:
    leader = await cluster.found(1)
    await leader.propose(b"x", PROPOSE_MS)
    last = leader.position()
    with pytest.raises(Unavailable, match="has not reached"):
        await leader.feed(LogPosition(last.index + 1, last.term), 0)
    with pytest.raises(Unavailable, match="a different term here"):
        await leader.feed(LogPosition(last.index, last.term + 1), 0)
    office = str(decode_answer(await leader.feed(last, 0)).office)
    quiet = LogPosition(last.index, last.term, office)
    waiting = [asyncio.create_task(leader.feed(quiet, 5_000)) for _ in range(FOLLOWERS_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(Unavailable, match=r"already has .* followers"):
        await leader.feed(last, 0)
    await cluster.stop(0)
    for result in await asyncio.gather(*waiting, return_exceptions=True):
        assert isinstance(result, Unavailable), result
    with pytest.raises(Unavailable):
        await leader.feed(last, 0)


async def test_learner_rejects_entries_from_conflicting_history(cluster: RealCluster) -> None:
    leader = await cluster.found(1)
    await leader.propose(b"x", PROPOSE_MS)
    learner = await start_learner(cluster, 1)
    await until(lambda: learner.status().commit_index >= leader.status().commit_index)
    cluster.cut.add(1)
    await until(lambda: cluster.followers[1].source is None)
    before = list(node_of(cluster, 1).journal.entries())
    last = learner.position()
    office = Office(last.term, cluster.addresses[0], True, str(cluster.directory))

    def encode(previous: int, term: int, *entries: tuple[bytes, int, int]) -> bytes:
        commit = previous + len(entries)
        return msgspec.msgpack.encode(Entries(office, commit, previous, term, list(entries)))

    no_op = b"\x01"
    for answer in (
        encode(last.index, last.term + 1, (no_op, last.index + 1, last.term + 1)),
        encode(last.index - 1, before[-2][2], (no_op, last.index, last.term + 5)),
        encode(last.index, last.term, (no_op, last.index + 2, last.term)),
        encode(last.index, last.term, (b"\x07", last.index + 1, last.term)),
        encode(last.index, last.term, (no_op, last.index + 1, last.term - 1)),
        encode(last.index, last.term)[:-1],
        b"",
    ):
        with pytest.raises(BadPacket):
            await learner.take("x", answer)
    foreign = msgspec.structs.replace(office, cluster=f"{cluster.directory}/recovered")
    entries = [(no_op, last.index + 1, last.term)]
    with pytest.raises(BadPacket, match="another cluster"):
        await learner.take(
            "x",
            msgspec.msgpack.encode(
                Entries(foreign, last.index + 1, last.index, last.term, entries)
            ),
        )
    assert list(node_of(cluster, 1).journal.entries()) == before
    # A leader ignores entries that are streamed to it as if it were a learner, and a learner
    # ignores stale responses.
    await leader.take("x", encode(last.index, last.term, (no_op, last.index + 1, last.term)))
    await learner.take("x", encode(last.index + 9, last.term))
    assert list(node_of(cluster, 1).journal.entries()) == before
    assert leader.position() == last
