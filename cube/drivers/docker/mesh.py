"""Attach containers to the cluster's own network, through a macvlan on a host interface.

The macvlan uses VEPA mode, so the host routes every packet, even between tasks on the same node.
The engine adds no firewall rules and publishes no ports for such a network. The host does that
instead (network/adapters/linux). The engine's DNS server is not used, because name resolution must
keep working while the engine is down.
"""

import asyncio
import logging
import secrets
import shutil
import subprocess
from functools import partial

import docker.errors
import msgspec
from docker.types import IPAMConfig, IPAMPool

from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.labels import LABEL_CLUSTER, LABEL_NETWORK
from cube.model.errors import DriverFailed
from cube.model.launch import Launch, LaunchFile, LaunchNetwork, LaunchValue
from cube.model.security.privileges import capability
from cube.model.storage.stored_values import StoredKind, StoredRef

log = logging.getLogger(__name__)

RESOLV_CONF = "/etc/resolv.conf"
# With ndots:0, a service name is found before any search domain is tried. A query may be lost while
# the agent restarts. It is then retried, and the next node answers it.
RESOLVER_OPTIONS = "ndots:0 timeout:2 attempts:3"
CONFLICT = 409
COMMAND_TIMEOUT_S = 10
NO_CONTAINER = "_masked"  # neither a container name nor a host name can start with an underscore


def make(client: Client, launch: Launch, network: LaunchNetwork) -> None:
    """Create the Docker network on `network.parent`. If it exists but is unused, recreate it.

    An existing network is unusable once it has lost its parent interface. This happens after a
    reboot if the engine starts before the interface exists.
    """
    try:
        client.remove_network(network.parent)
    except docker.errors.NotFound:
        pass
    except docker.errors.APIError as error:
        if "has active endpoints" not in str(error.explanation).lower():
            raise
        return  # another task has already recreated the network and is using it
    try:
        _create(client, launch, network, network.parent)
    except docker.errors.APIError as error:
        if "already using parent interface" not in str(error.explanation):
            raise
        _create(client, launch, network, _another_name(network.parent))


def _another_name(interface: str) -> str:
    """Give the interface an alternative name that no earlier network can have used.

    The engine never quite removes a network that had lost its parent. When the engine next starts,
    its hidden record may claim the parent again, and no request can release it.
    """
    name = f"cube-{secrets.token_hex(4)}"
    command = [
        shutil.which("ip") or "/sbin/ip",
        "link",
        "property",
        "add",
        "dev",
        interface,
        "altname",
        name,
    ]
    try:
        subprocess.run(command, check=True, capture_output=True, timeout=COMMAND_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        message = f"the engine has a leftover network on {interface}; reboot this host"
        raise DriverFailed("network_not_ready", message, transient=True) from error
    return name


def _create(client: Client, launch: Launch, network: LaunchNetwork, parent: str) -> None:
    pool = IPAMPool(subnet=f"{network.gateway.rpartition('.')[0]}.0/24", gateway=network.gateway)
    try:
        client.create_network(
            network.parent,
            "macvlan",
            {"parent": parent, "macvlan_mode": "vepa"},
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
    """Add a resolv.conf for the task's DNS server, unless the launch spec already mounts one.

    In the cluster's network, the DNS server is the node's gateway.
    """
    network = launch.network
    resolver = network.gateway if network is not None and network.address else launch.resolver
    if not resolver:
        return launch
    targets = {mount.target for mount in launch.mounts} | {file.target for file in launch.files}
    if RESOLV_CONF in targets:
        return launch
    text = _resolv_conf(launch, resolver)
    value = LaunchValue(StoredRef(StoredKind.CONFIG, "resolv.conf"), 0)
    is_writable = _may_edit_resolv_conf(launch)
    file = LaunchFile(
        value=value, target=RESOLV_CONF, mode=0o644, data=text.encode(), is_writable=is_writable
    )
    return msgspec.structs.replace(launch, files=(*launch.files, file))


def _may_edit_resolv_conf(launch: Launch) -> bool:
    """Return True if the container is trusted to manage its network, as VPN clients are.

    Whoever can write the file can fill the host's /run, and then no container starts on the node.
    """
    options = launch.docker
    added = {capability(name) for name in options.cap_add}
    is_trusted = options.privileged or not added.isdisjoint(("NET_ADMIN", "ALL"))
    return is_trusted and not options.read_only and not launch.app


def _resolv_conf(launch: Launch, resolver: str) -> str:
    domains = [name for name in launch.docker.dns_search or launch.dns_search if name != "."]
    search = f"search {' '.join(domains)}\n" if domains else ""
    # Replace the defaults, because glibc uses the last value of an option and musl the first.
    options = (*RESOLVER_OPTIONS.split(), *(launch.docker.dns_opt or launch.dns_opt))
    by_name = {option.partition(":")[0]: option for option in options}
    return f"nameserver {resolver}\n{search}options {' '.join(by_name.values())}\n"


class Endpoint(msgspec.Struct, frozen=True):
    """The settings that confine a container's interface. See the `confinement` module."""

    mac_address: str = ""
    masked_names: frozenset[str] = frozenset()

    def config(self, network: LaunchNetwork) -> dict[str, object]:
        """Return the EndpointsConfig of the create request.

        Engine versions before 25 ignore the MacAddress given here.
        """
        optional = {
            "MacAddress": self.mac_address,
            "Links": [f"{NO_CONTAINER}:{name}" for name in sorted(self.masked_names)],
        }
        fields = {key: value for key, value in optional.items() if value}
        return {network.parent: {"IPAMConfig": {"IPv4Address": network.address}, **fields}}


class MeshMaker:
    """A helper that creates the Docker network that attaches containers to the cluster's network.

    Concurrent callers share a single operation, because a second operation would mistake the
    half-created network for a broken one.
    """

    def __init__(self) -> None:
        self._making = asyncio.Lock()
        self._made = 0

    async def make(self, engine: Engine, launch: Launch, network: LaunchNetwork) -> None:
        generation = self._made
        async with self._making:
            if generation == self._made:
                await engine.call(partial(make, launch=launch, network=network))
                self._made += 1
