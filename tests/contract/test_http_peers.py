"""Tests for how the HTTP peer client handles the responses of other nodes."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec
import pytest
from aiohttp import web

from cube.cluster.adapters import http_peers
from cube.cluster.adapters.http_peers import ANSWER_BYTES_MAX, HttpPeers
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.parsing.addresses import join_address
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest, LogRequest
from cube.ports.log import FEED_BYTES_MAX, LogPosition
from cube.ports.remote import Redirected
from cube.statemachine.divergence import Judged, StateDigest

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

REQUEST = JoinRequest(
    node_id=NodeId("n"),
    name="n",
    raft_address="r:1",
    gossip_address="g:1",
    http_address="h:1",
    version="0",
)
GRANT = JoinGrant(cluster_id="x", cluster_name="X", voters=("l:1",), gossip_seeds=("l:2",))
LOG_REQUEST = LogRequest(
    node_id=NodeId("n"), was_member=True, position=LogPosition(5, 2, "2 l:1 1", 4, 3), wait_ms=10
)
VIEW = BootstrapView(node_id=NodeId("n"), cluster_id=None, expect=3, vouches_for=None)


@pytest.fixture
async def peers() -> AsyncIterator[HttpPeers]:
    instance = HttpPeers()
    yield instance
    await instance.close()


class Server:
    """A stub HTTP server that gives the same response to every request."""

    def __init__(self) -> None:
        self.answer: Handler = self._empty_response
        self.seen: list[tuple[str, str, bytes]] = []
        self.address = ""

    async def _empty_response(self, _request: web.Request) -> web.StreamResponse:
        return web.Response()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.seen.append((request.method, request.path, await request.read()))
        return await self.answer(request)

    def respond_with(self, status: int, body: object = b"", **headers: str) -> None:
        data = body if isinstance(body, bytes) else msgspec.json.encode(body)

        async def answer(_request: web.Request) -> web.StreamResponse:
            return web.Response(status=status, body=data, headers=headers)

        self.answer = answer


async def serve(host: str) -> AsyncIterator[Server]:
    server = Server()
    app = web.Application()
    app.router.add_route("*", "/{tail:.*}", server.handle)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, host, 0)
    await site.start()
    server.address = join_address(host, runner.addresses[0][1])
    yield server
    await runner.cleanup()


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    async for instance in serve("127.0.0.1"):
        yield instance


def calls(peers: HttpPeers, address: str) -> list[Callable[[], Awaitable[Any]]]:
    return [
        lambda: peers.join(address, REQUEST),
        lambda: peers.remove_vote(address, NodeId("n")),
        lambda: peers.heartbeat(address, NodeId("n"), 7),
        lambda: peers.bootstrap(address),
        lambda: peers.log(address, LOG_REQUEST),
    ]


async def test_peer_calls_send_expected_requests_and_parse_responses(
    peers: HttpPeers, server: Server
) -> None:
    server.respond_with(200, GRANT)
    assert await peers.join(server.address, REQUEST) == GRANT
    await peers.remove_vote(server.address, NodeId("n"))
    assert await peers.heartbeat(server.address, NodeId("n"), 7) is None
    for lease in (41, None):
        server.respond_with(200, {"noted": True, "index": 1, "lease_index": lease})
        assert await peers.heartbeat(server.address, NodeId("n"), 7, wants_lease=True) == lease
    server.respond_with(200, VIEW)
    assert await peers.bootstrap(server.address) == VIEW
    request = msgspec.json.encode(REQUEST)
    leased = b'{"node_id":"n","log_index":7,"wants_lease":true}'
    assert server.seen == [
        ("POST", "/v1/internal/join", request),
        ("POST", "/v1/internal/remove_vote", b'{"node_id":"n"}'),
        ("POST", "/v1/internal/heartbeat", b'{"node_id":"n","log_index":7}'),
        *[("POST", "/v1/internal/heartbeat", leased)] * 2,
        ("GET", "/v1/internal/bootstrap", b""),
    ]


class FakeComparedState:
    """A fake ports.remote.ComparedState that records the leader's state digest comparisons."""

    def __init__(self) -> None:
        self.findings: list[tuple[str, Judged]] = []

    def own_digest(self) -> StateDigest:
        return StateDigest(20, "d16e57")

    def record_verdict(self, leader: str, finding: Judged) -> None:
        self.findings.append((leader, finding))


async def test_heartbeat_sends_state_digest_and_response_says_whether_it_matches_the_digest_of_the_leader(
    server: Server,
) -> None:
    compared = FakeComparedState()
    peers = HttpPeers(state=compared)
    answers: list[dict[str, object]] = [
        {"noted": True, "index": 1},
        {"noted": True, "index": 1, "state": {}},
        {"noted": True, "index": 1, "state": {"index": 20, "verdict": "differs", "more": 1}},
    ]
    try:
        for answer in answers:
            server.respond_with(200, answer)
            await peers.heartbeat(server.address, NodeId("n"), 7)
        server.respond_with(200, b"state")
        assert await peers.state(server.address) == b"state"
    finally:
        await peers.close()
    sent_digests = [msgspec.json.decode(body).get("state") for _, _, body in server.seen[:-1]]
    digest = {"index": 20, "digest": "d16e57"}
    assert sent_digests == [digest] * 3
    here = server.address
    assert compared.findings == [(here, Judged()), (here, Judged(20, "differs"))]
    assert server.seen[-1] == ("GET", "/v1/internal/state", b"")


