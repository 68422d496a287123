"""Questions for names over real sockets: answered, passed on, bounded."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.model.errors import Unavailable
from cube.network.adapters import name_server
from cube.network.adapters.name_server import ANSWERING_EACH_MAX, AsyncNameServer

HERE = "127.0.0.1"


def free_port() -> int:
    """For both protocols: the host may have given one of them away."""
    while True:
        with socket.socket() as stream, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            stream.bind((HERE, 0))
            port: int = stream.getsockname()[1]
            with contextlib.suppress(OSError):
                datagrams.bind((HERE, port))
                return port


@pytest.fixture
async def server() -> AsyncIterator[AsyncNameServer]:
    made = AsyncNameServer(port=free_port())
    yield made
    await made.close()


async def echo(packet: bytes, asker: str, is_tcp: bool) -> bytes | None:
    return packet + asker.encode() + (b" tcp" if is_tcp else b" udp")


async def by_udp(port: int, packet: bytes) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one:
        one.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_connect(one, (HERE, port))
        await loop.sock_sendall(one, packet)
        async with asyncio.timeout(10):
            return await loop.sock_recv(one, 4096)


async def test_questions_come_with_who_asks(server: AsyncNameServer) -> None:
    await server.listen(HERE, echo)
    assert await by_udp(server.port, b"q1") == b"q1127.0.0.1 udp"
    reader, writer = await asyncio.open_connection(HERE, server.port)
    for question in (b"one", b"two"):  # a connection may have several
        writer.write(struct.pack("!H", len(question)) + question)
        length = int.from_bytes(await reader.readexactly(2), "big")
        assert await reader.readexactly(length) == question + b"127.0.0.1 tcp"
    writer.close()


async def test_who_floods_is_not_answered_and_others_are(server: AsyncNameServer) -> None:
    may_go = asyncio.Event()

    async def slow(packet: bytes, asker: str, is_tcp: bool) -> bytes | None:
        await may_go.wait()
        return packet

    await server.listen(HERE, slow)
    for _ in range(ANSWERING_EACH_MAX + 5):
        server.take(b"flood", ("127.0.0.2", 9))
    assert server.dropped == 5
    may_go.set()
    assert await by_udp(server.port, b"mine") == b"mine"


async def test_one_address_cannot_take_all_tcp_connections(server: AsyncNameServer) -> None:
    async def is_served(source: str) -> bool:
        reader, writer = await asyncio.open_connection(HERE, server.port, local_addr=(source, 0))
        writers.append(writer)
        writer.write(b"\0\1q")
        try:
            return bool(await reader.read(100))
        except ConnectionResetError:
            return False

    writers: list[asyncio.StreamWriter] = []
    await server.listen(HERE, echo)
    try:
        served = [await is_served("127.0.0.2") for _ in range(name_server.CONNECTIONS_MAX)]
        assert sum(served) == name_server.CONNECTIONS_EACH_MAX
        assert await is_served("127.0.0.3")
    finally:
        for writer in writers:
            writer.close()


async def test_a_bug_in_one_answer_ends_no_other(
    server: AsyncNameServer, caplog: pytest.LogCaptureFixture
) -> None:
    async def answer(packet: bytes, asker: str, is_tcp: bool) -> bytes | None:
        assert packet != b"bad"
        return packet

    await server.listen(HERE, answer)
    server.take(b"bad", ("127.0.0.2", 9))
    assert await by_udp(server.port, b"good") == b"good"
    assert "question_failed" in caplog.text


async def test_others_are_asked_and_what_does_not_belong_is_ignored(
    server: AsyncNameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(packet: bytes, asker: str, is_tcp: bool) -> bytes | None:
        return packet + b" answered"

    await server.listen(HERE, answer)
    monkeypatch.setattr(name_server, "PORT", server.port)
    assert await server.ask(HERE, b"\0\1abc", is_tcp=False) == b"\0\1abc answered"
    assert await server.ask(HERE, b"\0\1abc", is_tcp=True) == b"\0\1abc answered"
    await server.close()
    with pytest.raises(Unavailable):
        await server.ask(HERE, b"\0\1abc", is_tcp=False)


async def test_a_port_that_is_taken_is_weather(server: AsyncNameServer) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind((HERE, 0))
        taken = AsyncNameServer(port=other.getsockname()[1])
        with pytest.raises(Unavailable, match="cannot listen"):
            await taken.listen(HERE, echo)


def test_whom_this_host_asks(tmp_path: Path) -> None:
    file = tmp_path / "resolv.conf"
    server = AsyncNameServer(resolv_conf=file)
    assert server.upstreams() == ()
    file.write_text("# x\nnameserver 10.0.0.2\nsearch lan\nnameserver ::1\nnameserver nonsense\n")
    assert server.upstreams() == ("10.0.0.2", "::1")
