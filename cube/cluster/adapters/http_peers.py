"""An implementation of ports.remote.RemoteNodes that uses the peers' HTTP API (/v1/internal/…)."""

import asyncio
import ssl
from collections.abc import Callable, Mapping

import aiohttp
import msgspec

from cube.asyncutil.background_tasks import BackgroundTasks
from cube.asyncutil.timeouts import within
from cube.model.autoscaling import CpuSample
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.parsing.addresses import split_address
from cube.ports.clock import ComparedClock
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest, LogRequest
from cube.ports.log import FEED_BYTES_MAX, Progress
from cube.ports.remote import ComparedState, NodeRemoved, Redirected
from cube.statemachine.divergence import Judged
from cube.tls import explain_date_error

# shorter than the one-second heartbeat interval, so that a late answer never delays the next one
HEARTBEAT_TIMEOUT_S = 0.9
# A late answer to a heartbeat or a log request is still read, and then ignored. Abandoning the
# request would close its connection, and cost an overloaded peer a TLS handshake each time.
LATE_ANSWER_TIMEOUT_S = 5.0
JOIN_TIMEOUT_S = 5.0
# The timeout is short because a user is waiting for a listing and the progress data is optional.
PROGRESS_TIMEOUT_S = 2.0
CPU_SAMPLES_TIMEOUT_S = 3.0  # shorter than a round of the autoscaler
# A membership change must wait for earlier changes to finish and then be committed itself.
VOTE_TIMEOUT_S = 20.0
# Before trying another voter, allow as much extra time as the long poll may take, and at least this.
LOG_LATE_S = 1.0
# allows for a large response over a slow link, as long as data keeps arriving
LOG_TRANSFER_S = 30.0
# The whole cluster state, which may contain a million tasks, is encoded before the first byte is
# sent.
STATE_IDLE_TIMEOUT_S = 60.0
STATE_TRANSFER_S = 600.0
ANSWER_BYTES_MAX = 1 << 20
STATE_BYTES_MAX = 1 << 30  # sufficient for a cluster with a million tasks

# msgspec does not wrap the last two exceptions, which it raises for invalid UTF-8 and excessive
# nesting respectively.
_UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


class _HeartbeatReply(msgspec.Struct, frozen=True):
    lease_index: int | None = None
    clock_off_ms: int | None = None
    state: Judged | None = None


class _TimedOut(Unavailable):
    """Raised when a request times out. For a write, this means that the outcome is unknown."""