async def test_peer_is_reachable_over_ipv6(peers: HttpPeers) -> None:
    if not socket.has_ipv6:
        pytest.skip("no IPv6 here")
    async for server in serve("::1"):
        server.respond_with(200, VIEW)
        assert await peers.bootstrap(server.address) == VIEW


@pytest.mark.parametrize("number", range(5))
async def test_response_that_points_to_leader_raises_redirected_error(
    peers: HttpPeers, server: Server, number: int
) -> None:
    server.respond_with(409, {"status": 409, "leader": "10.0.0.9:7700", "detail": "not me"})
    with pytest.raises(Redirected) as caught:
        await calls(peers, server.address)[number]()
    assert caught.value.leader == "10.0.0.9:7700"


@pytest.mark.parametrize("number", range(5))
@pytest.mark.parametrize(
    ("status", "body"),
    [
        (503, b'{"detail": "no leader"}'),
        (500, b""),
        (404, b"<html>"),
        (409, b'{"leader": 7}'),
        (409, b'{"leader": ""}'),
        (400, b'{"detail": "\xff"}'),
        (400, b"[" * 100_000),
        (301, b""),
    ],
)
async def test_error_response_from_peer_raises_unavailable(
    peers: HttpPeers, server: Server, number: int, status: int, body: bytes
) -> None:
    server.respond_with(status, body, Location=f"http://{server.address}/elsewhere")
    with pytest.raises(Unavailable, match=str(status)):
        await calls(peers, server.address)[number]()
    assert len(server.seen) == 1  # HTTP redirects are not followed.


async def test_error_detail_from_peer_is_included_in_exception(
    peers: HttpPeers, server: Server
) -> None:
    server.respond_with(503, {"detail": "the moon is in the wrong place"})
    with pytest.raises(Unavailable, match="moon"):
        await peers.join(server.address, REQUEST)


async def test_http_504_from_peer_raises_outcome_unknown_only_when_removing_a_voter(
    peers: HttpPeers, server: Server
) -> None:
    """All other calls leave the peer unchanged, so their callers do not expect OutcomeUnknown."""
    server.respond_with(504, {"detail": "on the way"})
    join, remove_vote, heartbeat, bootstrap, log = calls(peers, server.address)
    for call in (join, heartbeat, bootstrap, log):
        with pytest.raises(Unavailable):
            await call()
    with pytest.raises(OutcomeUnknown):
        await remove_vote()


@pytest.mark.parametrize("body", [b"", b"no JSON", b"{}", b"[]", b'{"cluster_id": "\xff"}',
                                  b"[" * 100_000, b'{"cluster_id": 1}'])  # fmt: skip
async def test_malformed_peer_response_raises_unavailable(
    peers: HttpPeers, server: Server, body: bytes
) -> None:
    server.respond_with(200, body)
    with pytest.raises(Unavailable, match="not a Cube agent"):
        await peers.join(server.address, REQUEST)
    with pytest.raises(Unavailable, match="not a Cube agent"):
        await peers.bootstrap(server.address)


