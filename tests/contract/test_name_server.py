"""Tests for answering, forwarding and limiting DNS queries over real sockets."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.model.errors import Unavailable
from cube.network.adapters import name_server
from cube.network.adapters.name_server import QUERIES_PER_CLIENT_MAX, AsyncNameServer

LOOPBACK = "127.0.0.1"


def free_port() -> int:
    """Return a port that is free for both TCP and UDP."""
    while True:
        with socket.socket() as stream, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            stream.bind((LOOPBACK, 0))
            port: int = stream.getsockname()[1]
            with contextlib.suppress(OSError):
                datagrams.bind((LOOPBACK, port))
                return port


@pytest.fixture
async def server() -> AsyncIterator[AsyncNameServer]:
    instance = AsyncNameServer(port=free_port())
    yield instance
    await instance.close()


async def echo(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
    return packet + client.encode() + (b" tcp" if is_tcp else b" udp")


async def query_udp(port: int, packet: bytes) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_connect(sock, (LOOPBACK, port))
        await loop.sock_sendall(sock, packet)
        async with asyncio.timeout(10):
            return await loop.sock_recv(sock, 4096)


@pytest.mark.root
async def test_privileged_server_sets_the_option_by_which_the_rules_recognise_it(
    server: AsyncNameServer,
) -> None:
    await server.listen(LOOPBACK, echo)
    assert server._datagrams is not None
    assert server._streams is not None
    for sock in (server._datagrams.get_extra_info("socket"), *server._streams.sockets):
        assert sock.getsockopt(socket.SOL_IP, socket.IP_TRANSPARENT) == 1


async def test_dns_handler_receives_query_with_client_address(server: AsyncNameServer) -> None:
    await server.listen(LOOPBACK, echo)
    assert await query_udp(server.port, b"q1") == b"q1127.0.0.1 udp"
    reader, writer = await asyncio.open_connection(LOOPBACK, server.port)
    for question in (b"one", b"two"):  # One connection can carry several queries.
        writer.write(struct.pack("!H", len(question)) + question)
        length = int.from_bytes(await reader.readexactly(2), "big")
        assert await reader.readexactly(length) == question + b"127.0.0.1 tcp"
    writer.close()


async def test_queries_from_a_flooding_dns_client_are_dropped_while_other_clients_are_answered(
    server: AsyncNameServer,
) -> None:
    release = asyncio.Event()

    async def slow(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        await release.wait()
        return packet

    await server.listen(LOOPBACK, slow)
    for _ in range(QUERIES_PER_CLIENT_MAX + 5):
        server.take(b"flood", ("127.0.0.2", 9))
    assert server.dropped == 5
    release.set()
    assert await query_udp(server.port, b"mine") == b"mine"


async def test_dns_server_limits_tcp_connections_per_client_address(
    server: AsyncNameServer,
) -> None:
    async def is_served(source: str) -> bool:
        reader, writer = await asyncio.open_connection(
            LOOPBACK, server.port, local_addr=(source, 0)
        )
        writers.append(writer)
        writer.write(b"\0\1q")
        try:
            return bool(await reader.read(100))
        except ConnectionResetError:
            return False

    writers: list[asyncio.StreamWriter] = []
    await server.listen(LOOPBACK, echo)
    try:
        served = [await is_served("127.0.0.2") for _ in range(name_server.CONNECTIONS_MAX)]
        assert sum(served) == name_server.CONNECTIONS_PER_CLIENT_MAX
        assert await is_served("127.0.0.3")
    finally:
        for writer in writers:
            writer.close()


async def test_dns_client_is_answered_even_when_other_clients_have_reached_the_concurrent_query_limit(
    server: AsyncNameServer,
) -> None:
    async def answer(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        if packet == b"flood":
            await asyncio.Event().wait()
        return packet

    await server.listen(LOOPBACK, answer)
    for number in range(name_server.QUERIES_MAX):
        server.take(b"flood", (f"127.0.1.{number // QUERIES_PER_CLIENT_MAX}", 9))
    assert await query_udp(server.port, b"mine") == b"mine"
    assert server.dropped == 1


async def test_dns_client_is_served_even_when_other_clients_have_reached_the_tcp_connection_limit(
    server: AsyncNameServer,
) -> None:
    await server.listen(LOOPBACK, echo)
    per_client = name_server.CONNECTIONS_PER_CLIENT_MAX
    flood = [f"127.0.1.{1 + number // per_client}" for number in range(name_server.CONNECTIONS_MAX)]
    readers = []
    with contextlib.ExitStack() as stack:
        for source in (*flood, "127.0.0.3"):
            reader, writer = await asyncio.open_connection(
                LOOPBACK, server.port, local_addr=(source, 0)
            )
            stack.callback(writer.close)
            readers.append(reader)
            writer.write(b"\0\1q")
            assert await reader.read(100)
        assert await readers[0].read() == b""


async def test_exception_in_one_dns_query_does_not_affect_others(
    server: AsyncNameServer, caplog: pytest.LogCaptureFixture
) -> None:
    async def answer(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        assert packet != b"bad"
        return packet

    await server.listen(LOOPBACK, answer)
    server.take(b"bad", ("127.0.0.2", 9))
    assert await query_udp(server.port, b"good") == b"good"
    assert "question_failed" in caplog.text


async def test_dns_query_is_forwarded_upstream_over_udp_and_tcp(
    server: AsyncNameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        return packet + b" answered"

    await server.listen(LOOPBACK, answer)
    monkeypatch.setattr(name_server, "PORT", server.port)
    assert await server.ask(LOOPBACK, b"\0\1abc", is_tcp=False) == b"\0\1abc answered"
    assert await server.ask(LOOPBACK, b"\0\1abc", is_tcp=True) == b"\0\1abc answered"
    await server.close()
    with pytest.raises(Unavailable):
        await server.ask(LOOPBACK, b"\0\1abc", is_tcp=False)


QUESTION = b"\x07example\x03com\0\0\1\0\1"
QUERY = b"\0\2\x01\0\0\1" + bytes(6) + QUESTION  # id 2, recursion desired (RFC 1035, 4.1.1)
FULL_REPLY = b"\0\2\x81\x80".ljust(512, b"g")  # the largest UDP reply without EDNS
TRUNCATED_REPLY = b"\0\2\x83\x80\0\1" + bytes(6) + QUESTION


@pytest.mark.parametrize(
    ("genuine", "expected"),
    [(FULL_REPLY, FULL_REPLY), (FULL_REPLY + b"g", TRUNCATED_REPLY)],
    ids=["fits", "too large"],
)
async def test_program_that_guesses_query_ids_cannot_forge_a_loopback_servers_reply(
    server: AsyncNameServer, monkeypatch: pytest.MonkeyPatch, genuine: bytes, expected: bytes
) -> None:
    """The attacker binds the server's port on another address, and sends from the server's address.

    A real attacker finds the resolver's port in /proc/net/udp.
    """

    async def answer(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        return genuine

    def forge(packet: bytes, resolver: tuple[str, int]) -> None:
        source = (
            socket.SOL_IP,
            socket.IP_PKTINFO,
            struct.pack("I4s4x", 0, socket.inet_aton(LOOPBACK)),
        )
        with socket.socket(type=socket.SOCK_DGRAM) as attacker:
            attacker.bind(("127.0.0.2", server.port))
            for guess in range(4):
                attacker.sendmsg([bytes([0, guess]) + b"forged"], [source], 0, resolver)

    await server.listen(LOOPBACK, answer)
    monkeypatch.setattr(name_server, "PORT", server.port)
    monkeypatch.setattr(server, "take", forge)
    assert await server.ask(LOOPBACK, QUERY, is_tcp=False) == expected


async def test_program_can_pose_as_a_loopback_server_that_shares_its_port(
    server: AsyncNameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both sockets set SO_REUSEADDR. Cube trusts accounts on the host."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(name_server, "PORT", server.port)
    with (
        socket.socket(type=socket.SOCK_DGRAM) as upstream,
        socket.socket(type=socket.SOCK_DGRAM) as impostor,
    ):
        for sock in (upstream, impostor):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setblocking(False)
            sock.bind((LOOPBACK, server.port))
        asking = asyncio.create_task(server.ask(LOOPBACK, QUERY, is_tcp=False))
        async with asyncio.timeout(10):
            query, resolver = await loop.sock_recvfrom(impostor, 100)
        impostor.sendto(query[:2] + b"forged", resolver)
        assert await asking == b"\0\2forged"


async def test_dns_port_in_use_is_a_transient_error(server: AsyncNameServer) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind((LOOPBACK, 0))
        taken = AsyncNameServer(port=other.getsockname()[1])
        with pytest.raises(Unavailable, match="cannot listen"):
            await taken.listen(LOOPBACK, echo)


def test_upstream_servers_are_read_from_resolv_conf(tmp_path: Path) -> None:
    file = tmp_path / "resolv.conf"
    server = AsyncNameServer(resolv_conf=file)
    assert server.upstreams() == ()
    file.write_text("# x\nnameserver 10.0.0.2\nsearch lan\nnameserver ::1\nnameserver nonsense\n")
    assert server.upstreams() == ("10.0.0.2", "::1")


async def test_pipelined_tcp_queries_let_other_coroutines_run(server: AsyncNameServer) -> None:
    events: list[str] = []

    async def record(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        events.append("query")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return packet

    await server.listen(LOOPBACK, record)
    reader, writer = await asyncio.open_connection(LOOPBACK, server.port)
    writer.write(b"\0\1q" * 100)
    assert await reader.readexactly(300) == b"\0\1q" * 100
    writer.close()
    assert events[:199] == ["query", "other"] * 99 + ["query"]


async def test_socket_of_a_tcp_client_that_never_reads_is_closed(
    server: AsyncNameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def large(packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        return bytes(60_000)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await original(reader, writer)
        await writer.wait_closed()
        closed.set()

    original, closed = server._serve, asyncio.Event()
    monkeypatch.setattr(server, "_serve", serve)
    monkeypatch.setattr(name_server, "IDLE_S", 0.1)
    await server.listen(LOOPBACK, large)
    with socket.create_connection((LOOPBACK, server.port)) as client:
        client.sendall(b"\0\1q" * 1000)
        await asyncio.wait_for(closed.wait(), 10)
