"""Tests that Raft over TLS admits only valid members and keeps working while rejecting others."""

import asyncio
import contextlib
import shutil
import socketserver
import ssl
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.model.errors import BadConfig, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.ports.log import RaftRole
from cube.raft import PySyncObjLog, RaftSettings
from cube.raft.node import RaftNode
from cube.raft.transport import wire
from cube.raft.transport.links import Link
from cube.raft.transport.streams import TlsStream
from cube.raft.transport.transport import UNAUTHENTICATED_MAX
from cube.trust.adapters.tls import NodeTls, ca_only_context, unverified_context
from tests.support.ports import free_port
from tests.support.raft_support import PROPOSE_MS, ListReplica, RealCluster, propose_until_committed
from tests.support.raft_tls import Authority, MemberTls
from tests.support.waiting import until

DEADLINE_S = 10.0


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RealCluster]:
    instance = RealCluster(tmp_path, RaftSettings(snapshot_tail=5), has_tls=True)
    yield instance
    await instance.close()


def node_of(cluster: RealCluster, number: int) -> RaftNode:
    log = cluster.logs[number]
    assert isinstance(log, PySyncObjLog)
    assert log._thread.node is not None
    return log._thread.node


def link_of(cluster: RealCluster, number: int, to: int) -> Link:
    return node_of(cluster, number).transport._links[cluster.addresses[to]]


async def link_up(cluster: RealCluster, number: int, to: int) -> Link:
    """Wait until the link between the two members is up, and return it."""
    links, address = node_of(cluster, number).transport._links, cluster.addresses[to]
    await until(lambda: address in links and links[address].is_up)
    return links[address]


def recheck(cluster: RealCluster) -> None:
    for log in cluster.logs.values():
        assert isinstance(log, PySyncObjLog)
        log.recheck_peers()


def serial_of(stream: object) -> object:
    assert isinstance(stream, TlsStream)
    certificate = stream.connection.getpeercert()
    assert certificate is not None
    return certificate["serialNumber"]


def identity(cluster: RealCluster, name: str, authority: Authority | None = None) -> NodeTls:
    """Return TLS credentials for a node called `name`, signed by `authority` or the cluster's CA."""
    authority = authority or cluster.authority
    assert authority is not None
    directory = authority.node(cluster.directory / f"{name}-{id(authority)}", name)
    return NodeTls(directory, ClusterId(authority.cluster))


async def is_refused(
    cluster: RealCluster, context: ssl.SSLContext | None, hello: dict[str, object]
) -> bool:
    """Return True if member 0 disconnects a client that sends `hello` and requests a vote."""
    host, port = cluster.addresses[0].rsplit(":", 1)
    vote = {"type": "request_vote", "term": 99, "last_log_index": 99, "last_log_term": 99}
    full = {
        "type": "hello",
        "sender": f"127.0.0.1:{free_port()}",
        "receiver": cluster.addresses[0],
        "cluster": str(cluster.directory),
        **hello,
    }
    writer = None
    try:
        async with asyncio.timeout(DEADLINE_S):
            reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
            writer.write(wire.encode(full) + wire.encode({**vote, "transfer": True}))
            return await reader.read() == b""
    except TimeoutError:
        return False
    except OSError:
        return True
    finally:
        if writer is not None:
            writer.transport.abort()


async def test_all_raft_connections_use_tls_1_3(cluster: RealCluster) -> None:
    leader = await cluster.found(3)
    await leader.propose(b"x", PROPOSE_MS)
    for number in range(3):
        for other in {0, 1, 2} - {number}:
            link = await link_up(cluster, number, other)
            assert isinstance(link.stream, TlsStream)
            assert link.stream.connection.version() == "TLSv1.3"
            assert link.node_id == f"node-{other}"
            transport, address = node_of(cluster, number).transport, cluster.addresses[other]
            await until(lambda t=transport, a=address: a in t._inbound)  # type: ignore[misc]
            assert transport._inbound[address].node_id == f"node-{other}"
    assert await cluster.agree() == [b"x"]