async def test_chunked_peer_response_is_read_completely(peers: HttpPeers, server: Server) -> None:
    """In a cluster of hundreds of nodes, the join response spans several packets."""
    seeds = tuple(f"10.0.{n // 250}.{n % 250}:7702" for n in range(5_000))
    grant = msgspec.structs.replace(GRANT, gossip_seeds=seeds)
    data = msgspec.json.encode(grant)

    async def in_pieces(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        for start in range(0, len(data), 20_000):
            await response.write(data[start : start + 20_000])
            await asyncio.sleep(0.01)
        await response.write_eof()
        return response

    server.answer = in_pieces
    assert await peers.join(server.address, REQUEST) == grant


async def test_endless_peer_response_is_cut_off(peers: HttpPeers, server: Server) -> None:
    sent = [0]

    async def endless(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        while True:
            await response.write(b" " * 65536)
            sent[0] += 65536

    server.answer = endless
    with pytest.raises(Unavailable):
        await peers.join(server.address, REQUEST)
    assert sent[0] < 20 * ANSWER_BYTES_MAX


async def test_fetching_the_raft_log_sends_the_position_and_rejects_an_oversized_response(
    peers: HttpPeers, server: Server
) -> None:
    queries: list[dict[str, str]] = []
    size = [FEED_BYTES_MAX]

    async def answer(request: web.Request) -> web.StreamResponse:
        queries.append(dict(request.query))
        return web.Response(body=bytes(size[0]))

    server.answer = answer
    assert await peers.log(server.address, LOG_REQUEST) == bytes(FEED_BYTES_MAX)
    assert queries == [
        {
            "node": "n", "member": "1", "after": "5", "term": "2", "office": "2 l:1 1",
            "snapshot": "4", "offset": "3", "wait_ms": "10",
        }
    ]  # fmt: skip
    size[0] += 1
    with pytest.raises(Unavailable, match="more than"):
        await peers.log(server.address, LOG_REQUEST)


async def test_calls_to_silent_peer_time_out(
    peers: HttpPeers, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("JOIN_TIMEOUT_S", "VOTE_TIMEOUT_S", "HEARTBEAT_TIMEOUT_S", "LOG_LATE_S"):
        monkeypatch.setattr(http_peers, name, 0.05)

    async def silent(_request: web.Request) -> web.StreamResponse:
        await asyncio.sleep(60)
        raise AssertionError

    server.answer = silent
    join, remove_vote, heartbeat, bootstrap, log = calls(peers, server.address)
    for call in (join, heartbeat, bootstrap, log):
        with pytest.raises(Unavailable):
            await call()
    with pytest.raises(OutcomeUnknown):
        await remove_vote()  # The request was sent and may still take effect.


async def test_call_raises_unavailable_when_peer_drops_the_connection(
    peers: HttpPeers, server: Server
) -> None:
    async def hang_up(request: web.Request) -> web.StreamResponse:
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    server.answer = hang_up
    with pytest.raises(Unavailable):
        await peers.join(server.address, REQUEST)


@pytest.mark.parametrize("number", range(5))
async def test_calls_to_closed_port_raise_unavailable(peers: HttpPeers, number: int) -> None:
    with socket.socket() as taken:
        # Bind the port without listening on it, so that connections are refused.
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(Unavailable, match=f"cannot reach {address}"):
            await calls(peers, address)[number]()


@pytest.mark.parametrize(
    "address", ["", ":", "host:99999", "[::1", "a b:80", "host:80/path", "user@host:80", "x" * 5000]
)
async def test_invalid_peer_address_raises_unavailable(peers: HttpPeers, address: str) -> None:
    """A redirect can contain any string as the leader's address."""
    with pytest.raises(Unavailable):
        await peers.join(address, REQUEST)


async def test_heartbeat_sends_local_time_and_receives_clock_offset(
    server: Server,
) -> None:
    class Own:
        clock_offsets: list[int] = []

        def own_ms(self) -> int:
            return 5

        def set_offset(self, off_ms: int) -> None:
            self.clock_offsets.append(off_ms)

    peers = HttpPeers(clock=Own())
    server.respond_with(200, {"noted": True, "index": 1, "clock_off_ms": -7})
    assert await peers.heartbeat(server.address, NodeId("n"), 7) is None
    server.respond_with(200, {"noted": True, "index": 1})
    await peers.heartbeat(server.address, NodeId("n"), 7)
    await peers.close()
    assert Own.clock_offsets == [-7]
    beat = b'{"node_id":"n","log_index":7,"clock_ms":5}'
    assert server.seen == [("POST", "/v1/internal/heartbeat", beat)] * 2


async def test_late_heartbeat_keeps_its_connection_and_the_next_one_omits_the_clock(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Own:
        def own_ms(self) -> int:
            return 5

        def set_offset(self, off_ms: int) -> None:
            raise AssertionError("a late answer must be ignored")

    may_answer, connections = asyncio.Event(), set()

    async def answer(request: web.Request) -> web.StreamResponse:
        connections.add(request.transport)
        is_late = len(server.seen) == 1
        await may_answer.wait()
        return web.json_response({"clock_off_ms": -3_000} if is_late else {})

    server.answer = answer
    peers = HttpPeers(clock=Own())
    monkeypatch.setattr(http_peers, "LATE_ANSWER_TIMEOUT_S", 60)
    monkeypatch.setattr(http_peers, "HEARTBEAT_TIMEOUT_S", 0.05)
    try:
        with pytest.raises(Unavailable, match="no response"):
            await peers.heartbeat(server.address, NodeId("n"), 7)
        may_answer.set()
        await asyncio.gather(*peers._requests)
        monkeypatch.setattr(http_peers, "HEARTBEAT_TIMEOUT_S", 60)
        for _ in range(2):
            await peers.heartbeat(server.address, NodeId("n"), 7)
    finally:
        await peers.close()
    assert len(connections) == 1
    assert [b"clock_ms" in body for _, _, body in server.seen] == [True, False, True]


async def test_late_log_request_keeps_its_connection(
    peers: HttpPeers, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_answer, connections = asyncio.Event(), set()

    async def answer(request: web.Request) -> web.StreamResponse:
        connections.add(request.transport)
        await may_answer.wait()
        return web.Response(body=b"entries")

    server.answer = answer
    monkeypatch.setattr(http_peers, "LATE_ANSWER_TIMEOUT_S", 60)
    monkeypatch.setattr(http_peers, "LOG_LATE_S", 0.05)
    with pytest.raises(Unavailable, match="no response"):
        await peers.log(server.address, LOG_REQUEST)
    may_answer.set()
    await asyncio.gather(*peers._requests)
    monkeypatch.setattr(http_peers, "LOG_LATE_S", 60)
    assert await peers.log(server.address, LOG_REQUEST) == b"entries"
    assert (len(server.seen), len(connections)) == (2, 1)
