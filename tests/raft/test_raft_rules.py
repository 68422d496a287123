"""Tests for the safeguards that Cube's adapter adds to work around PySyncObj's bugs.

The safeguards do not replace any part of the Raft algorithm. Where possible, a test also shows that
unmodified PySyncObj fails.
"""

import errno
import io
from pathlib import Path
from typing import Any

import pysyncobj
import pysyncobj.pickle as library_pickle
import pytest
from pysyncobj.node import Node

from cube.model.errors import BadPacket
from cube.model.ids import NodeId
from cube.ports.log import ENTRY_BYTES_MAX
from cube.raft.commands import NO_OP, stamped, unstamped
from cube.raft.library import Peer, Reason, monotonic
from cube.raft.member import library_conf
from cube.raft.membership import Change
from cube.raft.node import RaftNode
from cube.raft.proposing import Submission
from cube.raft.settings import LEADER_FALLBACK_MS, RaftSettings
from cube.raft.storage import journal as journal_module
from cube.raft.storage.journal import BATCH_S_MAX, FileJournal
from cube.raft.transport import transport as transport_module
from cube.raft.transport.links import Link
from cube.raft.transport.peer_tls import admit
from cube.raft.transport.streams import TlsStream
from cube.raft.transport.transport import HANDSHAKE_BUDGET_PER_TURN_S
from tests.support.raft.library_bugs import (
    OTHER,
    SELF,
    THIRD,
    XFAIL_ON_STOCK,
    Bench,
    SilentTransport,
    StockCounter,
    ours,
)
from tests.support.raft.rules import stock_with_journal
from tests.support.raft_support import ListReplica

__all__ = ["ours"]  # a pytest fixture imported from another test module


class OldRelease(pysyncobj.SyncObj):  # type: ignore[misc]
    """A program that uses PySyncObj directly. `NewRelease` is the same program with one more method."""

    def __init__(self) -> None:
        self.called: list[str] = []
        conf = library_conf(RaftSettings())
        super().__init__(Node(SELF), [], conf, nodeClass=Node, transport=SilentTransport())

    @pysyncobj.replicated  # type: ignore[untyped-decorator]
    def stop_job(self) -> None:
        self.called.append("stop_job")


class NewRelease(OldRelease):
    @pysyncobj.replicated  # type: ignore[untyped-decorator]
    def delete_job(self) -> None:
        self.called.append("delete_job")


@XFAIL_ON_STOCK
def test_unpatched_pysyncobj_replays_an_old_entry_correctly_after_a_replicated_method_is_added() -> (
    None
):
    entry = library_pickle.dumps(OldRelease()._methodToID["stop_job_v0"])
    later = NewRelease()
    later._SyncObj__doApplyCommand(b"\x00" + entry)
    assert later.called == ["stop_job"]


def test_log_entry_contains_exactly_the_proposed_bytes(ours: RaftNode) -> None:
    """The log has only one entry type, and only the state machine interprets an entry's bytes."""
    bench = Bench(ours, lambda index: stamped(unstamped(b"anything %d" % index), 7))
    bench.append(2, 3, commit_index=3)
    ours.tick(0.0)
    assert isinstance(ours.applier._replica, ListReplica)
    assert ours.applier._replica.entries == [(2, 1, 7, b"anything 2"), (3, 1, 7, b"anything 3")]


@XFAIL_ON_STOCK
def test_unpatched_pysyncobj_ignores_a_stored_commit_index_beyond_the_log(tmp_path: Path) -> None:
    stock = stock_with_journal(tmp_path / "journal")
    stock._SyncObj__raftLog.setRaftCommitIndex(50)
    stock._SyncObj__raftLog.onOneSecondTimer()
    stock._SyncObj__raftLog._destroy()
    reopened = stock_with_journal(tmp_path / "journal")
    commit_index, last_index = reopened._SyncObj__raftCommitIndex, reopened._SyncObj__raftLog[-1][1]
    reopened._SyncObj__raftLog._destroy()
    assert commit_index <= last_index


