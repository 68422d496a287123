"""Send readiness, status and watchdog notifications to the host's service manager."""

import asyncio
import errno
from typing import Protocol

from cube.host.service_manager import ServiceManager
from cube.ports.cluster import Cluster, not_ready

POLL_INTERVAL_S = 1.0
# number of keep-alive messages to send within each watchdog timeout period
KEEPALIVES_PER_TIMEOUT = 3


def service_status(cluster: Cluster, name: str) -> dict[str, str]:
    """Return the node's status for the service manager. ERRNO is 0 if the node is ready."""
    if why := not_ready(cluster):
        return {"STATUS": why, "ERRNO": str(errno.EAGAIN)}
    return {"STATUS": f"node {name} is ready", "ERRNO": "0"}


class WatchedAgent(Protocol):
    """The part of an agent that the watchdog monitors.

    `raft_turns` grows while the Raft thread is running, and is None until the thread has started.
    """

    listens: asyncio.Event

    @property
    def service_status(self) -> dict[str, str]: ...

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
    last_status: dict[str, str] = {}
    turns = 0
    waited_s = keepalive_interval_s
    while True:
        if agent.service_status != last_status:
            last_status = agent.service_status
            manager.notify(**last_status)
        if keepalive_interval_s and waited_s >= keepalive_interval_s and agent.raft_turns != turns:
            manager.notify(WATCHDOG="1")
            turns = agent.raft_turns or 0
            waited_s = 0.0
        await asyncio.sleep(poll_interval_s)
        waited_s += poll_interval_s
