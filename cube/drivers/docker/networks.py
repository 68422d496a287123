"""Networks of one engine, on which tasks find each other by name where there is none between hosts.

A network of ours is for one word of one cluster; all agents that share the engine share it. It is made
when a task needs it and removed when no container is on it. Whoever removes one may be wrong a moment
later: a start that finds its network gone makes it again.
"""

from __future__ import annotations

import ipaddress
import logging
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import docker.errors
from docker.types import IPAMConfig, IPAMPool

from cube.drivers.docker.engine.engine import Client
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

# The engine's own pools end after some thirty networks. These are 1024; none is in a range that a
# cluster's own network may have (cube.model.network.addressing.RANGES).
RANGE = ipaddress.IPv4Network("10.176.0.0/12")
SUBNET_BITS = 22  # a Linux bridge has 1024 ports at most
SUBNET_TRIES = 16  # others take one at the same moment
NAME_TRIES = 20  # 2 s: a creation takes a tenth of it
NAME_RETRY_S = 0.1
_BRIDGE_NAME = "com.docker.network.bridge.name"
_MTU = "com.docker.network.driver.mtu"
_ROUTES = Path("/proc/net/route")

Subnet = ipaddress.IPv4Network


def make(client: Client, launch: Launch) -> None:
    """The networks that the task is on are there, once each, whoever else makes them now."""
    assert launch.network is not None
    for name, word in zip(network_names(launch), launch.network.networks, strict=True):
        if not _is_there(client, name):
            _make(client, launch.cluster_id, name, word)


def _is_there(client: Client, name: str) -> bool:
    found = client.networks(names=[name])  # and those whose names contain it
    return any(one["Name"] == name for one in found)


def _make(client: Client, cluster_id: ClusterId, name: str, word: str) -> None:
    digest = network_digest(cluster_id, word)
    there = client.networks()
    # Two networks may have one name, but no two have one bridge: that is what makes it happen once.
    options = {_BRIDGE_NAME: f"cbr-{digest}"} | _mtu(there)
    labels = {LABEL_CLUSTER: cluster_id, LABEL_NETWORK: word}
    for subnet in subnets(there, int(digest, 16)):
        pools = [IPAMPool(subnet=str(subnet))] if subnet else []
        try:
            client.create_network(
                name, "bridge", options, IPAMConfig(pool_configs=pools),
                check_duplicate=True, labels=labels,
            )  # fmt: skip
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
    """Another agent makes it."""
    for _ in range(NAME_TRIES):
        if _is_there(client, name):
            return
        time.sleep(NAME_RETRY_S)
    raise DriverFailed(
        "engine_busy", f"the engine is still creating or removing {name}", transient=True
    )


def _mtu(there: Sequence[Raw]) -> dict[str, str]:
    """That of the engine's default bridge, which the operator has set where the host's way out needs a
    smaller one: the engine gives it to no other network."""
    for one in there:
        mtu = (one.get("Options") or {}).get(_MTU)
        if one["Name"] == "bridge" and mtu:
            return {_MTU: mtu}
    return {}


def subnets(there: Sequence[Raw], seed: int) -> Iterator[Subnet | None]:
    """Those to try, the same ones first each time. None, the last: the engine chooses."""
    taken = [*routes(_ROUTES), *_engine_subnets(there)]
    count = 1 << (SUBNET_BITS - RANGE.prefixlen)
    size = 1 << (32 - SUBNET_BITS)
    tries = 0
    for step in range(count):
        first = int(RANGE.network_address) + (seed + step) % count * size
        subnet = Subnet((first, SUBNET_BITS))
        if not any(subnet.overlaps(one) for one in taken):
            yield subnet
            tries += 1
            if tries == SUBNET_TRIES:
                break
    yield None


def _engine_subnets(there: Sequence[Raw]) -> Iterator[Subnet]:
    for one in there:
        for pool in (one.get("IPAM") or {}).get("Config") or ():
            subnet = pool.get("Subnet", "")
            if subnet and ":" not in subnet:
                yield Subnet(subnet, strict=False)


def routes(path: Path) -> Iterator[Subnet]:
    """Where this host sends packets itself, but for the default route. The engine does not look when it
    is given a subnet. Of an engine on another host it says nothing, and does no harm."""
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
    """A container that does not run yet is on all its networks: it was made on the first, as older
    engines take one only."""
    for name in network_names(launch)[1:]:
        assert launch.network is not None
        try:
            client.connect_container_to_network(
                container_id, name, aliases=list(launch.network.names)
            )
        except docker.errors.APIError as error:
            # An agent that was killed has come this far.
            if "already exists in network" not in str(error.explanation).lower():
                raise


def sweep(client: Client, cluster_id: ClusterId) -> int:
    """The cluster's networks on which no container runs are gone, whichever agent made them. How many."""
    label = f"{LABEL_CLUSTER}={cluster_id}"
    used = {
        name
        for item in client.containers(filters={"label": label})
        for name in (item.get("NetworkSettings") or {}).get("Networks") or ()
    }
    removed = 0
    for one in client.networks(filters={"label": [label, LABEL_NETWORK]}):
        if one["Name"] in used:
            continue
        try:
            client.remove_network(one["Id"])
        except docker.errors.NotFound:
            continue
        except docker.errors.APIError as error:
            # A container has come since, perhaps somebody's own.
            if "has active endpoints" not in str(error.explanation).lower():
                raise
            continue
        log.info("docker_network_removed name=%s", one["Name"])
        removed += 1
    return removed