def test_stored_commit_index_beyond_the_end_of_the_log_is_ignored(tmp_path: Path) -> None:
    journal = FileJournal(tmp_path / "journal", fsync=False)
    journal.setRaftCommitIndex(50)
    journal._destroy()
    assert FileJournal(tmp_path / "journal", fsync=False).getRaftCommitIndex() == 1


@pytest.mark.parametrize("kind", [pytest.param("stock", marks=XFAIL_ON_STOCK), "ours"])
def test_leader_steps_down_within_two_seconds_when_followers_stop_replying(
    kind: str, ours: RaftNode
) -> None:
    conf: Any = pysyncobj.SyncObjConf() if kind == "stock" else library_conf(RaftSettings())
    assert conf.leaderFallbackTimeout < 2.0
    if kind == "stock":
        return
    Bench(ours, lambda _index: NO_OP).lead(term=1, last_index=3)
    ours.member.answered_at.update(
        dict.fromkeys([Peer(OTHER), Peer(THIRD)], monotonic() - LEADER_FALLBACK_MS / 1000 - 0.1)
    )
    ours.tick(0.0)
    assert not ours.member.is_leader


def test_stalled_leader_reads_pending_replies_before_stepping_down(ours: RaftNode) -> None:
    """A leader that was stalled for seconds may have replies that it has not read yet."""
    Bench(ours, lambda _index: NO_OP).lead(term=1, last_index=3)
    ours.member.answered_at.update(dict.fromkeys([Peer(OTHER), Peer(THIRD)], monotonic() - 10.0))
    ours.tick(0.0, late_s=10.0)
    assert ours.member.is_leader
    ours.tick(0.0)  # the leader has now polled and found no replies
    assert not ours.member.is_leader


def test_stalled_follower_reads_pending_messages_before_starting_an_election(
    ours: RaftNode,
) -> None:
    ours.member.election_deadline = monotonic() - 10.0
    ours.election.step(is_late=True)
    assert ours.election._pre_vote_term == -1
    ours.election.step(is_late=False)
    assert ours.election._pre_vote_term == ours.member.term


def settled_leader(ours: RaftNode) -> list[int]:
    """Make the node a leader and commit its first entry.

    Return an empty list in which the test can collect results.
    """
    Bench(ours, lambda _index: NO_OP).lead(term=1, last_index=2)
    ours.member.commit_to(2)
    ours.tick(0.0)
    return []


def test_unreachable_node_is_not_added_as_a_voter(ours: RaftNode) -> None:
    """PySyncObj applies a membership change immediately.

    If an unreachable voter were added, the two live voters would no longer form a quorum.
    """
    reasons = settled_leader(ours)
    absent, deadline = "127.0.0.1:21", monotonic() + 60
    ours.membership.request(
        Change(absent, deadline, lambda _r, reason: reasons.append(reason), is_addition=True)
    )
    for _ in range(5):
        ours.membership.step()
    assert ours.journal.last_index == 2
    assert absent not in ours.member.configuration.current
    assert (ours.member.quorum_size, reasons) == (2, [])


def test_a_leader_does_not_remove_itself(ours: RaftNode) -> None:
    reasons = settled_leader(ours)
    deadline = monotonic() + 60
    ours.membership.request(
        Change(SELF, deadline, lambda _r, reason: reasons.append(reason), is_addition=False)
    )
    ours.membership.step()
    assert reasons == [Reason.REQUEST_DENIED]
    assert SELF in ours.member.configuration.current


@pytest.mark.parametrize("kind", [pytest.param("stock", marks=XFAIL_ON_STOCK), "ours"])
def test_largest_allowed_command_is_not_split_into_chunks(kind: str) -> None:
    conf: Any = pysyncobj.SyncObjConf() if kind == "stock" else library_conf(RaftSettings())
    longest = stamped(unstamped(bytes(ENTRY_BYTES_MAX)), 0)
    assert len(longest) < conf.appendEntriesBatchSizeBytes


