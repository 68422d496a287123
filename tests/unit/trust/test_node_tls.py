"""Tests for TLS handshakes over real sockets: authentication, identity and renewal."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.model.errors import BadPacket, Unavailable
from cube.trust.adapters import tls
from cube.trust.adapters.authority import make_key
from cube.trust.adapters.tls import NodeTls, ca_only_context, unverified_context
from tests.support.trust.node_tls import CLUSTER, Authority, now_ms

DAY_MS = 86_400_000
DEADLINE_S = 10.0


@contextlib.asynccontextmanager
async def server(node: NodeTls, context: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Yield the port of a server that replies with each peer's node id or a rejection."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            reply = str(node.peer(writer.get_extra_info("ssl_object")).node_id)
        except BadPacket as error:
            reply = f"no: {error}"
        with contextlib.suppress(OSError):
            writer.write(reply.encode() + b"\n")
            await writer.drain()
            writer.close()
            await writer.wait_closed()

    listening = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context or node.server)
    async with listening:
        yield listening.sockets[0].getsockname()[1]


async def ask(port: int, context: ssl.SSLContext) -> tuple[str, ssl.SSLObject]:
    """Return the server's reply and the TLS connection.

    Raise OSError (or its subclass ssl.SSLError) if the connection is rejected.
    """
    async with asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        try:
            reply = await reader.readline()
        finally:
            writer.transport.abort()
            with contextlib.suppress(
                OSError
            ):  # Close the connection before the event loop closes, to avoid leaking a transport.
                await writer.wait_closed()
        if not reply:
            raise ConnectionResetError("hung up")
        return reply.decode().strip(), writer.get_extra_info("ssl_object")


async def test_two_nodes_authenticate_each_other(tmp_path: Path) -> None:
    ca = Authority()
    a, b = (NodeTls(ca.node(tmp_path / name, name), CLUSTER) for name in "ab")
    async with server(a) as port:
        reply, connection = await ask(port, b.client)
    assert reply == "b"
    assert a.peer(connection) == b.peer(connection)
    assert b.peer(connection).node_id == "a"
    assert connection.version() == "TLSv1.3"


async def test_handshake_fails_without_a_valid_cluster_certificate_or_tls_1_3(
    tmp_path: Path,
) -> None:
    ca, other = Authority(), Authority()
    a = NodeTls(ca.node(tmp_path / "a", "a"), CLUSTER)
    foreign_node = NodeTls(other.node(tmp_path / "s", "a"), CLUSTER)
    past = now_ms() - 91 * DAY_MS
    expired = NodeTls(ca.node(tmp_path / "e", "e", at_ms=past), CLUSTER)
    future = NodeTls(ca.node(tmp_path / "f", "f", at_ms=now_ms() + 400 * DAY_MS), CLUSTER)
    old = NodeTls(ca.node(tmp_path / "o", "o"), CLUSTER).client.now
    old.minimum_version = ssl.TLSVersion.TLSv1_2
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with server(a) as port:
        for context in (
            ca_only_context(ca.pem),
            unverified_context(),
            foreign_node.client,
            expired.client,
            future.client,
            old,
        ):
            with pytest.raises(OSError):
                await ask(port, context)
    for node in (foreign_node, expired, future):
        async with server(node) as port:
            with pytest.raises(ssl.SSLError):
                await ask(port, a.client)


async def test_certificate_signed_by_a_node_certificate_is_rejected(tmp_path: Path) -> None:
    ca = Authority()
    a = NodeTls(ca.node(tmp_path / "a", "a"), CLUSTER)
    evil = ca.node(tmp_path / "evil", "evil")
    sub = Authority()
    sub.key, sub.pem = (evil / tls.KEY).read_text(), (evil / tls.CERTIFICATE).read_text()
    forged = sub.node(tmp_path / "forged", "leader")
    chain = (forged / tls.CERTIFICATE).read_text() + sub.pem
    (forged / tls.CERTIFICATE).write_text(chain)
    (forged / tls.CA).write_text(ca.pem)
    client = NodeTls(forged, CLUSTER).client
    async with server(a) as port:
        with pytest.raises(OSError):
            await ask(port, client)


async def test_certificate_of_another_cluster_is_rejected_despite_the_same_ca(
    tmp_path: Path,
) -> None:
    ca = Authority()
    a = NodeTls(ca.node(tmp_path / "a", "a"), CLUSTER)
    b = NodeTls(ca.node(tmp_path / "b", "b", cluster="cluster-2"), CLUSTER)
    async with server(a) as port:
        assert (await ask(port, b.client))[0] == "no: the certificate belongs to another cluster"


async def test_api_accepts_users_without_a_certificate_and_identifies_nodes(tmp_path: Path) -> None:
    ca, other = Authority(), Authority()
    a, b = (NodeTls(ca.node(tmp_path / name, name), CLUSTER) for name in "ab")
    foreign_node = NodeTls(other.node(tmp_path / "s", "s"), CLUSTER)
    foreign_node.client.now.check_hostname = False
    foreign_node.client.now.verify_mode = ssl.CERT_NONE
    async with server(a, a.api_server) as port:
        assert (await ask(port, ca_only_context(ca.pem)))[0] == "no: the peer sent no certificate"
        assert (await ask(port, b.client))[0] == "b"
        with pytest.raises(OSError):
            await ask(port, foreign_node.client)
        # This context verifies the host name, as curl --cacert does.
        users = ssl.create_default_context(cadata=ca.pem)
        assert (await ask(port, users))[0].startswith("no:")


async def test_renewed_certificate_is_presented_without_a_restart(tmp_path: Path) -> None:
    ca = Authority()
    a, b = (NodeTls(ca.node(tmp_path / name, name), CLUSTER) for name in "ab")
    async with server(a) as port:
        _, before = await ask(port, b.client)
        ca.node(tmp_path / "a", "a")
        a.renew()
        _, after = await ask(port, b.client)
    first, second = before.getpeercert(), after.getpeercert()
    assert first is not None and second is not None
    assert first["serialNumber"] != second["serialNumber"]


async def test_renewal_replaces_raft_tls_contexts_instead_of_mutating_them(tmp_path: Path) -> None:
    """With OpenSSL 3.0, changing a context while another thread connects crashes the process."""
    ca = Authority()
    a, b = (NodeTls(ca.node(tmp_path / name, name), CLUSTER) for name in "ab")
    old = a.raft_server, a.raft_client
    async with server(a, a.raft_server) as port:
        _, before = await ask(port, b.raft_client)
    ca.node(tmp_path / "a", "a")
    a.renew()
    assert old[0] is not a.raft_server and old[1] is not a.raft_client
    async with server(a, old[0]) as port:
        _, still = await ask(port, b.raft_client)
    async with server(a, a.raft_server) as port:
        reply, after = await ask(port, b.raft_client)
    shown = [connection.getpeercert() for connection in (before, still, after)]
    serials = [one and one["serialNumber"] for one in shown]
    assert reply == "b"
    assert serials[0] == serials[1] != serials[2]


def test_missing_or_mismatched_tls_files_are_reported(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match=r"ca\.crt"):
        NodeTls(tmp_path, CLUSTER)
    ca = Authority()
    directory = ca.node(tmp_path / "a", "a")
    (directory / tls.KEY).write_text(make_key())
    with pytest.raises(Unavailable, match=r"node\.crt"):
        NodeTls(directory, CLUSTER)
    with pytest.raises(BadPacket):
        ca_only_context("no certificate")


async def test_ca_is_trusted_only_while_it_is_in_the_ca_file(tmp_path: Path) -> None:
    """This also applies to servers and clients that were created before the file changed."""
    old, new = Authority(), Authority()
    a, b = (NodeTls(old.node(tmp_path / name, name), CLUSTER) for name in "ab")
    thief = NodeTls(old.node(tmp_path / "thief", "b"), CLUSTER)
    thief.client.now.check_hostname, thief.client.now.verify_mode = False, ssl.CERT_NONE
    thief_server = NodeTls(old.node(tmp_path / "server", "a"), CLUSTER)
    async with server(a) as port, server(a, a.api_server) as api, server(thief_server) as fake:
        for name, node in (("a", a), ("b", b)):
            (tmp_path / name / tls.CA).write_text(new.pem + old.pem)
            node.renew()
            assert (await ask(port, b.client))[0] == "b"
        assert (await ask(fake, b.client))[0] == "b"
        for name, node in (("a", a), ("b", b)):
            new.node(tmp_path / name, name)
            (tmp_path / name / tls.CA).write_text(new.pem + old.pem)
            node.renew()
            assert (await ask(port, b.client))[0] == "b"
        assert (await ask(port, thief.client))[0] == "b"
        for name, node in (("a", a), ("b", b)):
            (tmp_path / name / tls.CA).write_text(new.pem)
            node.renew()
            assert (await ask(port, b.client))[0] == (await ask(api, b.client))[0] == "b"
        for server_port in (port, api):
            with pytest.raises(OSError):
                await ask(server_port, thief.client)
        with pytest.raises(ssl.SSLError):
            await ask(fake, b.client)


async def test_peer_is_rejected_when_the_identity_callback_rejects_it(tmp_path: Path) -> None:
    ca = Authority()
    objections: dict[str, str] = {}
    a = NodeTls(
        ca.node(tmp_path / "a", "a"),
        CLUSTER,
        lambda node_id, _key, _der: objections.get(node_id, ""),
    )
    b = NodeTls(ca.node(tmp_path / "b", "b"), CLUSTER)
    async with server(a) as port:
        assert (await ask(port, b.client))[0] == "b"
        objections["b"] = "not the key of node b"
        assert (await ask(port, b.client))[0] == "no: not the key of node b"
