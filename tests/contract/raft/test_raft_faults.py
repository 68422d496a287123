"""Tests for in-process Raft under partitions, corruption, replica bugs and unknown peers."""

import asyncio
import shutil
import socket
import struct
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cube.model.errors import BadConfig, BadPacket, OutcomeUnknown, Unavailable
from cube.ports.log import Committed, RaftRole
from cube.raft import PySyncObjLog, RaftSettings
from cube.raft.commands import stamped, unstamped
from cube.raft.settings import LEADER_FALLBACK_MS
from cube.raft.storage.journal import FileJournal
from cube.raft.transport import wire
from tests.support.ports import free_port
from tests.support.raft.faults import Partition, node_of
from tests.support.raft_support import PROPOSE_MS, ListReplica, RealCluster, propose_until_committed
from tests.support.waiting import until


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RealCluster]:
    instance = RealCluster(tmp_path, RaftSettings(snapshot_tail=5, segment_bytes=1_000))
    yield instance
    await instance.close()


async def test_partitioned_follower_does_not_depose_leader_when_it_returns(
    cluster: RealCluster,
) -> None:
    """In unmodified PySyncObj, the follower would return with a higher term and force an election."""
    leader = await cluster.found(3)
    term = leader.status().term
    partition = Partition(node_of(cluster, 2))
    await until(lambda: not cluster.logs[2].status().quorum)
    await leader.propose(b"meanwhile", PROPOSE_MS)
    await asyncio.sleep(1.5)  # Wait long enough for several election attempts.
    assert cluster.logs[2].status().term == term
    partition.heal()
    assert await cluster.agree() == [b"meanwhile"]
    assert (cluster.leader_number(), leader.status().term) == (0, term)


async def test_partitioned_leader_steps_down_and_commits_nothing(
    cluster: RealCluster,
) -> None:
    """The old leader's uncommitted entry has an unknown outcome and is later overwritten."""
    leader = await cluster.found(3)
    await leader.propose(b"before", PROPOSE_MS)
    partition = Partition(node_of(cluster, 0))
    lost = asyncio.create_task(leader.propose(b"lost", PROPOSE_MS))
    await until(lambda: cluster.leaders() not in ([], [0]) and 0 not in cluster.leaders())
    await propose_until_committed(cluster.logs[1], b"after")
    assert leader.status().role is RaftRole.VOTER
    assert not leader.status().quorum
    partition.heal()
    with pytest.raises((OutcomeUnknown, Unavailable)):
        await lost
    assert await cluster.agree() == [b"before", b"after"]


async def test_slow_apply_does_not_trigger_election(cluster: RealCluster) -> None:
    """Members must keep exchanging messages even when applying committed entries takes more than 1.5 s."""
    leader = await cluster.found(3)
    term = leader.status().term
    count, each_s = 1_000, 0.002
    for replica in cluster.replicas.values():
        _slow_down(replica, each_s)
    assert count * each_s > LEADER_FALLBACK_MS / 1000
    await asyncio.gather(*(leader.propose(b"%d" % number, 60_000) for number in range(count)))
    assert len(await cluster.agree()) == count
    assert (cluster.leader_number(), leader.status().term) == (0, term)


def _slow_down(replica: ListReplica, each_s: float) -> None:
    apply = replica.apply

    def slowly(index: int, term: int, at_ms: int, data: bytes) -> object:
        time.sleep(each_s)
        return apply(index, term, at_ms, data)

    replica.apply = slowly  # type: ignore[method-assign]


async def test_lagging_member_catches_up_from_snapshot(cluster: RealCluster) -> None:
    leader = await cluster.found(3)
    await cluster.stop(2)
    # The snapshot exceeds the send window, so it is sent in several rounds.
    wanted = [bytes([i]) * 500_000 for i in range(20)]
    for data in wanted:
        await leader.propose(data, PROPOSE_MS)
    for number in (0, 1):
        await cluster.logs[number].compact()
    await until(lambda: all(node_of(cluster, n).journal.first_index > 15 for n in (0, 1)))
    wanted.append(b"after")
    await leader.propose(b"after", PROPOSE_MS)
    returned = await cluster.start(2)
    assert await cluster.agree() == wanted
    assert cluster.replicas[2].loads == 1
    assert len(returned.status().voters) == 3
    # The installed snapshot survives a restart.
    await cluster.stop(2)
    await cluster.start(2)
    assert await cluster.agree() == wanted


