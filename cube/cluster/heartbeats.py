"""Send heartbeats to the leader and receive the leases that come back in its replies."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cube.asyncutil.timeouts import within
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.ports.remote import Redirected, RemoteNodes

HEARTBEAT_S = 1.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Leases:
    """Callbacks that heartbeats use to request and deliver leases for this node's tasks."""

    clock: Clock
    wanted: Callable[[], bool]
    # Called instead of a remote request when this node is the leader. See LeaderLoop.lease.
    ask_here: Callable[[], Awaitable[int | None]]
    # Called with the heartbeat's send time and the leader's log index when a lease is granted. See
    # WorkerLoop.on_leased.
    on_leased: Callable[[int, int], None]


class Heartbeats:
    """A loop that reports this node's liveness and log index to the leader once a second.

    The leader does not send heartbeats to itself, but it still renews its own lease. A node that
    needs no lease sends only one heartbeat in every `stretch()` seconds.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        remote: RemoteNodes,
        leader_http: Callable[[], str | None],
        log_index: Callable[[], int],
        leases: Leases,
        stretch: Callable[[], int] = lambda: 1,
    ) -> None:
        self._stretch = stretch
        self._log_index = log_index
        self._node_id = node_id
        self._remote = remote
        self._leader_http = leader_http
        self._leases = leases
        self._failing = False
        self._send_now = asyncio.Event()

    def send_now(self) -> None:
        """Send the next heartbeat immediately, without waiting for the interval, to obtain a lease."""
        self._send_now.set()

    async def run(self) -> None:
        now_s = asyncio.get_running_loop().time
        intervals = math.inf  # since the last heartbeat
        while True:
            intervals += 1
            next_s = now_s() + HEARTBEAT_S  # a slow reply must not delay the next heartbeat
            self._send_now.clear()
            leader = self._leader_http()
            if leader is None:
                await self._renew_own_lease()
            elif intervals >= self._stretch() or self._leases.wanted():
                intervals = 0
                await self._send_heartbeat(leader)
            await within(max(0.0, next_s - now_s()), self._send_now.wait())

    async def _send_heartbeat(self, leader: str) -> None:
        leases = self._leases
        wants_lease = leases.wanted()
        sent_ms = leases.clock.monotonic_ms()
        try:
            index = await self._remote.heartbeat(
                leader, self._node_id, self._log_index(), wants_lease=wants_lease
            )
        except (Unavailable, Redirected) as error:
            if not self._failing:
                _log.warning("heartbeat_failed leader=%s cause=%s", leader, error)
            self._failing = True
        else:
            if self._failing:
                _log.info("heartbeat_restored leader=%s", leader)
            self._failing = False
            if index is not None:
                leases.on_leased(sent_ms, index)

    async def _renew_own_lease(self) -> None:
        """Renew the lease for the leader's own tasks, which requires confirmation from followers."""
        leases = self._leases
        if not leases.wanted():
            return
        sent_ms = leases.clock.monotonic_ms()
        index = await leases.ask_here()
        if index is not None:
            leases.on_leased(sent_ms, index)