def test_restarted_member_ignores_replies_to_commands_sent_before_the_restart(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replies can be late because the leader delays forwarded commands during a leadership transfer.

    In the meantime, the forwarding member may be killed and restarted, and may then forward new
    commands.
    """
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    sent = bench.record_sent(monkeypatch)
    bench.append(2)
    settled: list[int] = []
    ours.proposals.queue.put(Submission(unstamped(b"x"), lambda _r, reason: settled.append(reason)))
    ours.proposals.take_waiting()
    reply = {"type": "apply_command_response", "error": Reason.NOT_LEADER}
    bench.receive(reply | {"request_id": 1})  # the first id of any process, in the plain library
    assert settled == []
    bench.receive(reply | {"request_id": sent[0]["request_id"]})
    assert settled == [Reason.NOT_LEADER]


def test_command_forwarded_to_leader_fails_when_follower_votes_for_another_candidate(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower that votes for another candidate abandons its current leader.

    From then on, the follower ignores that leader's replies.
    """
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.record_sent(monkeypatch)
    bench.append(2)
    settled: list[int] = []
    ours.proposals.queue.put(Submission(unstamped(b"x"), lambda _r, reason: settled.append(reason)))
    ours.proposals.take_waiting()
    ours.member.heard_at = 0.0  # the leader is silent but still connected
    vote = {"type": "request_vote", "term": 2, "last_log_index": 9, "last_log_term": 1}
    ours.on_message(Peer(THIRD), vote)
    assert (ours.member.leader, settled) == (None, [Reason.LEADER_CHANGED])


def test_no_entry_is_applied_after_a_snapshot_fails_to_load(ours: RaftNode) -> None:
    """A failed snapshot load must prevent later entries from being applied.

    This must hold even for the code that installs a newer snapshot, which waits for the current
    snapshot to load and treats an OSError as a disk fault.
    """

    class Unreadable(io.BytesIO):
        def read(self, _size: int | None = -1) -> bytes:
            raise OSError(errno.EIO, "unreadable")

    Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0)).append(2, commit_index=2)
    ours.applier._start_loading(Unreadable(), 9)
    with pytest.raises(OSError, match="unreadable"):
        ours.applier.end_loading()
    with pytest.raises(OSError, match="unreadable"):
        ours.tick(0.0)
    assert ours.member.applied_index == 1


def test_non_member_cannot_depose_the_leader(ours: RaftNode) -> None:
    """The non-member tries three messages: a heartbeat with a higher term, a fake leadership
    transfer and a notification of a higher term.
    """
    bench = Bench(ours, lambda _index: NO_OP)
    bench.append(2, term=1)
    assert ours.member.leader == Peer(OTHER)
    guest = "h:9"
    vote = {"type": "request_vote", "term": 7, "last_log_index": 9, "last_log_term": 7}
    bench.receive({**vote, "transfer": True}, sender=guest)
    bench.receive({"type": "term_hint", "term": 7}, sender=guest)
    bench.receive({"type": "timeout_now", "term": 7}, sender=guest)
    heartbeat = {
        "type": "append_entries",
        "term": 7,
        "commit_index": 1,
        "prevLogIdx": 2,
        "prevLogTerm": 1,
        "entries": [],
    }
    bench.receive(heartbeat, sender=guest)
    assert (ours.member.leader, ours.member.term) == (Peer(OTHER), 1)
    # Once the leader goes silent, the sender could be a legitimate new leader that this member has
    # not heard about yet.
    ours.member.heard_at = 0.0
    bench.receive(heartbeat, sender=guest)
    assert (ours.member.leader, ours.member.term) == (Peer(guest), 7)


