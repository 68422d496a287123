"""All that a node has around it, as ports: `real` makes the real things, a simulation its own."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.state_feed import StateFeed
from cube.gossip.randomness import Dice
from cube.gossip.seal import Seal
from cube.model.cluster import NodeFacts
from cube.model.diagnostics.node_gc import DiskRoom
from cube.model.launch import DriverInfo
from cube.ports.backups import Backups
from cube.ports.clock import Clock
from cube.ports.cluster import MemberStats
from cube.ports.datagrams import Datagrams
from cube.ports.disk import Disk
from cube.ports.driver import Driver
from cube.ports.host_ports import HostPorts
from cube.ports.log import Log
from cube.ports.prober import Prober
from cube.ports.remote import RemoteNodes
from cube.trust.stored_values import StoredValues
from cube.worker.launch_networks import LaunchNetworks


class Host(Protocol):
    """The host that a node is on."""

    changed: asyncio.Event  # set by whoever knows that facts() may say something else

    def facts(self, drivers: Mapping[str, DriverInfo]) -> NodeFacts:
        """What the cluster is told of this node, which has these drivers."""
        ...

    async def look(self) -> None:
        """facts() is true now. Raises Unavailable when the configuration asks for what is not here."""
        ...

    def judge(self, driver: DriverInfo) -> DriverInfo:
        """What the driver says of itself, unless the host knows better."""
        ...

    def measure(self) -> MemberStats:
        """How busy it is. Raises Unavailable."""
        ...

    def disk_room(self, path: str) -> DiskRoom | None:
        """Of the file system of this path; None: there is no such path."""
        ...


@dataclass(frozen=True, kw_only=True)
class Outside:
    """All that a node has around it."""

    host: Host
    clock: Clock  # the host's
    time: ClusterClock  # the same, as most nodes' clocks show it
    disk: Disk
    log: Log  # started
    feed: StateFeed  # what the log's entries come to
    leader_clock: LeaderClock  # of the log's entries, while this node leads
    datagrams: Datagrams
    seal: Seal
    remote: RemoteNodes
    drivers: Mapping[str, Driver]
    prober: Prober
    ports: HostPorts
    launches: LaunchNetworks
    values: StoredValues
    backups: Backups | None = None  # None: none are wanted
    leased_from_ms: int | None = None  # the last lease that an agent of this node wrote down
    write_lease: Callable[[int], None]  # raises OSError
    new_id: Callable[[], str]  # random text: commands, seeds of plans
    dice: Dice
    load_scheduler: Callable[[], Awaitable[None]]  # what it needs takes a tenth of a second to load
