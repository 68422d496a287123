"""The interfaces that a node depends on. Production uses real adapters, and simulations use fakes."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.state_feed import StateFeed
from cube.cluster.task_probes import SendProbe
from cube.gossip.randomness import RandomSource
from cube.gossip.seal import Seal
from cube.model.cluster import NodeFacts
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.ids import JobId
from cube.model.launch import DriverInfo
from cube.ports.clock import Clock
from cube.ports.cluster import MemberStats
from cube.ports.datagrams import Datagrams
from cube.ports.disk import Disk
from cube.ports.driver import Driver
from cube.ports.failures import FailureStore
from cube.ports.host_ports import HostPorts
from cube.ports.log import Log
from cube.ports.prober import Prober
from cube.ports.remote import RemoteNodes
from cube.trust.stored_values import StoredValues
from cube.worker.launch_networks import LaunchNetworks


class Host(Protocol):
    """The host that a node runs on."""

    changed: asyncio.Event  # set whenever the result of facts() may have changed

    def facts(self, drivers: Mapping[str, DriverInfo]) -> NodeFacts:
        """Return the description of this node and its drivers that is reported to the cluster."""
        ...

    async def detect_capabilities(self) -> None:
        """Inspect the host so that facts() is up to date.

        Raise Unavailable if the configuration requires something that the host lacks.
        """
        ...

    def mark_low_disk(self, driver: DriverInfo) -> DriverInfo:
        """Return the driver's info, marked as unhealthy if a disk that it needs is low on space."""
        ...

    def measure(self) -> MemberStats:
        """Return the host's current load. Raise Unavailable if it cannot be measured."""
        ...

    def disk_space(self, path: str) -> DiskSpace | None:
        """Return the free space of the file system that holds `path`, or None if the path is missing."""
        ...


@dataclass(frozen=True, kw_only=True)
class Outside:
    """The external dependencies of a node."""

    host: Host
    clock: Clock  # the host's clock
    time: ClusterClock  # the host's clock, corrected to agree with the clocks of most other nodes
    disk: Disk
    log: Log  # the host's time, adjusted to match the clocks of most other nodes
    feed: StateFeed  # the cluster state that results from applying the log entries
    leader_clock: LeaderClock  # timestamps log entries while this node is the leader
    datagrams: Datagrams
    seal: Seal
    remote: RemoteNodes
    drivers: Mapping[str, Driver]
    prober: Prober
    send_probe: SendProbe
    ports: HostPorts
    launches: LaunchNetworks
    values: StoredValues
    failures: FailureStore | None = None  # None if failed attempts are not kept
    # returns the internal groups of a job that have asked for a name outside the cluster
    refused_groups: Callable[[JobId], set[str]] = lambda _: set()
    # start time of the most recent lease that this node saved to disk
    leased_from_ms: int | None = None
    write_lease: Callable[[int], None]  # saves a lease's start time to disk; may raise OSError
    # returns a random string, used for command ids and to seed the scheduler's randomness
    new_id: Callable[[], str]
    rng: RandomSource
    # imports the scheduler's libraries (takes about 0.1 s)
    load_scheduler: Callable[[], Awaitable[None]]
