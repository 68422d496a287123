"""Contract tests for the Datagrams port, on the in-memory network and on loopback sockets."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable

import pytest

from cube.cluster.adapters import udp
from cube.cluster.adapters.udp import UdpDatagrams
from cube.model.errors import BadPacket, Unavailable
from cube.ports.datagrams import DATAGRAM_BYTES_MAX, EXCHANGE_BYTES_MAX, Datagrams
from tests.fakes.memory_net import MemoryNet
from tests.support.waiting import until

DEADLINE_S = 10.0
LOOPBACK = "127.0.0.1"


class Peer:
    """A test endpoint that records incoming datagrams and sends configurable responses to requests."""

    def __init__(self, datagrams: Datagrams) -> None:
        self.datagrams = datagrams
        self.came: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue()
        self.asked: list[bytes] = []
        self.answer: Callable[[bytes], bytes] = lambda request: b"re: " + request[:10]
        self.hold: asyncio.Event | None = None

    @property
    def address(self) -> str:
        if isinstance(self.datagrams, UdpDatagrams):
            return f"{LOOPBACK}:{self.datagrams.port}"
        # Otherwise, this peer uses the in-memory implementation.
        return self.datagrams.address  # type: ignore[attr-defined, no-any-return]

    async def open(self) -> Peer:
        async def on_exchange(_sender: str, request: bytes) -> bytes:
            self.asked.append(request)
            if self.hold is not None:
                await self.hold.wait()
            return self.answer(request)

        await self.datagrams.open(lambda s, d: self.came.put_nowait((s, d)), on_exchange)
        return self

    async def next(self) -> tuple[str, bytes]:
        async with asyncio.timeout(DEADLINE_S):
            return await self.came.get()


DatagramsFactory = Callable[[], Datagrams]


@pytest.fixture(params=["memory", "udp"])
def make(request: pytest.FixtureRequest) -> DatagramsFactory:
    net = MemoryNet()
    return net.datagrams if request.param == "memory" else lambda: UdpDatagrams(LOOPBACK, 0)


@pytest.fixture
async def pair(make: DatagramsFactory) -> AsyncIterator[tuple[Peer, Peer]]:
    a, b = await Peer(make()).open(), await Peer(make()).open()
    yield a, b
    await a.datagrams.close()
    await b.datagrams.close()


@pytest.fixture
async def real() -> AsyncIterator[tuple[Peer, Peer]]:
    a = await Peer(UdpDatagrams(LOOPBACK, 0)).open()
    b = await Peer(UdpDatagrams(LOOPBACK, 0)).open()
    yield a, b
    await a.datagrams.close()
    await b.datagrams.close()


async def test_datagram_arrives_with_sender_address(pair: tuple[Peer, Peer]) -> None:
    a, b = pair
    a.datagrams.send(b.address, b"x" * DATAGRAM_BYTES_MAX)
    assert await b.next() == (a.address, b"x" * DATAGRAM_BYTES_MAX)


async def test_oversized_datagram_is_dropped_without_affecting_later_ones(
    pair: tuple[Peer, Peer],
) -> None:
    a, b = pair
    a.datagrams.send(b.address, b"x" * (DATAGRAM_BYTES_MAX + 1))
    a.datagrams.send(b.address, b"y" * 100_000)
    a.datagrams.send(b.address, b"after")
    assert await b.next() == (a.address, b"after")


@pytest.mark.parametrize(
    "address", ["", "nowhere", "127.0.0.1", "127.0.0.1:", "127.0.0.1:0", "127.0.0.1:99999", ":1"]
)
async def test_sending_datagram_to_invalid_address_never_raises(
    pair: tuple[Peer, Peer], address: str
) -> None:
    a, b = pair
    a.datagrams.send(address, b"x")
    with pytest.raises(Unavailable):
        await a.datagrams.exchange(address, b"x", 1_000)
    a.datagrams.send(b.address, b"after")
    assert await b.next() == (a.address, b"after")


async def test_sending_to_closed_peer_does_not_affect_other_peers(
    pair: tuple[Peer, Peer], make: DatagramsFactory
) -> None:
    a, b = pair
    gone = await Peer(make()).open()
    address = gone.address
    await gone.datagrams.close()
    for _ in range(20):
        a.datagrams.send(address, b"x")
    with pytest.raises(Unavailable):
        await a.datagrams.exchange(address, b"x", 5_000)
    a.datagrams.send(b.address, b"after")
    assert await b.next() == (a.address, b"after")


async def test_sending_from_closed_endpoint_never_raises(make: DatagramsFactory) -> None:
    a = await Peer(make()).open()
    address = a.address
    await a.datagrams.close()
    a.datagrams.send(address, b"x")
    await a.datagrams.close()


async def test_opening_port_that_is_already_in_use_raises_unavailable(
    pair: tuple[Peer, Peer],
) -> None:
    a, _ = pair
    if isinstance(a.datagrams, UdpDatagrams):
        with pytest.raises(Unavailable):
            await Peer(UdpDatagrams(LOOPBACK, a.datagrams.port)).open()
    else:
        with pytest.raises(Unavailable):
            await Peer(a.datagrams).open()


async def test_closed_port_can_be_reopened() -> None:
    first = await Peer(UdpDatagrams(LOOPBACK, 0)).open()
    port = int(first.address.rpartition(":")[2])
    await first.datagrams.close()
    second = await Peer(UdpDatagrams(LOOPBACK, port)).open()
    await second.datagrams.close()


@pytest.mark.parametrize("size", [0, 1, 70_000, EXCHANGE_BYTES_MAX])
async def test_gossip_transport_delivers_request_and_response_intact(
    pair: tuple[Peer, Peer], size: int
) -> None:
    a, b = pair
    b.answer = lambda request: request[::-1]
    request = b"ab" * (size // 2) + b"c" * (size % 2)
    answer = await a.datagrams.exchange(b.address, request, 10_000)
    assert answer == request[::-1]
    assert b.asked == [request]


async def test_oversized_gossip_request_is_rejected(pair: tuple[Peer, Peer]) -> None:
    a, b = pair
    with pytest.raises(Unavailable):
        await a.datagrams.exchange(b.address, b"x" * (EXCHANGE_BYTES_MAX + 1), 5_000)
    assert b.asked == []


async def test_unanswered_gossip_request_times_out(pair: tuple[Peer, Peer]) -> None:
    a, b = pair
    b.hold = asyncio.Event()
    with pytest.raises(Unavailable):
        await a.datagrams.exchange(b.address, b"x", 50)


async def test_gossip_request_rejected_by_peer_raises_unavailable(pair: tuple[Peer, Peer]) -> None:
    a, b = pair

    def refuse(_: bytes) -> bytes:
        raise BadPacket("foreign")

    b.answer = refuse
    with pytest.raises(Unavailable):
        await a.datagrams.exchange(b.address, b"x", 5_000)
    b.answer = lambda _: b"fine"
    assert await a.datagrams.exchange(b.address, b"x", 5_000) == b"fine"


async def test_half_open_connections_do_not_block_other_traffic(real: tuple[Peer, Peer]) -> None:
    a, b = real
    host, _, port = b.address.rpartition(":")
    silent = [await asyncio.open_connection(host, int(port)) for _ in range(udp.ANSWERING_MAX // 2)]
    silent[0][1].write(b"\x00\x00")  # Send only half of a length prefix.
    silent[1][1].write(b"\x00\x00\x00\x09half")
    assert await a.datagrams.exchange(b.address, b"x", 5_000) == b"re: x"
    a.datagrams.send(b.address, b"y")
    assert (await b.next())[1] == b"y"
    for _, writer in silent:
        writer.transport.abort()


async def test_silent_connection_is_closed_after_timeout(
    real: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(udp, "ACCEPT_TIMEOUT_S", 0.05)
    _, b = real
    reader, writer = await asyncio.open_connection(*_split(b.address))
    async with asyncio.timeout(DEADLINE_S):
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
    writer.transport.abort()


async def test_peer_that_never_reads_response_is_dropped_after_timeout(
    real: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(udp, "ACCEPT_TIMEOUT_S", 0.2)
    _, b = real
    b.answer = lambda _: b"x" * EXCHANGE_BYTES_MAX
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    sock.setblocking(False)
    loop = asyncio.get_running_loop()
    await loop.sock_connect(sock, _split(b.address))
    await loop.sock_sendall(sock, b"\x00\x00\x00\x01x")
    await until(lambda: b.asked and not answering(b))
    sock.close()


async def test_connections_over_the_limit_are_closed(
    real: tuple[Peer, Peer],
) -> None:
    a, b = real
    crowd = [await asyncio.open_connection(*_split(b.address)) for _ in range(udp.ANSWERING_MAX)]
    await until(lambda: answering(b) == udp.ANSWERING_MAX)
    with pytest.raises(Unavailable):
        await a.datagrams.exchange(b.address, b"x", 3_000)
    for _, writer in crowd:
        writer.transport.abort()
    await until(lambda: not answering(b))
    assert await a.datagrams.exchange(b.address, b"x", 5_000) == b"re: x"


@pytest.mark.parametrize("frame", [b"\xff\xff\xff\xff", b"GET / HTTP/1.1\r\n\r\n"])
async def test_tcp_connection_sending_garbage_is_closed_immediately(
    real: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch, frame: bytes
) -> None:
    monkeypatch.setattr(udp, "ACCEPT_TIMEOUT_S", 10 * DEADLINE_S)
    a, b = real
    reader, writer = await asyncio.open_connection(*_split(b.address))
    writer.write(frame)
    async with asyncio.timeout(DEADLINE_S):
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
    writer.transport.abort()
    assert await a.datagrams.exchange(b.address, b"x", 5_000) == b"re: x"
    assert b.asked == [b"x"]


async def test_response_with_impossible_length_fails_immediately(
    real: tuple[Peer, Peer],
) -> None:
    a, _ = real
    done = asyncio.Event()

    async def lie(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"\xff\xff\xff\xff")
        await done.wait()
        writer.transport.abort()

    server = await asyncio.start_server(lie, LOOPBACK, 0)
    port = server.sockets[0].getsockname()[1]
    async with asyncio.timeout(DEADLINE_S):
        with pytest.raises(Unavailable):
            await a.datagrams.exchange(f"{LOOPBACK}:{port}", b"x", 100_000)
    done.set()
    server.close()
    await server.wait_closed()


async def test_host_name_is_resolved_in_background_when_sending(real: tuple[Peer, Peer]) -> None:
    a, b = real
    address = f"localhost:{b.address.rpartition(':')[2]}"
    async with asyncio.timeout(DEADLINE_S):
        while b.came.empty():
            a.datagrams.send(address, b"x")  # Datagrams are dropped until the name is resolved.
            await asyncio.sleep(0.01)
    assert (await b.next())[1] == b"x"


async def test_closing_gossip_endpoint_aborts_requests_in_progress(
    caplog: pytest.LogCaptureFixture,
) -> None:
    b = await Peer(UdpDatagrams(LOOPBACK, 0)).open()
    b.hold = asyncio.Event()
    a = await Peer(UdpDatagrams(LOOPBACK, 0)).open()
    exchange_task = asyncio.create_task(a.datagrams.exchange(b.address, b"x", 30_000))
    await until(lambda: b.asked)
    async with asyncio.timeout(DEADLINE_S):
        await b.datagrams.close()
        with pytest.raises(Unavailable):
            await exchange_task
    await a.datagrams.close()
    assert [r for r in caplog.records if r.levelname == "ERROR"] == []


async def test_closing_endpoint_closes_newly_accepted_connection() -> None:
    datagrams = udp.UdpDatagrams("127.0.0.1", 0)
    await datagrams.open(lambda _sender, _data: None, _never_called)
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    # The asyncio task that handles the connection has not started yet.
    datagrams._accept(ours, "a stranger")
    await datagrams.close()
    assert ours.fileno() == -1
    assert datagrams.answering == 0
    theirs.close()


async def _never_called(_sender: str, _request: bytes) -> bytes:
    raise AssertionError("nobody asks")


def _split(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


def answering(peer: Peer) -> int:
    assert isinstance(peer.datagrams, UdpDatagrams)
    return peer.datagrams.answering


@pytest.mark.parametrize("turns", range(6))
async def test_connection_accepted_during_close_is_closed(turns: int) -> None:
    """Otherwise the connection would stay open until the process exits."""
    sock = UdpDatagrams("127.0.0.1", 0)
    await sock.open(lambda _sender, _data: None, _unexpected_exchange)
    with socket.create_connection(("127.0.0.1", sock.port), timeout=2) as client:
        # For some value of `turns`, the event loop has accepted the connection but has not yet
        # called its handler.
        for _ in range(turns):
            await asyncio.sleep(0)
        await sock.close()
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(1) == b""  # The event loop has not run since close().


async def _unexpected_exchange(_sender: str, _data: bytes) -> bytes:
    raise AssertionError
