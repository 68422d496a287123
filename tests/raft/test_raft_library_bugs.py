"""Tests for PySyncObj bugs that Cube's adapter fixes.

Shared scenarios run against two implementations. `stock` is unmodified PySyncObj and is expected to
fail. The xfail is strict, so the test will flag an upstream fix. `ours` is Cube's adapter and must
pass.
"""

import errno
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pysyncobj
import pytest
from pysyncobj.syncobj import _RAFT_STATE
from pysyncobj.version import VERSION

from cube.raft import member, safeguards
from cube.raft.commands import NO_OP, stamped, unstamped
from cube.raft.library import Peer, Reason, monotonic
from cube.raft.membership import Change
from cube.raft.node import RaftNode
from cube.raft.proposing import Submission
from cube.raft.replication import EntriesLost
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

__all__ = ["ours"]  # fixtures

IMPLEMENTATIONS = [pytest.param("stock", marks=XFAIL_ON_STOCK), "ours"]


@pytest.fixture
def bench(request: pytest.FixtureRequest, ours: RaftNode) -> Iterator[Bench]:
    if request.param == "ours":
        yield Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
        return
    import pysyncobj.pickle as library_pickle

    stock = StockCounter()
    method = stock._methodToID["count_v0"]
    yield Bench(stock, lambda index: b"\x00" + bytes(library_pickle.dumps((method, (index,)))))


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_duplicate_append_message_does_not_truncate_the_log(bench: Bench) -> None:
    bench.append(2, 3, 4, 5)
    bench.append(2, 3)  # simulate the retransmission that follows a lost acknowledgement
    assert bench.indexes == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_heartbeat_for_an_earlier_index_does_not_truncate_the_log(bench: Bench) -> None:
    bench.append(2, 3, 4, 5)
    heartbeat = {"prevLogIdx": 3, "prevLogTerm": 1, "entries": []}
    bench.receive({"type": "append_entries", "term": 1, "commit_index": 1, **heartbeat})
    assert bench.indexes == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_acknowledgement_never_decreases_the_next_index(bench: Bench) -> None:
    bench.lead(term=1, last_index=20)
    next_indexes = bench.raft._SyncObj__raftNextIndex
    next_indexes[Peer(OTHER)] = 21  # all entries have already been sent
    bench.receive(
        {"type": "next_node_idx", "term": 1, "next_node_idx": 5, "success": True, "reset": False}
    )
    assert bench.raft._SyncObj__raftMatchIndex[Peer(OTHER)] == 4
    assert next_indexes[Peer(OTHER)] == 21


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_acknowledgement_from_an_older_term_is_ignored(bench: Bench) -> None:
    bench.lead(term=3, last_index=20)
    bench.receive(
        {"type": "next_node_idx", "term": 2, "next_node_idx": 15, "success": True, "reset": False}
    )
    assert bench.raft._SyncObj__raftMatchIndex[Peer(OTHER)] == 0


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_snapshot_chunk_commits_no_entry_that_was_not_compared(bench: Bench) -> None:
    bench.append(2, 3)  # from a leader that was deposed before it committed them
    chunk: list[object] | None = [] if isinstance(bench.member, RaftNode) else None
    bench.receive({"type": "append_entries", "term": 2, "commit_index": 9, "serialized": chunk})
    assert bench.raft.raftCommitIndex == 1


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_every_rejection_asks_for_entries_from_before_the_conflict(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the leader, which obeys the last rejection, sends the same messages forever."""
    bench.append(2)
    bench.end_turn()
    sent = bench.record_sent(monkeypatch)
    bench.append(3, term=2)  # the new leader's entry 2 is another
    bench.append(4, term=2)
    bench.end_turn()
    assert {message["next_node_idx"] for message in sent} == {2}


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_follower_acknowledges_entries_only_after_syncing_them(
    bench: Bench, ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.raft._SyncObj__raftLog = ours.journal
    sent = bench.record_sent(monkeypatch)
    bench.append(2, 3)
    bench.end_turn()
    assert [message["next_node_idx"] for message in sent] == [4]
    assert ours.journal.synced_index == 3


@pytest.mark.parametrize("is_disk_full", [False, True])
@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_leader_commits_an_entry_only_after_syncing_it(
    bench: Bench, ours: RaftNode, is_disk_full: bool
) -> None:
    journal = bench.raft._SyncObj__raftLog = ours.journal
    if not isinstance(bench.member, RaftNode):
        journal.on_commit = journal.set_commit_index
    bench.lead(term=1, last_index=5)
    bench.raft._SyncObj__raftMatchIndex[Peer(OTHER)] = 5
    if is_disk_full:
        journal.fail(OSError(errno.ENOSPC, "No space left on device"))
    bench.tick()
    assert bench.raft.raftCommitIndex == journal.synced_index == (1 if is_disk_full else 5)


@pytest.mark.parametrize("bench", IMPLEMENTATIONS, indirect=True)
def test_repeated_vote_is_counted_once(bench: Bench) -> None:
    bench.raft._SyncObj__otherNodes |= {Peer("h:4"), Peer("h:5")}
    bench.raft._SyncObj__raftState = _RAFT_STATE.CANDIDATE
    bench.raft._SyncObj__votesCount = 1
    bench.raft._SyncObj__setCurrentTerm(2, SELF)
    for _ in range(4):
        bench.receive({"type": "response_vote", "term": 2})
    bench.receive({"type": "response_vote", "term": 1}, sender=THIRD)
    bench.receive({"type": "response_vote", "term": 2}, sender="h:9")
    assert not bench.raft._isLeader()
    bench.receive({"type": "response_vote", "term": 2}, sender=THIRD)
    assert bench.raft._isLeader()


def test_every_safeguard_names_a_test_in_this_module() -> None:
    for name, rule in vars(safeguards.Safeguards).items():
        if callable(rule) and name != "__init__":
            tests = set(re.findall(r"test_\w+", rule.__doc__))
            assert tests and tests <= globals().keys(), name


def test_term_conflict_truncates_the_log_starting_at_the_conflicting_entry(ours: RaftNode) -> None:
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2, 3, 4, 5)
    entries = [(bench.make_command(i), i, 1 if i < 4 else 2) for i in (3, 4)]
    bench.receive(
        {
            "type": "append_entries",
            "term": 2,
            "commit_index": 1,
            "prevLogIdx": 2,
            "prevLogTerm": 1,
            "entries": entries,
        }
    )
    assert [(index, term) for _, index, term in ours.journal.entries()] == [
        (1, 0),
        (2, 1),
        (3, 1),
        (4, 2),
    ]


def test_follower_acknowledges_and_commits_only_entries_that_match_the_log_of_the_leader(
    ours: RaftNode,
) -> None:
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2, 3, 4, 5)
    ours.safeguards._acks.clear()
    # The new leader has only entries 2 and 3 in common with this log, and has committed a different
    # entry 5.
    bench.receive(
        {
            "type": "append_entries",
            "term": 2,
            "commit_index": 5,
            "prevLogIdx": 3,
            "prevLogTerm": 1,
            "entries": [],
        }
    )
    assert ours.safeguards._acks[Peer(OTHER)]["next_node_idx"] == 4
    assert ours.member.commit_index == 3


def test_a_committed_entry_is_never_truncated(ours: RaftNode) -> None:
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2, 3, commit_index=3)
    with pytest.raises(AssertionError):
        bench.receive(
            {
                "type": "append_entries",
                "term": 2,
                "commit_index": 1,
                "prevLogIdx": 1,
                "prevLogTerm": 0,
                "entries": [(bench.make_command(2), 2, 2)],
            }
        )


@pytest.mark.parametrize("previous", [1, 3, 4])
def test_follower_rejects_leader_whose_log_conflicts_with_compacted_entries(
    ours: RaftNode, previous: int
) -> None:
    """Two of the three voters were restored from old copies of their disks and have since committed
    different entries.
    """
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2, 3, 4, 5, commit_index=5)
    ours.journal.trim_to(4)
    entries = [(bench.make_command(i), i, 2) for i in range(previous + 1, 7)]
    message = {
        "type": "append_entries", "term": 2, "commit_index": 6,
        "prevLogIdx": previous, "prevLogTerm": 1 if previous == 1 else 2, "entries": entries,
    }  # fmt: skip
    with pytest.raises(EntriesLost):
        bench.receive(message)


def test_follower_replies_only_after_flushing_its_journal(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    states: list[bool] = []

    def send(_node: Peer, _message: dict[str, Any]) -> bool:
        states.append(bool(ours.journal._buffer))
        return True

    monkeypatch.setattr(ours.transport, "send", send)
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2, 3)
    assert ours.journal._buffer
    assert states == []
    bench.end_turn()
    bench.receive({"type": "request_vote", "term": 9, "last_log_index": 9, "last_log_term": 9})
    ours.election.on_peer_silent(Peer(OTHER))
    bench.receive({"type": "request_vote", "term": 9, "last_log_index": 9, "last_log_term": 9})
    assert states == [False, False]
    assert ours.journal.getVotedForNodeId() == OTHER


def test_voter_change_waits_until_the_previous_change_and_first_entry_of_the_term_are_committed(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unmodified PySyncObj accepted four voter changes before any of them was committed."""
    monkeypatch.setattr(ours.membership, "_has_caught_up", lambda _peer: True)
    Bench(ours, lambda _index: NO_OP).lead(term=1, last_index=2)
    settled: list[tuple[str, int]] = []
    for address in ("127.0.0.1:21", "127.0.0.1:22"):
        ours.membership.request(
            Change(
                address,
                monotonic() + 60,
                lambda _result, reason, address=address: settled.append((address, reason)),  # type: ignore[misc]
                is_addition=True,
            )
        )

    def step(commit_index: int) -> int:
        ours.member.commit_to(commit_index)
        ours.tick(0.0)
        ours.membership.step()
        return ours.journal.last_index

    assert step(1) == 2  # the first entry of the leader's term is not committed yet
    assert step(2) == 3
    assert step(2) == 3  # the first voter change is not committed yet
    assert len(ours.member.configuration.current) == 4
    assert step(3) == 4
    assert settled == [("127.0.0.1:21", Reason.SUCCESS)]
    assert len(ours.member.configuration.current) == 5


def test_follower_ignores_vote_requests_while_it_hears_from_the_leader(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    transport = SilentTransport()
    sent = transport.sent
    monkeypatch.setattr(ours.transport, "send", transport.send)
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2)
    last = {"last_log_index": 9, "last_log_term": 9}
    bench.receive({"type": "pre_vote", "term": 2, **last}, THIRD)
    bench.receive({"type": "request_vote", "term": 5, **last}, THIRD)
    assert sent == []
    assert ours.member.term == 1
    # Once the connection to the leader is lost, the follower votes again.
    ours.election.on_peer_silent(Peer(OTHER))
    bench.receive({"type": "pre_vote", "term": 2, **last}, THIRD)
    bench.receive({"type": "request_vote", "term": 2, **last}, THIRD)
    assert [message["type"] for message in sent] == ["pre_vote_ok", "response_vote"]


def test_leader_with_a_stale_term_is_sent_the_current_term(
    ours: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    transport = SilentTransport()
    sent = transport.sent
    monkeypatch.setattr(ours.transport, "send", transport.send)
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2, term=4)
    bench.append(2, term=3)
    assert sent == [{"type": "term_hint", "term": 4}]
    bench.receive({"type": "term_hint", "term": 6})
    assert (ours.member.term, ours.member.leader) == (6, None)


def test_pre_vote_does_not_change_the_term(ours: RaftNode) -> None:
    ours.member.election_deadline = 0.0
    ours.election.step(is_late=False)
    assert ours.member.term == 0
    assert not ours.election.may_campaign()  # PySyncObj's own election must not start yet
    ours.on_message(Peer(THIRD), {"type": "pre_vote_ok", "term": 1})
    ours.election.step(is_late=False)
    assert ours.election.may_campaign()


def test_pre_vote_from_a_non_voter_is_not_counted(ours: RaftNode) -> None:
    ours.member.election_deadline = 0.0
    ours.election.step(is_late=False)
    ours.on_message(Peer("127.0.0.1:99"), {"type": "pre_vote_ok", "term": 1})
    ours.election.step(is_late=False)
    assert not ours.election.may_campaign()


def test_command_fails_immediately_when_the_leader_is_unreachable(ours: RaftNode) -> None:
    settled: list[int] = []
    bench = Bench(ours, lambda index: stamped(unstamped(b"%d" % index), 0))
    bench.append(2)
    assert not ours.member.is_leader
    ours.proposals.queue.put(Submission(unstamped(b"x"), lambda _r, reason: settled.append(reason)))
    ours.tick(0.0)  # the leader is known, but there is no connection to it yet
    assert settled == []
    ours.transport._links[OTHER].close()  # the connection attempt fails
    ours.tick(0.0)
    assert settled == [Reason.MISSING_LEADER]


def missing_names() -> list[str]:
    """Return the SyncObj attributes that member.py uses but the installed PySyncObj lacks."""
    source = Path(member.__file__).read_text()
    names = re.findall(r"(?<!cube\.)raft\.(\w+)", source)
    names += [f"_SyncObj__{name}" for name in re.findall(r"_private\(\"(\w+)", source)]
    stock = StockCounter()
    return [name for name in names if not hasattr(stock, name)]


def test_private_pysyncobj_attributes_used_by_cube_exist_in_the_installed_release(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert VERSION == "0.3.17"
    assert missing_names() == [], "this release of pysyncobj no longer has them"
    monkeypatch.delattr(pysyncobj.SyncObj, "_SyncObj__doApplyCommand")
    assert missing_names() == ["_SyncObj__doApplyCommand"]


def test_only_one_module_uses_private_pysyncobj_attributes() -> None:
    package = Path(member.__file__).parent
    assert [path.name for path in package.rglob("*.py") if "_SyncObj__" in path.read_text()] == [
        "member.py"
    ]