class HttpPeers:
    """An HTTP client for other nodes, with one connection pool for all of them."""

    def __init__(
        self,
        tls: ssl.SSLContext | None = None,
        connector: Callable[[], aiohttp.BaseConnector] | None = None,
        clock: ComparedClock | None = None,
        state: ComparedState | None = None,
    ) -> None:
        """Initialize the client.

        `tls` presents this node's certificate and accepts only nodes of the same cluster. If `tls`
        is None, plain HTTP is used. `connector` can replace the default connector with one that
        verifies the peer's identity. Readings from `clock` and `state` are sent with each
        heartbeat.
        """
        self._clock = clock
        self._state = state
        self._connector = connector or self._usual_connector
        self._session: aiohttp.ClientSession | None = None
        self._scheme = "http" if tls is None else "https"
        self._tls: ssl.SSLContext | bool = True if tls is None else tls
        self._requests = BackgroundTasks()  # requests that are still unanswered
        self._slow_leader: str | None = None  # the address, if the last heartbeat's answer was late

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(connector=self._connector())
        return self._session

    def _usual_connector(self) -> aiohttp.BaseConnector:
        return aiohttp.TCPConnector(
            limit=100, limit_per_host=8, keepalive_timeout=30, ssl=self._tls
        )

    async def close(self) -> None:
        await self._requests.close()
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def join(self, address: str, request: JoinRequest) -> JoinGrant:
        body = await self._call("POST", address, "join", request, JOIN_TIMEOUT_S)
        return decoded(body, JoinGrant, address)

    async def remove_vote(self, address: str, node_id: NodeId) -> None:
        try:
            await self._call("POST", address, "remove_vote", {"node_id": node_id}, VOTE_TIMEOUT_S)
        except _TimedOut as error:
            raise OutcomeUnknown(str(error)) from error

    async def transfer(self, address: str, node_id: NodeId | None) -> None:
        try:
            await self._call("POST", address, "transfer", {"node_id": node_id}, VOTE_TIMEOUT_S)
        except _TimedOut as error:
            raise OutcomeUnknown(str(error)) from error

    async def progress(self, address: str) -> tuple[Progress, ...]:
        body = await self._call("GET", address, "progress", None, PROGRESS_TIMEOUT_S)
        return decoded(body, tuple[Progress, ...], address)

    async def cpu_samples(self, address: str) -> tuple[CpuSample, ...]:
        body = await self._call("GET", address, "cpu", None, CPU_SAMPLES_TIMEOUT_S)
        return decoded(body, tuple[CpuSample, ...], address)

    async def heartbeat(
        self, address: str, node_id: NodeId, log_index: int, *, wants_lease: bool = False
    ) -> int | None:
        beat: dict[str, object] = {"node_id": node_id, "log_index": log_index}
        if wants_lease:
            beat["wants_lease"] = True
        # A reading that waits in a queue would make this node's clock appear to be behind.
        if self._clock is not None and address != self._slow_leader:
            beat["clock_ms"] = self._clock.own_ms()
        if self._state is not None:
            beat["state"] = self._state.own_digest()
        body = await self._post_heartbeat(address, beat)
        if self._clock is None and self._state is None and not wants_lease:
            return None
        reply = decoded(body, _HeartbeatReply, address)
        if self._state is not None and reply.state is not None:
            self._state.record_verdict(address, reply.state)
        if self._clock is not None and reply.clock_off_ms is not None:
            self._clock.set_offset(reply.clock_off_ms)
        return reply.lease_index if wants_lease else None

    async def _post_heartbeat(self, address: str, beat: object) -> bytes:
        request = self._requests.start(
            self._call("POST", address, "heartbeat", beat, LATE_ANSWER_TIMEOUT_S)
        )
        await asyncio.wait({request}, timeout=HEARTBEAT_TIMEOUT_S)
        self._slow_leader = None if request.done() else address
        if not request.done():
            raise Unavailable(f"no response from {address} within {HEARTBEAT_TIMEOUT_S}s")
        return request.result()

    async def log(self, address: str, request: LogRequest) -> bytes:
        wait_s = request.wait_ms / 1000
        has_begun = asyncio.Event()
        patience_s = wait_s + max(wait_s, LOG_LATE_S)
        fetch = self._requests.start(
            self._call(
                "GET",
                address,
                "log",
                None,
                patience_s + LATE_ANSWER_TIMEOUT_S,
                query=_log_query(request),
                total_s=wait_s + LOG_TRANSFER_S,
                bytes_max=FEED_BYTES_MAX,
                on_response=has_begun.set,
            )
        )
        fetch.add_done_callback(lambda _: has_begun.set())
        if not await within(patience_s, has_begun.wait()):
            raise Unavailable(f"no response from {address} within {patience_s}s")
        return await fetch

    async def state(self, address: str) -> bytes:
        return await self._call(
            "GET",
            address,
            "state",
            None,
            STATE_IDLE_TIMEOUT_S,
            total_s=STATE_TRANSFER_S,
            bytes_max=STATE_BYTES_MAX,
        )

    async def hand_cluster_key(self, address: str, key: bytes) -> None:
        """Send the cluster key to a node and wait until it is stored. Raise Unavailable on failure."""
        await self._call("POST", address, "cluster_key", {"key": key}, JOIN_TIMEOUT_S)

    async def bootstrap(self, address: str) -> BootstrapView:
        body = await self._call("GET", address, "bootstrap", None, JOIN_TIMEOUT_S)
        return decoded(body, BootstrapView, address)

    async def _call(
        self,
        method: str,
        address: str,
        verb: str,
        body: object,
        timeout_s: float,
        *,
        query: Mapping[str, str] | None = None,
        total_s: float | None = None,
        bytes_max: int = ANSWER_BYTES_MAX,
        on_response: Callable[[], None] = lambda: None,
    ) -> bytes:
        """Send a request to a peer and return the response body.

        `timeout_s` limits idle time, and also the total time unless `total_s` is given. May raise
        Unavailable or Redirected.
        """
        data = None if body is None else msgspec.json.encode(body)
        try:
            split_address(address)  # Validate the address, because it may come from a redirect.
            async with self._open().request(
                method,
                f"{self._scheme}://{address}/v1/internal/{verb}",
                data=data,
                headers={"Content-Type": "application/json"},
                params=query,
                timeout=aiohttp.ClientTimeout(total=total_s or timeout_s, sock_read=timeout_s),
                allow_redirects=False,
            ) as response:
                on_response()
                answer = await read_body(response, bytes_max)
                status = response.status
        except aiohttp.ClientConnectorError as error:
            dated = explain_date_error(getattr(error, "certificate_error", None))
            raise Unavailable(
                f"cannot reach {address}: {dated or error.strerror or error}"
            ) from error
        except TimeoutError as error:
            raise _TimedOut(f"no response from {address} within {timeout_s}s") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise Unavailable(f"no response from {address[:300]}: {error}") from error
        if status < 300:
            return answer
        problem = _problem(answer)
        leader = problem.get("leader")
        if isinstance(leader, str) and leader:
            raise Redirected(leader)
        detail = f"{address} returned HTTP status {status}: {problem.get('detail', '')}"
        if problem.get("code") == "node_removed":
            raise NodeRemoved(detail)
        raise _TimedOut(detail) if status == 504 else Unavailable(detail)


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Read a complete response body, and raise ValueError if it exceeds `bytes_max`.

    A single read(n) would return only the data received so far.
    """
    pieces: list[bytes] = []
    remaining = bytes_max
    async for piece in response.content.iter_any():
        pieces.append(piece)
        remaining -= len(piece)
        if remaining < 0:
            raise ValueError(f"more than {bytes_max} bytes")
    return b"".join(pieces)


def _log_query(request: LogRequest) -> dict[str, str]:
    position = request.position
    return {
        "node": request.node_id,
        "member": str(int(request.was_member)),
        "after": str(position.index),
        "term": str(position.term),
        "office": position.office,
        "snapshot": str(position.snapshot),
        "offset": str(position.offset),
        "wait_ms": str(request.wait_ms),
    }


def _problem(body: bytes) -> dict[str, object]:
    try:
        return msgspec.json.decode(body, type=dict[str, object])
    except _UNREADABLE:
        return {}


def decoded[T](body: bytes, type_: type[T], address: str) -> T:
    """Decode a peer's JSON response, and raise Unavailable if it is invalid."""
    try:
        return msgspec.json.decode(body, type=type_)
    except _UNREADABLE as error:
        raise Unavailable(f"{address} is not a Cube agent of this release: {error}") from error