def test_node_with_a_wiped_disk_is_rejected_at_its_old_address() -> None:
    """tests/contract/raft/test_raft_tls.py tests the same rule over real sockets."""

    class Roster:
        def is_removed(self, node_id: NodeId) -> bool:
            return node_id == "gone"

        def expected_id(self, address: str) -> NodeId | None:
            return NodeId("old") if address == OTHER else None

    roster: Any = Roster()
    admit(roster, NodeId("old"), OTHER)
    admit(roster, NodeId("new"), THIRD)
    with pytest.raises(BadPacket, match="is node old, not new"):
        admit(roster, NodeId("new"), OTHER)
    with pytest.raises(BadPacket, match="was removed"):
        admit(roster, NodeId("gone"), THIRD)


def stock_leader() -> Bench:
    """Return an unmodified PySyncObj node that leads a three-member cluster.

    The leader's first entry is already committed.
    """
    stock = Bench(StockCounter(), lambda _index: NO_OP)
    stock.lead(term=1, last_index=2)
    stock.member._SyncObj__raftCommitIndex = stock.member._SyncObj__raftLastApplied = 2
    stock.member._SyncObj__noopIDx = 2
    return stock


@XFAIL_ON_STOCK
def test_unpatched_pysyncobj_adds_voters_one_at_a_time_and_only_if_they_are_reachable() -> None:
    stock = stock_leader()
    for port in (21, 22):
        stock.member.addNodeToCluster(Node(f"127.0.0.1:{port}"))
    stock.member._checkCommandsToApply()
    assert len(stock.indexes) <= 2 + 1, "the second waits for the first to be committed"
    assert len(stock.member._SyncObj__otherNodes) == 2, "neither was ever up"


@XFAIL_ON_STOCK
def test_unpatched_pysyncobj_fails_a_command_immediately_if_it_cannot_be_sent() -> None:
    stock = Bench(StockCounter(), lambda _index: NO_OP)
    stock.append(2)
    stock.member._SyncObj__transport.send = lambda _node, _message: False
    settled: list[int] = []
    stock.member.count(1, callback=lambda _result, reason: settled.append(reason))
    stock.member._checkCommandsToApply()
    assert settled


@XFAIL_ON_STOCK
def test_unpatched_pysyncobj_ignores_vote_requests_while_it_hears_from_the_leader() -> None:
    stock = Bench(StockCounter(), lambda _index: NO_OP)
    stock.append(2)
    log_end = {"last_log_index": 9, "last_log_term": 9}
    stock.receive({"type": "request_vote", "term": 9, **log_end}, sender=THIRD)
    assert stock.member._SyncObj__raftCurrentTerm == 1


def test_non_member_that_contradicts_committed_entries_is_disconnected(ours: RaftNode) -> None:
    """A conflict with committed entries is fatal only if it comes from a voter.

    A non-member may be accepted as leader when there is no other leader, but it must not be able to
    crash the process.
    """
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2, 3, term=1, commit_index=3)
    message = {
        "type": "append_entries",
        "term": 7,
        "commit_index": 3,
        "prevLogIdx": 1,
        "prevLogTerm": 0,
        "entries": [(NO_OP, 2, 7)],
    }
    ours.member.heard_at = 0.0
    with pytest.raises(BadPacket):
        bench.receive(message, sender="h:9")
    assert bench.indexes == [1, 2, 3]
    with pytest.raises(AssertionError):
        bench.receive({**message, "term": 8, "entries": [(NO_OP, 2, 8)]}, sender=THIRD)


