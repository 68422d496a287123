"""Send readiness, status and watchdog notifications to the host's service manager."""

from __future__ import annotations

import asyncio
from typing import Protocol

from cube.host.service_manager import ServiceManager
from cube.ports.cluster import Cluster, not_ready

POLL_INTERVAL_S = 1.0
READY = "node {} is ready"
# number of keep-alive messages to send within each watchdog timeout period
KEEPALIVES_PER_TIMEOUT = 3


def status_line(cluster: Cluster, name: str) -> str:
    """Return the node's status line for the service manager."""
    return not_ready(cluster) or READY.format(name)


def is_ready(status_line: str) -> bool:
    before, after = READY.split("{}")
    return status_line.startswith(before) and status_line.endswith(after)


class WatchedAgent(Protocol):
    """The part of an agent that the watchdog monitors.

    `raft_turns` grows while the Raft thread is running, and is None until the thread has started.
    """

    listens: asyncio.Event

    @property
    def status_line(self) -> str: ...

    @property
    def raft_turns(self) -> int | None: ...


async def notify_service_manager(manager: ServiceManager, agent: WatchedAgent) -> None:
    """Send status updates and watchdog keep-alives to the service manager until cancelled.

    Readiness is reported as soon as the agent listens, because otherwise the nodes of a booting
    cluster would wait for each other. Keep-alives stop if the event loop or the Raft thread is
    stuck.
    """
    await agent.listens.wait()
    manager.notify(READY="1")
    keepalive_interval_s = manager.watchdog_s / KEEPALIVES_PER_TIMEOUT
    poll_interval_s = min(POLL_INTERVAL_S, keepalive_interval_s or POLL_INTERVAL_S)
    last_status, turns, waited_s = "", 0, keepalive_interval_s
    while True:
        if agent.status_line != last_status:
            last_status = agent.status_line
            manager.notify(STATUS=last_status)
        if keepalive_interval_s and waited_s >= keepalive_interval_s and agent.raft_turns != turns:
            manager.notify(WATCHDOG="1")
            turns, waited_s = agent.raft_turns or 0, 0.0
        await asyncio.sleep(poll_interval_s)
        waited_s += poll_interval_s