async def test_unauthorised_peers_are_rejected_without_disrupting_cluster(
    cluster: RealCluster,
) -> None:
    leader = await cluster.found(3)
    term = leader.status().term
    assert cluster.authority is not None
    elsewhere = Authority("cluster-2")
    elsewhere.key, elsewhere.pem = cluster.authority.key, cluster.authority.pem
    old = identity(cluster, "old").raft_client
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    cluster.roster.removed.add(NodeId("removed"))
    foreign_ca_client = identity(cluster, "node-1", Authority()).raft_client
    foreign_ca_client.verify_mode = ssl.CERT_NONE  # The client accepts any server certificate.
    member = identity(cluster, "node-4").raft_client
    at_1 = {"sender": cluster.addresses[1]}
    invalid_clients: dict[str, tuple[ssl.SSLContext | None, dict[str, object]]] = {
        "without TLS": (None, {"node": "node-1"}),
        "without a certificate": (ca_only_context(cluster.authority.pem), {}),
        "without a certificate or a CA": (unverified_context(), {}),
        "another CA": (foreign_ca_client, {"node": "node-1", **at_1}),
        "another cluster": (identity(cluster, "node-1", elsewhere).raft_client, {"node": "node-1"}),
        "an old TLS": (old, {"node": "old"}),
        "a removed node": (identity(cluster, "removed").raft_client, {"node": "removed"}),
        "another node's name": (member, {"node": "node-1", **at_1}),
        "no name": (member, {}),
        "another node's address": (member, {"node": "node-4", **at_1}),
        "another cluster's name": (member, {"node": "node-4", "cluster": "other"}),
    }
    for kind, (context, hello) in invalid_clients.items():
        assert await is_refused(cluster, context, hello), kind
    # As a control, check that a peer with valid credentials is admitted.
    assert not await is_refused_soon(cluster, member, {"node": "node-4"})
    await leader.propose(b"x", PROPOSE_MS)
    assert (cluster.leader_number(), leader.status().term) == (0, term)
    assert await cluster.agree() == [b"x"]


async def is_refused_soon(
    cluster: RealCluster, context: ssl.SSLContext, hello: dict[str, object]
) -> bool:
    """Return True if member 0 does not register a client that sends `hello` as a peer."""
    sender = f"127.0.0.1:{free_port()}"
    attempt = asyncio.create_task(is_refused(cluster, context, {**hello, "sender": sender}))
    with contextlib.suppress(TimeoutError):
        await until(lambda: sender in node_of(cluster, 0).transport._inbound, DEADLINE_S)
    is_admitted = sender in node_of(cluster, 0).transport._inbound
    attempt.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await attempt
    return not is_admitted


async def test_voter_whose_data_was_erased_cannot_rejoin_at_its_old_address(
    cluster: RealCluster,
) -> None:
    """After its data is erased, the node has no record of its votes or log entries, and has a new
    node id.
    """
    leader = await cluster.found(3)
    await leader.propose(b"kept", PROPOSE_MS)
    await cluster.stop(2)
    shutil.rmtree(cluster.directory / "2")
    authority, address = cluster.authority, cluster.addresses[2]
    assert authority is not None
    log = PySyncObjLog(
        address,
        data_dir=cluster.directory / "2",
        replica=ListReplica("wiped"),
        stamp=lambda: 0,
        members=(cluster.addresses[0], cluster.addresses[1]),
        cluster=str(cluster.directory),
        tls=MemberTls(cluster.directory / "trust-new", authority, "node-new", cluster.roster),
    )
    await log.start()
    try:
        # Wait until the node whose data was erased has been rejected several times.
        await until(lambda: node_of(cluster, 0).transport.refusals >= 5)
        assert not link_of(cluster, 0, 2).is_up
        assert not node_of(cluster, 0).transport.is_up(link_of(cluster, 0, 2).peer)
        assert log.status().leader is None
        await leader.propose(b"without it", PROPOSE_MS)
        # With the leader stopped, a vote from the node whose data was erased would be enough for a
        # majority.
        await cluster.stop(0)
        with pytest.raises(Unavailable):
            await cluster.logs[1].barrier(3_000)
        assert cluster.logs[1].status().role is RaftRole.VOTER
        await cluster.start(0)
        await propose_until_committed(cluster.logs[1], b"after")
        assert await cluster.agree() == [b"kept", b"without it", b"after"]
    finally:
        await log.stop()
    assert log.status().applied_index <= 1