def test_time_spent_on_tls_handshakes_is_limited_in_each_loop_iteration(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = [0.0]

    class Slow(TlsStream):
        def __init__(self) -> None:
            """Skip creating a socket, because the test only calls `advance_handshake()`."""

        def advance_handshake(self) -> bool:
            clock[0] += 0.6 * HANDSHAKE_BUDGET_PER_TURN_S
            return True

    monkeypatch.setattr(transport_module, "monotonic", lambda: clock[0])
    assert [ours.transport.advance_handshake(Slow()) for _ in range(4)] == [
        True,
        True,
        False,
        False,
    ]
    ours.transport.on_tick(clock[0])
    assert ours.transport.advance_handshake(Slow())


def test_outgoing_messages_are_flushed_before_the_raft_thread_blocks(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Flushing before the disk sync and the network poll lets the peers work in parallel."""
    events: list[str] = []

    class RecordingLink(Link):
        def __init__(self) -> None:
            """Skip creating a connection, because the test only calls `flush()`."""

        def flush(self) -> None:
            events.append("left")

    def note(event: str, *_arguments: object) -> None:
        events.append(event)
        ours.transport.flush_later(RecordingLink())

    note("said")
    monkeypatch.setattr(ours.journal, "sync", lambda: note("synced"))
    monkeypatch.setattr(ours.member.poller, "poll", lambda _timeout: note("waited"))
    ours.member.election_deadline = float("inf")
    ours.tick(0.0)
    ours.transport.flush()
    assert events == ["said", "left", "synced", "left", "waited", "left"]


def test_idle_leader_sends_only_one_heartbeat_per_interval(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every reply wakes the Raft loop.

    Sending a heartbeat on every iteration would therefore keep the loop spinning.
    """
    bench = Bench(ours, lambda _index: NO_OP)
    bench.lead(term=1, last_index=3)
    sent = bench.record_sent(monkeypatch)
    ours.member.next_index.update(dict.fromkeys(ours.member.peers, 4))
    for _ in range(5):
        ours.tick(0.0)
    assert len(sent) == 2


def test_snapshot_is_sent_once_if_its_last_chunk_fills_the_window(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(ours, lambda _index: NO_OP)
    bench.lead(term=1, last_index=9)
    ours.member.commit_to(9)
    ours.tick(0.0)
    ours.journal.trim_to(5)
    sent = bench.record_sent(monkeypatch)
    monkeypatch.setattr(ours.snapshots, "next_chunk", lambda _peer: (b"whole", 0, True))
    monkeypatch.setattr(ours.transport, "pending_bytes", lambda _peer: len(sent) << 30)
    ours.member.next_index.update({Peer(OTHER): 2, Peer(THIRD): 10})
    ours.member.send_soon()
    ours.tick(0.0)
    assert ours.member.next_index[Peer(OTHER)] > 5


def test_transfer_that_arrives_while_a_snapshot_loads_is_forgotten(ours: RaftNode) -> None:
    """The member would otherwise depose the leader much later, without a pre-vote."""
    bench = Bench(ours, lambda _index: NO_OP)
    bench.append(2)
    ours.member.is_loading = True
    bench.receive({"type": "timeout_now", "term": 1})
    ours.tick(0.0)
    ours.member.is_loading = False
    ours.tick(0.0)
    assert (ours.member.term, ours.member.leader) == (1, Peer(OTHER))


def test_follower_with_a_gap_keeps_the_entries_of_the_current_leader(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Asking for more could cost a whole snapshot, if its commit index is old."""
    bench = Bench(ours, lambda _index: NO_OP)
    sent = bench.record_sent(monkeypatch)
    bench.append(2, 3, 4)
    bench.append(9)
    bench.end_turn()
    assert [(ack["next_node_idx"], ack["reset"]) for ack in sent] == [(5, True)]


def test_slow_entries_are_applied_over_several_turns(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PySyncObj applies a whole backlog at once, and would be silent until it has finished."""
    Bench(ours, lambda _index: NO_OP).append(*range(2, 12), commit_index=11)
    monkeypatch.setattr(
        journal_module, "monotonic", lambda: ours.member.applied_index * 0.6 * BATCH_S_MAX
    )
    ours.tick(0.0)
    assert ours.member.applied_index == 3
