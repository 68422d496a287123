"""What the host's service manager hears of an agent, for as long as it runs."""

from __future__ import annotations

import asyncio
from typing import Protocol

from cube.host.service_manager import ServiceManager
from cube.ports.cluster import Cluster, not_ready

LOOK_S = 1.0
READY = "node {} is ready"
BEATS = 3  # in the time after which the manager takes this process for frozen


def standing(cluster: Cluster, name: str) -> str:
    """What the manager shows of the node."""
    return not_ready(cluster) or READY.format(name)


def is_ready(standing: str) -> bool:
    before, after = READY.split("{}")
    return standing.startswith(before) and standing.endswith(after)


class Beating(Protocol):
    """An agent. `raft_turns` grows while its log's thread lives; None until that has begun."""

    listens: asyncio.Event

    @property
    def standing(self) -> str: ...

    @property
    def raft_turns(self) -> int | None: ...


async def beat(manager: ServiceManager, agent: Beating) -> None:
    """For ever. Ready is who listens: whole clusters that boot would wait for each other otherwise. The
    watchdog hears nothing while either this loop or the log's thread stands still."""
    await agent.listens.wait()
    manager.tell(READY="1")
    beat_s = manager.watchdog_s / BEATS
    look_s = min(LOOK_S, beat_s or LOOK_S)
    told, turns, waited_s = "", 0, beat_s
    while True:
        if agent.standing != told:
            told = agent.standing
            manager.tell(STATUS=told)
        if beat_s and waited_s >= beat_s and agent.raft_turns != turns:
            manager.tell(WATCHDOG="1")
            turns, waited_s = agent.raft_turns or 0, 0.0
        await asyncio.sleep(look_s)
        waited_s += look_s
