"""Engine-local networks on which tasks find each other when there is no cross-host network.

Each network corresponds to one network name in one cluster, and is shared by all agents that use
the engine. It is created when a task needs it and removed when no container uses it. Removal may
race with a task's start, in which case the start recreates the network.
"""

import asyncio
import ipaddress
import logging
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import docker.errors
from docker.types import IPAMConfig, IPAMPool

from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.labels import (
    LABEL_CLUSTER,
    LABEL_NETWORK,
    Raw,
    network_digest,
    network_names,
)
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId
from cube.model.launch import Launch

log = logging.getLogger(__name__)

# Delay before an unused network is removed, so that a job's next version has time to join it.
SWEEP_DELAY_S = 60.0
# The engine's own pools run out after about thirty networks. This range has 1024 subnets and does
# not overlap the ranges of the cluster's own network (cube.model.network.addressing.RANGES).
RANGE = ipaddress.IPv4Network("10.176.0.0/12")
SUBNET_BITS = 22  # a Linux bridge has at most 1024 ports
SUBNET_TRIES = 16  # try several subnets, because other clients may claim a subnet at the same time
# Number of times to check for a network that another agent is creating. The checks take 2 s in
# total, which is ten times as long as creating a network takes.
NAME_TRIES = 20
NAME_RETRY_S = 0.1
_BRIDGE_NAME = "com.docker.network.bridge.name"
_MTU = "com.docker.network.driver.mtu"
_ROUTES = Path("/proc/net/route")

Subnet = ipaddress.IPv4Network


def make(client: Client, launch: Launch) -> None:
    """Create the task's missing networks. Other agents may safely do the same concurrently."""
    assert launch.network is not None
    for name, network_name in zip(network_names(launch), launch.network.networks, strict=True):
        if not _exists(client, name):
            _make(client, launch.cluster_id, name, network_name)


def _exists(client: Client, name: str) -> bool:
    found = client.networks(names=[name])  # the filter also matches substrings
    return any(network["Name"] == name for network in found)


def _make(client: Client, cluster_id: ClusterId, name: str, network_name: str) -> None:
    digest = network_digest(cluster_id, network_name)
    existing = client.networks()
    # The engine allows duplicate network names. Bridge names must be unique, so setting one
    # prevents duplicates.
    options = {_BRIDGE_NAME: f"cbr-{digest}"} | _mtu(existing)
    labels = {LABEL_CLUSTER: cluster_id, LABEL_NETWORK: network_name}
    for subnet in subnets(existing, int(digest, 16)):
        pools = [IPAMPool(subnet=str(subnet))] if subnet else []
        try:
            client.create_network(
                name,
                "bridge",
                options,
                IPAMConfig(pool_configs=pools),
                check_duplicate=True,
                labels=labels,
            )
        except docker.errors.APIError as error:
            text = str(error.explanation).lower()
            if subnet and "overlaps" in text:
                continue
            if "already exists" not in text and "same bridge name" not in text:
                raise
            _wait_for(client, name)
        else:
            log.info("docker_network_made name=%s subnet=%s", name, subnet)
        return


def _wait_for(client: Client, name: str) -> None:
    """Wait for a network that another agent is creating."""
    for _ in range(NAME_TRIES):
        if _exists(client, name):
            return
        time.sleep(NAME_RETRY_S)
    raise DriverFailed(
        "engine_busy", f"the engine is still creating or removing {name}", transient=True
    )


def _mtu(existing: Sequence[Raw]) -> dict[str, str]:
    """Return the option that copies the MTU of the engine's default bridge, if it has one.

    Operators lower this MTU when the host's uplink requires it, but the engine does not apply it to
    other networks.
    """
    for network in existing:
        mtu = (network.get("Options") or {}).get(_MTU)
        if network["Name"] == "bridge" and mtu:
            return {_MTU: mtu}
    return {}


def subnets(existing: Sequence[Raw], seed: int) -> Iterator[Subnet | None]:
    """Yield free subnets in a deterministic order, then None to let the engine choose."""
    taken = [*routes(_ROUTES), *_engine_subnets(existing)]
    count = 1 << (SUBNET_BITS - RANGE.prefixlen)
    size = 1 << (32 - SUBNET_BITS)
    tries = 0
    for step in range(count):
        first = int(RANGE.network_address) + (seed + step) % count * size
        subnet = Subnet((first, SUBNET_BITS))
        if not any(subnet.overlaps(network) for network in taken):
            yield subnet
            tries += 1
            if tries == SUBNET_TRIES:
                break
    yield None


def _engine_subnets(existing: Sequence[Raw]) -> Iterator[Subnet]:
    for network in existing:
        for pool in (network.get("IPAM") or {}).get("Config") or ():
            subnet = pool.get("Subnet", "")
            if subnet and ":" not in subnet:
                yield Subnet(subnet, strict=False)


def routes(path: Path) -> Iterator[Subnet]:
    """Yield this host's routed subnets, except for the default route.

    The engine does not check an explicitly given subnet for conflicts. If the engine is on another
    host, the result is irrelevant but harmless.
    """
    try:
        lines = path.read_text().splitlines()[1:]
    except OSError:
        return
    for line in lines:
        fields = line.split()
        network, mask = (int.from_bytes(bytes.fromhex(fields[n]), sys.byteorder) for n in (1, 7))
        if mask:
            yield Subnet((network, mask.bit_count()), strict=False)


def join(client: Client, container_id: str, launch: Launch) -> None:
    """Connect a created container to its remaining networks.

    The container was created with only its first network, because older engines accept just one
    network.
    """
    for name in network_names(launch)[1:]:
        assert launch.network is not None
        try:
            client.connect_container_to_network(
                container_id, name, aliases=list(launch.network.names)
            )
        except docker.errors.APIError as error:
            # A previous agent connected the container and was then killed.
            if "already exists in network" not in str(error.explanation).lower():
                raise


def sweep(client: Client, cluster_id: ClusterId) -> int:
    """Remove the cluster's unused networks, no matter which agent created them. Return the count."""
    label = f"{LABEL_CLUSTER}={cluster_id}"
    used = {
        name
        for item in client.containers(filters={"label": label})
        for name in (item.get("NetworkSettings") or {}).get("Networks") or ()
    }
    removed = 0
    for network in client.networks(filters={"label": [label, LABEL_NETWORK]}):
        if network["Name"] in used:
            continue
        try:
            client.remove_network(network["Id"])
        except docker.errors.NotFound:
            continue
        except docker.errors.APIError as error:
            # A container has joined in the meantime, possibly one that Cube does not manage.
            if "has active endpoints" not in str(error.explanation).lower():
                raise
            continue
        log.info("docker_network_removed name=%s", network["Name"])
        removed += 1
    return removed


class NetworkSweeper:
    """A background task that removes the cluster's unused networks after SWEEP_DELAY_S."""

    def __init__(self, engine: Callable[[], Engine], cluster_id: ClusterId) -> None:
        self._engine = engine
        self._cluster_id = cluster_id
        self._task: asyncio.Task[None] | None = None
        self._is_due = False

    def sweep_soon(self) -> None:
        """Schedule the removal of networks that no task uses any more."""
        self._is_due = True
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="docker networks")

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self) -> None:
        while self._is_due:
            await asyncio.sleep(SWEEP_DELAY_S)
            self._is_due = False
            try:
                await self._engine().call(partial(sweep, cluster_id=self._cluster_id))
            except DriverFailed as failure:
                log.info("docker_networks_left code=%s", failure.code)
                self._is_due = True
