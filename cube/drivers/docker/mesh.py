"""Containers in the cluster's own network: on a macvlan of the engine's, whose parent is the host's.

In vepa mode, so that every packet of every task is routed by the host, between neighbours too. The engine
adds no rules for such a network, and publishes no ports of it: that is the host's business
(network/adapters/linux). Its own name server is not asked: names must outlive the engine.
"""

from __future__ import annotations

import logging
from typing import Protocol

import docker.errors
import msgspec
from docker.types import IPAMConfig, IPAMPool

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import LABEL_CLUSTER, LABEL_NETWORK, Raw
from cube.model.ids import TaskId
from cube.model.launch import Launch, LaunchFile, LaunchNetwork, LaunchValue
from cube.model.storage.stored_values import StoredKind, StoredRef

log = logging.getLogger(__name__)

RESOLV_CONF = "/etc/resolv.conf"
# No search domains: one question, one answer. A question that is lost is asked again, since an agent may
# be restarting: the next node answers it.
RESOLVER_OPTIONS = "ndots:0 timeout:2 attempts:3"
CONFLICT = 409


def make(client: Client, launch: Launch, network: LaunchNetwork) -> None:
    """The engine's network on `network.parent` is there, made now. One that was there has lost its parent
    for a while, as after a reboot, where the engine is up before the parent is: it is of no use."""
    try:
        client.remove_network(network.parent)
    except docker.errors.NotFound:
        pass
    except docker.errors.APIError as error:
        if "has active endpoints" not in str(error.explanation).lower():
            raise
        return  # it works: another task was quicker
    pool = IPAMPool(subnet=f"{network.gateway.rpartition('.')[0]}.0/24", gateway=network.gateway)
    try:
        client.create_network(
            network.parent,
            "macvlan",
            {"parent": network.parent, "macvlan_mode": "vepa"},
            IPAMConfig(pool_configs=[pool]),
            check_duplicate=True,
            labels={LABEL_CLUSTER: launch.cluster_id, LABEL_NETWORK: network.parent},
        )
    except docker.errors.APIError as error:
        if error.status_code != CONFLICT:
            raise
    else:
        log.info("docker_network_made name=%s subnet=%s", network.parent, pool["Subnet"])


def with_resolver(launch: Launch) -> Launch:
    """The launch with a resolv.conf that names the node's gateway, unless it brings its own."""
    network = launch.network
    resolver = network.gateway if network is not None and network.address else launch.resolver
    if not resolver:
        return launch
    targets = {mount.target for mount in launch.mounts} | {file.target for file in launch.files}
    if RESOLV_CONF in targets:
        return launch
    text = f"nameserver {resolver}\noptions {RESOLVER_OPTIONS}\n"
    value = LaunchValue(StoredRef(StoredKind.CONFIG, "resolv.conf"), 0)
    file = LaunchFile(value=value, target=RESOLV_CONF, mode=0o444, data=text.encode())
    return msgspec.structs.replace(launch, files=(*launch.files, file))


class Identities(Protocol):
    """Binds containers to their addresses (network.adapters.linux.identity). Methods may block."""

    def mac_address(self, task_id: TaskId) -> str: ...

    def confine(self, container_id: str, pid: int, address: str) -> None: ...


def endpoint(network: LaunchNetwork, mac_address: str) -> dict[str, object]:
    """Return the task's addresses for the create request. Engines before 25 ignore this MacAddress."""
    hardware = {"MacAddress": mac_address} if mac_address else {}
    return {network.parent: {"IPAMConfig": {"IPv4Address": network.address}, **hardware}}


def confine(identities: Identities, inspected: Raw | None) -> None:
    """Filter the interface of a container that runs with an address of the cluster's network."""
    if inspected is None or not inspected["State"]["Running"]:
        return
    networks = inspected["NetworkSettings"]["Networks"] or {}
    own = networks.get(inspected["HostConfig"]["NetworkMode"]) or {}
    if address := (own.get("IPAMConfig") or {}).get("IPv4Address"):
        identities.confine(inspected["Id"], inspected["State"]["Pid"], address)