async def test_burst_of_trust_changes_checks_each_connection_once(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.found(2)
    assert isinstance(leader, PySyncObjLog)
    link, checked = await link_up(cluster, 0, 1), list[object]()

    def is_admitted(connection: object) -> bool:
        checked.append(connection)
        return True

    def request_rechecks(node: RaftNode) -> None:
        for _ in range(20):
            node.transport.recheck_peers()

    monkeypatch.setattr(node_of(cluster, 0).transport, "_is_still_admitted", is_admitted)
    leader._thread.call(request_rechecks)
    await propose_until_committed(leader, b"after the checks")
    await until(lambda: link in checked)
    assert checked.count(link) == 1


async def test_removed_node_is_disconnected_immediately(cluster: RealCluster) -> None:
    leader = await cluster.found(3)
    await leader.remove_voter(cluster.addresses[2], PROPOSE_MS)
    transport, address = node_of(cluster, 0).transport, cluster.addresses[2]
    # The node stays connected as a learner, so that it can forward proposals.
    await until(lambda: cluster.logs[2].status().role is RaftRole.LEARNER)
    await propose_until_committed(cluster.logs[2], b"heard")
    cluster.cut.add(2)
    cluster.roster.removed.add(NodeId("node-2"))
    recheck(cluster)
    await until(lambda: cluster.followers[2].source is None)
    await until(lambda: address not in transport._links and address not in transport._inbound)
    await leader.propose(b"not heard", PROPOSE_MS)
    refusals = transport.refusals
    # The removed node keeps trying to reconnect.
    await until(lambda: transport.refusals >= refusals + 3)
    assert address not in transport._links
    assert cluster.replicas[2].payloads == [b"heard"]
    await cluster.stop(2)


async def test_renewed_certificate_is_used_for_new_connections(cluster: RealCluster) -> None:
    leader = await cluster.found(2)
    before = serial_of((await link_up(cluster, 0, 1)).stream)
    tls = node_of(cluster, 1).transport.tls
    assert isinstance(tls, MemberTls)
    assert cluster.authority is not None
    cluster.authority.node(cluster.directory / "trust-1", "node-1")
    tls.node.renew()
    assert serial_of(link_of(cluster, 0, 1).stream) == before
    await cluster.stop(1)
    await until(lambda: not link_of(cluster, 0, 1).is_up)
    await cluster.start(1)
    assert serial_of((await link_up(cluster, 0, 1)).stream) != before
    await propose_until_committed(leader, b"x")


async def test_member_can_listen_on_different_address_than_it_advertises(
    cluster: RealCluster,
) -> None:
    address = cluster.addresses[0] = f"127.0.0.1:{free_port()}"
    log = PySyncObjLog(
        address,
        data_dir=cluster.directory / "0",
        replica=ListReplica("replica-0"),
        stamp=lambda: 0,
        cluster=str(cluster.directory),
        tls=cluster.tls_of(0),
        listen_at=address.replace("127.0.0.1", "0.0.0.0"),
    )
    await log.start()
    cluster.logs[0] = log
    await until(lambda: log.status().role is RaftRole.LEADER and log.status().ready)
    await cluster.join(1)
    await propose_until_committed(cluster.logs[1], b"x")


async def test_raft_listener_on_all_interfaces_requires_tls_and_specific_advertised_address(
    cluster: RealCluster, tmp_path: Path
) -> None:
    port = free_port()
    cluster.addresses[0] = f"127.0.0.1:{port}"

    async def start(address: str, listen_at: str, tls: MemberTls | None) -> None:
        log = PySyncObjLog(
            address,
            data_dir=tmp_path / "other",
            replica=ListReplica("other"),
            stamp=lambda: 0,
            tls=tls,
            listen_at=listen_at,
        )
        try:
            await log.start()
        finally:
            await log.stop()
            shutil.rmtree(tmp_path / "other", ignore_errors=True)

    tls = cluster.tls_of(0)
    with pytest.raises(BadConfig, match="loopback"):
        await start(f"127.0.0.1:{port}", f"0.0.0.0:{port}", None)
    with pytest.raises(BadConfig, match="cannot connect to"):
        await start(f"0.0.0.0:{port}", f"0.0.0.0:{port}", tls)
    with pytest.raises(Unavailable, match="cannot listen"):
        await start(f"127.0.0.1:{port}", "no address", tls)
    await start(f"127.0.0.1:{port}", f"0.0.0.0:{port}", tls)


async def test_many_stalled_handshakes_do_not_lock_out_members(cluster: RealCluster) -> None:
    leader = await cluster.found(3)
    await cluster.stop(2)
    host, port = cluster.addresses[0].rsplit(":", 1)
    transport = node_of(cluster, 0).transport
    stalled = []
    try:
        for _ in range(UNAUTHENTICATED_MAX + 50):
            connection = await asyncio.open_connection(host, int(port))
            # Send only the start of a TLS handshake.
            connection[1].write(b"\x16\x03\x01\x02\x00\x01")
            stalled.append(connection)
        reader, _ = stalled[0]
        async with asyncio.timeout(DEADLINE_S):
            # The oldest connection is dropped long before its timeout.
            assert await reader.read() == b""
        assert len(transport._unauthenticated) <= UNAUTHENTICATED_MAX
        await cluster.start(2)
        await leader.propose(b"x", PROPOSE_MS)
        assert await cluster.agree() == [b"x"]
    finally:
        for _, writer in stalled:
            writer.transport.abort()


@contextlib.asynccontextmanager
async def impostor_at(address: str, context: ssl.SSLContext | None) -> AsyncIterator[list[bytes]]:
    """Accept connections without answering, and yield a list of what each of them sent.

    This uses threads, because an asyncio server leaks a connection that is still in its handshake.
    """
    received: list[bytes] = []

    class Listener(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            peer = self.request
            peer.settimeout(3 * DEADLINE_S)
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                if context is not None:
                    peer = stack.enter_context(
                        context.wrap_socket(peer, server_side=True, do_handshake_on_connect=False)
                    )
                received.append(stack.enter_context(peer.makefile("rb")).read())

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = True

    host, port = address.rsplit(":", 1)
    server = Server((host, int(port)), Listener)
    threading.Thread(target=server.serve_forever).start()
    try:
        yield received
    finally:
        await asyncio.to_thread(server.shutdown)
        await asyncio.to_thread(server.server_close)


async def test_impostor_at_member_address_receives_no_raft_messages(cluster: RealCluster) -> None:
    """The test uses an impostor that never responds and one with a certificate from another CA."""
    leader = await cluster.found(3)
    term = leader.status().term
    await cluster.stop(2)
    transport = node_of(cluster, 0).transport
    impostor = identity(cluster, "node-2", Authority()).server
    impostor.verify_mode = ssl.CERT_NONE
    for context in (None, impostor):
        refusals = transport.refusals
        async with impostor_at(cluster.addresses[2], context) as received:
            if context is None:
                # Wait until the member times out and reconnects.
                await until(lambda: len(received) >= 2, 30)
                # The impostor received nothing but TLS handshake messages.
                assert all(data[:1] == b"\x16" for data in received)
            else:
                await until(lambda seen=refusals: transport.refusals >= seen + 3)  # type: ignore[misc]
                assert not any(received)
            assert not link_of(cluster, 0, 2).is_up
            await leader.propose(b"meanwhile", PROPOSE_MS)
    await cluster.start(2)
    assert await cluster.agree() == [b"meanwhile", b"meanwhile"]
    assert (cluster.leader_number(), leader.status().term) == (0, term)


async def test_revalidating_peers_disconnects_only_those_that_are_no_longer_trusted(
    cluster: RealCluster,
) -> None:
    """Peers stop being trusted when the CA that signed their certificates is replaced."""
    leader = await cluster.found(3)
    await leader.propose(b"x", PROPOSE_MS)
    member = identity(cluster, "thief").raft_client
    assert not await is_refused_soon(cluster, member, {"node": "thief"})
    transport = node_of(cluster, 0).transport
    tls = transport.tls
    assert isinstance(tls, MemberTls)
    links = {address: link.sock for address, link in transport._links.items() if link.is_up}
    attempt = asyncio.create_task(
        is_refused(cluster, member, {"node": "thief", "sender": "127.0.0.1:1"})
    )
    await until(lambda: "127.0.0.1:1" in transport._inbound)
    tls.node._rejection_reason = lambda node_id, _key, _der: "out" if node_id == "thief" else ""
    recheck(cluster)
    assert await attempt
    assert {address: transport._links[address].sock for address in links} == links
    assert await is_refused(cluster, member, {"node": "thief", "sender": "127.0.0.1:1"})
    await leader.propose(b"y", PROPOSE_MS)
    assert await cluster.agree() == [b"x", b"y"]


async def test_revalidating_peers_persists_commit_index_immediately(
    cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the commit index were not saved, a crash would undo a node's removal, and the restarted
    member would admit the removed node.
    """
    leader = await cluster.found(3)
    journal = node_of(cluster, 0).journal
    monkeypatch.setattr(type(journal), "onOneSecondTimer", lambda _: None)
    await leader.propose(b"removal", PROPOSE_MS)
    committed = journal.getRaftCommitIndex()
    recheck(cluster)
    await until(lambda: journal._commit_index_written >= committed and not journal._buffer)
