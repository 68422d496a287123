"""Find out why the engine could not pull from this node's own registry."""

import asyncio
import ipaddress

from cube.drivers.docker.engine.engine import CONNECT_S, Engine
from cube.drivers.docker.engine.settings import OwnRegistry
from cube.drivers.docker.labels import Raw
from cube.model.errors import DriverFailed
from cube.model.parsing.addresses import split_address

UNREACHABLE = "registry_unreachable"


async def explain_own_pull(
    engine: Engine, registry: OwnRegistry, image: str, failure: DriverFailed
) -> DriverFailed:
    """Return an error that names the cause of the failure, or else the failure itself."""
    address = registry.address()
    if failure.code == UNREACHABLE:
        why = await _why_unreachable(engine, address)
    elif failure.code == "image_unavailable" and address:
        if allows_http(await engine.call(lambda client: client.info()), address):
            return failure
        why = (
            f"the Docker Engine requires TLS even at {address}, because insecure-registries is set; "
            'add "127.0.0.0/8" to that list in /etc/docker/daemon.json on the node, and run '
            "systemctl reload docker"
        )
    else:
        return failure
    message = f"cannot pull {image} from this cluster: {why}"
    return DriverFailed(UNREACHABLE, message, transient=True)


def allows_http(info: Raw, address: str) -> bool:
    """Return True if an engine with this /info would use the loopback registry without TLS.

    Since 29.10, loopback is exempt only while the engine has no list of its own (moby,
    daemon/pkg/registry/config.go).
    """
    config = info.get("RegistryConfig") or {}
    if listed := (config.get("IndexConfigs") or {}).get(address):
        return not listed["Secure"]
    host = ipaddress.ip_address(split_address(address)[0])
    ranges = config.get("InsecureRegistryCIDRs") or ()
    return any(host in ipaddress.ip_network(text) for text in ranges)


async def _why_unreachable(engine: Engine, address: str) -> str:
    try:
        async with asyncio.timeout(CONNECT_S):
            _, writer = await asyncio.open_connection(*split_address(address))
    except OSError:  # includes TimeoutError
        return f"this node's registry at {address} is not responding"
    writer.close()
    return (
        f"the Docker Engine at {engine.address} cannot reach this node's registry at {address}, "
        "because it runs in a separate network (rootless, virtual machine); run the agent where the "
        "engine runs, or use a registry that the engine can reach"
    )
