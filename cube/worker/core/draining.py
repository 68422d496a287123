"""Decide when a task that is about to stop has finished its requests.

Cube does not know the task's protocol, so it judges by the TCP connections. A connection is busy if
the client spoke last, or if the task may only be pausing within a reply. The proxies close their
connections as soon as they are idle, so theirs are busy for as long as they are open.

No node confirms that it has withdrawn the task. That is evident once no more connections arrive.

The last replica of a group stays in service while it waits, because its clients have nowhere else
to go. New requests keep arriving, so it waits only for slow ones.
"""

from __future__ import annotations

from collections.abc import Collection

from cube.model.job import SHUTDOWN_DELAY_MS, DriverName, GroupSpec
from cube.ports.traffic import Connection, Traffic

# A task counts as withdrawn once no connection has arrived for QUIET_MS. Clients that know its own
# address may never stop coming.
QUIET_MS, ARRIVALS_MS_MAX = 500, 5_000
PAUSE_MS = 2_000  # the longest pause within a reply that is not taken for its end
SLOW_MS = 100
# A connection that was silent for this long before the stop, and for longer than the group's
# stop_timeout, is not waiting for a reply. Some protocols have none.
ABANDONED_MS = 60_000
# How long the proxies hold back a site's new requests, so that its last replica can finish the rest.
HANDOVER_MS = 600


class Drain:
    """The wait of one task, which begins at `now_ms` and lasts for at most `limit_ms`."""

    def __init__(
        self, group: GroupSpec, now_ms: int, limit_ms: int, proxies: Collection[str] = ()
    ) -> None:
        self._group, self._proxies = group, proxies
        self._start_ms = self._arrival_ms = now_ms
        self._limit_ms = limit_ms
        self._accepted: int | None = None
        self._withdrawn_ms: int | None = None

    def may_withdraw(self, traffic: Traffic | None, now_ms: int) -> bool:
        """Return True if a last replica, which is still in service, has no slow request."""
        waited_ms = now_ms - self._start_ms
        return waited_ms >= self._limit_ms or not any(
            one.sent_ms >= SLOW_MS if one.owes_reply else _may_continue(one, waited_ms)
            for one in self._live(traffic, now_ms)
        )

    def is_over(self, traffic: Traffic | None, now_ms: int) -> bool:
        """Return True if a task that is out of service may get its stop signal."""
        waited_ms = now_ms - self._start_ms
        if waited_ms < self._group.shutdown_delay_ms:
            return False
        if waited_ms >= self._group.shutdown_delay_ms + self._limit_ms:
            return True
        if self._withdrawn_ms is None:
            if not self._is_withdrawn(traffic, now_ms):
                return False
            self._withdrawn_ms = now_ms
        return not any(
            one.owes_reply
            or one.client in self._proxies
            or _may_continue(one, now_ms - self._withdrawn_ms)
            for one in self._live(traffic, now_ms)
        )

    def _is_withdrawn(self, traffic: Traffic | None, now_ms: int) -> bool:
        group, waited_ms = self._group, now_ms - self._start_ms
        has_clients = group.ports or group.ingress or (traffic and traffic.is_listening)
        if not has_clients or group.shutdown_delay_ms:
            return True
        if traffic is None or traffic.accepted is None:
            # For processes, the default shutdown_delay covers this.
            return group.driver is not DriverName.DOCKER or waited_ms >= SHUTDOWN_DELAY_MS
        if traffic.accepted != self._accepted:
            self._accepted, self._arrival_ms = traffic.accepted, now_ms
        return now_ms - self._arrival_ms >= QUIET_MS or waited_ms >= ARRIVALS_MS_MAX

    def _live(self, traffic: Traffic | None, now_ms: int) -> list[Connection]:
        silence_ms = max(ABANDONED_MS, self._group.stop_timeout_ms) + now_ms - self._start_ms
        connections = traffic.connections if traffic else ()
        return [one for one in connections if min(one.received_ms, one.sent_ms) < silence_ms]


def _may_continue(connection: Connection, watched_ms: int) -> bool:
    """Return True if the task has sent data recently, and no new request shows that it was all."""
    return connection.sent_ms < PAUSE_MS and connection.received_ms >= min(watched_ms, PAUSE_MS)