async def make_lagging_member(cluster: RealCluster) -> list[bytes]:
    """Start three members, stop member 2, and compact away the entries that member 2 missed."""
    leader = await cluster.found(3)
    await cluster.stop(2)
    wanted = [b"%d" % i for i in range(60)]
    for data in wanted:
        await leader.propose(data, PROPOSE_MS)
    for number in (0, 1):
        await cluster.logs[number].compact()
    await until(lambda: all(node_of(cluster, n).journal.first_index > 40 for n in (0, 1)))
    return wanted


async def test_member_keeps_acknowledging_entries_while_loading_snapshot(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With member 1 stopped, every commit needs the member that is loading the snapshot."""
    wanted = await make_lagging_member(cluster)
    is_loading, resume = threading.Event(), threading.Event()
    load = ListReplica.load

    def slow(replica: ListReplica, data: bytes, index: int) -> None:
        is_loading.set()
        assert resume.wait(30)
        load(replica, data, index)

    monkeypatch.setattr(ListReplica, "load", slow)
    returned = await cluster.start(2)
    await until(is_loading.is_set)
    await cluster.stop(1)
    leader = cluster.leader()
    wanted += [b"during", b"and more"]
    for data in wanted[-2:]:
        await leader.propose(data, PROPOSE_MS)
    term = leader.status().term
    assert returned.status().applied_index < 60
    assert cluster.replicas[2].payloads == [], "nothing is applied meanwhile"
    resume.set()
    assert await cluster.agree() == wanted
    assert leader.status().term == term
    assert cluster.replicas[2].loads == 1


async def test_crash_while_loading_snapshot_loses_no_entries(
    cluster: RealCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = await make_lagging_member(cluster)
    is_loading, resume = threading.Event(), threading.Event()

    def slow(_replica: ListReplica, _data: bytes, _index: int) -> None:
        is_loading.set()
        assert resume.wait(30)

    with monkeypatch.context() as hanging:
        hanging.setattr(ListReplica, "load", slow)
        await cluster.start(2)
        await until(is_loading.is_set)
        wanted.append(b"during")
        await cluster.leader().propose(b"during", PROPOSE_MS)
        shutil.copytree(tmp_path / "2", tmp_path / "killed")
        resume.set()
        await cluster.stop(2)
    shutil.rmtree(tmp_path / "2")
    shutil.move(tmp_path / "killed", tmp_path / "2")
    await cluster.start(2)
    assert await cluster.agree() == wanted


async def test_unreadable_snapshot_is_fatal_for_member(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The snapshot may come from a newer release or a bug. Continuing would make replicas diverge."""
    await make_lagging_member(cluster)

    def refuse(_replica: ListReplica, _data: bytes, _index: int) -> None:
        raise BadPacket("foreign")

    monkeypatch.setattr(ListReplica, "load", refuse)
    await cluster.start(2)
    await until(lambda: bool(cluster.fatal))
    assert str(cluster.fatal[0]) == "foreign"
    cluster.fatal.clear()


async def test_joining_member_receives_snapshot(cluster: RealCluster) -> None:
    leader = await cluster.found(1)
    wanted = [b"%d" % i for i in range(50)]
    for data in wanted:
        await leader.propose(data, PROPOSE_MS)
    await leader.compact()
    await until(lambda: node_of(cluster, 0).journal.first_index > 40)
    await cluster.join(1)
    assert await cluster.agree() == wanted
    assert cluster.replicas[1].loads == 1


async def test_crash_between_snapshot_and_journal_trim_loses_no_entries(
    cluster: RealCluster, tmp_path: Path
) -> None:
    """On restart, unmodified PySyncObj discarded entries that were acknowledged after the snapshot."""
    leader = await cluster.found(1)
    wanted = [b"%d" % i for i in range(50)]
    for data in wanted:
        await leader.propose(data, PROPOSE_MS)
    await cluster.stop(0)
    directory, before = tmp_path / "0", tmp_path / "before"
    shutil.copytree(directory, before)
    await cluster.start(0)
    await cluster.logs[0].compact()
    await until(lambda: node_of(cluster, 0).journal.first_index > 40)
    await cluster.stop(0)
    # Restore the untrimmed journal alongside the new snapshot.
    shutil.copy(directory / "snapshot", before / "snapshot")
    shutil.rmtree(directory)
    shutil.copytree(before, directory)
    await cluster.start(0)
    assert await cluster.agree() == wanted
    assert cluster.replicas[0].loads == 1
    # The opposite case: a snapshot was received, but the journal still predates it.
    await cluster.stop(0)
    shutil.rmtree(directory / "journal")
    journal = FileJournal(directory / "journal", fsync=False)
    journal.add(stamped(unstamped(b"0"), 0), 2, 1)
    journal._destroy()
    await cluster.start(0)
    assert await cluster.agree() == wanted
    await cluster.logs[0].propose(b"after", PROPOSE_MS)
    assert await cluster.agree() == [*wanted, b"after"]


async def test_member_with_damaged_snapshot_or_journal_fails_to_start(
    cluster: RealCluster, tmp_path: Path
) -> None:
    leader = await cluster.found(1)
    for i in range(40):
        await leader.propose(b"%d" % i, PROPOSE_MS)
    await leader.compact()
    await until(lambda: node_of(cluster, 0).journal.first_index > 30)
    await cluster.stop(0)
    directory = tmp_path / "0"
    segments = sorted((directory / "journal").iterdir())
    for path in (directory / "snapshot", segments[0], segments[-1], directory / "member"):
        original = path.read_bytes()
        path.write_bytes(bytes([original[0] ^ 1]) + original[1:])
        with pytest.raises(BadPacket):
            await cluster.start(0)
        path.write_bytes(original)
    (tmp_path / "0" / "snapshot").rename(tmp_path / "gone")
    with pytest.raises(BadPacket):  # The snapshot that precedes the journal is missing.
        await cluster.start(0)
    (tmp_path / "gone").rename(tmp_path / "0" / "snapshot")
    await cluster.start(0)
    assert len(await cluster.agree()) == 40


async def test_state_machine_exception_stops_the_raft_member_and_the_entry_is_not_retried(
    cluster: RealCluster,
) -> None:
    """Unmodified PySyncObj would retry the entry forever."""
    leader = await cluster.found(1)
    calls: list[int] = []

    def fail(index: int, term: int, at_ms: int, data: bytes) -> object:
        calls.append(index)
        raise ZeroDivisionError

    cluster.replicas[0].apply = fail  # type: ignore[method-assign]
    with pytest.raises(OutcomeUnknown):
        await leader.propose(b"x", PROPOSE_MS)
    with pytest.raises(Unavailable):
        await leader.propose(b"y", PROPOSE_MS)
    await cluster.stop(0)
    assert len(calls) == 1
    assert [type(error) for error in cluster.fatal] == [ZeroDivisionError]
    cluster.fatal.clear()


async def test_proposal_that_times_out_in_queue_is_never_applied(cluster: RealCluster) -> None:
    """The caller's deadline applies even while the Raft thread hangs."""
    leader = await cluster.found(1)
    apply = cluster.replicas[0].apply
    entered, release = threading.Event(), threading.Event()

    def hang(index: int, term: int, at_ms: int, data: bytes) -> object:
        entered.set()
        release.wait(10)
        return apply(index, term, at_ms, data)

    cluster.replicas[0].apply = hang  # type: ignore[method-assign]
    first = asyncio.create_task(leader.propose(b"first", 200))
    await until(entered.is_set)
    with pytest.raises(Unavailable):
        await leader.propose(b"second", 100)
    with pytest.raises(OutcomeUnknown):
        await first
    release.set()
    await leader.propose(b"third", PROPOSE_MS)
    assert await cluster.agree() == [b"first", b"third"]


async def test_member_fails_to_start_if_its_directory_or_address_conflicts_with_another_member(
    cluster: RealCluster, tmp_path: Path
) -> None:
    await cluster.found(1)

    def other(address: str, directory: Path) -> PySyncObjLog:
        replica = ListReplica("other")
        return PySyncObjLog(address, data_dir=directory, replica=replica, stamp=lambda: 0)

    with pytest.raises(Unavailable, match="in use"):
        await other(f"127.0.0.1:{free_port()}", tmp_path / "0").start()
    with pytest.raises(Unavailable, match="cannot listen"):
        await other(cluster.addresses[0], tmp_path / "other").start()
    with pytest.raises(BadConfig, match="loopback"):
        await other(f"0.0.0.0:{free_port()}", tmp_path / "third").start()
    await cluster.stop(0)
    with pytest.raises(BadConfig, match="belongs to"):
        await other(f"127.0.0.1:{free_port()}", tmp_path / "0").start()


def frame(message: dict[str, Any]) -> bytes:
    return wire.encode(message)


async def test_invalid_raft_connections_are_closed(cluster: RealCluster, tmp_path: Path) -> None:
    """The member must not execute or act on data from an unknown connection, and must not block on
    the connection.
    """
    leader = await cluster.found(2)
    address = cluster.addresses[0]
    host, port = address.rsplit(":", 1)
    hello = {"type": "hello", "sender": "127.0.0.1:9", "receiver": address, "cluster": "other"}
    vote = {"type": "request_vote", "term": 99, "last_log_index": 99, "last_log_term": 99}
    valid_hello = {**hello, "cluster": str(tmp_path)}
    pickled = b"cos\nsystem\n(S'touch %s'\ntR." % str(tmp_path / "run").encode()
    attempts = [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        struct.pack(">I", 57 << 20) + bytes(1000),
        struct.pack(">I", wire.HELLO_BYTES_MAX + 1) + bytes(1000),
        struct.pack(">I", len(pickled)) + pickled,
        frame(hello),
        frame(vote),
        frame({**valid_hello, "receiver": "127.0.0.1:1"}),
        frame({**valid_hello, "sender": "nonsense"}),
        frame({**valid_hello, "sender": address}),
        frame(valid_hello) + frame(valid_hello),
        frame(valid_hello) + struct.pack(">I", 4) + b"junk",
        frame(valid_hello) + frame({"type": "append_entries", "term": 99}),
    ]
    for attempt in attempts:
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(attempt)
        assert await asyncio.wait_for(reader.read(), 5) == b""
        writer.close()
    # Each connection was rejected immediately rather than timing out.
    assert node_of(cluster, 0).transport.refusals == len(attempts)
    assert not (tmp_path / "run").exists()
    await leader.propose(b"x", PROPOSE_MS)
    assert leader.status().term == 1
    assert await cluster.agree() == [b"x"]


async def test_peer_cannot_change_voters_by_forwarding_command(
    cluster: RealCluster, tmp_path: Path
) -> None:
    """Only calls to the leader's own Log interface can change the voters."""
    leader = await cluster.found(1)
    host, port = cluster.addresses[0].rsplit(":", 1)
    guest = f"127.0.0.1:{free_port()}"
    _, writer = await asyncio.open_connection(host, int(port))
    hello = {
        "type": "hello",
        "sender": guest,
        "receiver": cluster.addresses[0],
        "cluster": str(tmp_path),
    }
    command = b"\x02\x91\xad" + guest.encode()
    writer.write(frame(hello) + frame({"type": "apply_command", "command": command}))
    writer.write(frame({"type": "apply_command", "command": command, "request_id": 1}))
    await writer.drain()
    await until(lambda: node_of(cluster, 0).transport._inbound.get(guest) is not None)
    await leader.propose(b"x", PROPOSE_MS)
    assert len(leader.status().voters) == 1
    writer.close()


async def test_broken_connection_does_not_trigger_election(cluster: RealCluster) -> None:
    leader = await cluster.found(3)
    term = leader.status().term
    for _ in range(5):
        for number in (1, 2):
            links = node_of(cluster, number).transport._links
            sock = links[cluster.addresses[0]].sock
            if sock is not None:
                sock.shutdown(socket.SHUT_RDWR)
        await propose_until_committed(cluster.logs[1], b"x")
    await cluster.agree()
    assert (cluster.leader_number(), leader.status().term) == (0, term)


async def test_proposals_that_exceed_queue_capacity_are_rejected_rather_than_lost(
    cluster: RealCluster,
) -> None:
    leader = await cluster.found(1)
    tasks = [leader.propose(b"%d" % i, 20_000) for i in range(12_000)]
    results = await asyncio.gather(*tasks, return_exceptions=True)
    done = [r for r in results if isinstance(r, Committed)]
    refused = [r for r in results if isinstance(r, Unavailable)]
    assert len(done) + len(refused) == 12_000
    assert len(cluster.replicas[0].payloads) == len(done)
