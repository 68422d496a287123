"""Open sockets that reach the ports of a container, for port forwarding.

The sockets are created in the container's network namespace. They therefore reach every port, even
one that is bound to the container's loopback address, and nothing that the container cannot reach.
"""

import contextlib
import os
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

import psutil

from cube.drivers.docker import containers
from cube.drivers.docker.cgroups import cgroup_directories
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import CONTAINER_NETWORK_PREFIX, NodeLabels, Raw
from cube.drivers.listeners import SocketEndpoint, own_endpoints
from cube.drivers.traffic import ProcessMeter, enter_network
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.ports.task_sockets import Endpoint

PARTNERS_MAX = 8  # the longest chain of containers that share each other's network


def endpoints(
    client: Client, labels: NodeLabels, task_id: TaskId, attempt: int, port: int
) -> list[Endpoint]:
    """Return the endpoints of a container's port. See cube.ports.task_sockets.TaskSockets."""
    inspected = containers.running(client, labels, task_id, attempt)
    if not cgroup_directories(inspected):
        raise _unreachable("the Docker Engine is not running on the agent's host")
    pid = inspected["State"]["Pid"]
    owner = _network_owner(client, inspected)
    networks = owner["NetworkSettings"]["Networks"] or {}
    addresses = [network["IPAddress"] for network in networks.values() if network["IPAddress"]]
    try:
        if "host" in (owner["HostConfig"]["NetworkMode"], *networks):
            return own_endpoints(pid, port)
        with open(f"/proc/{pid}/ns/net", "rb") as namespace:
            # Check again, in case the pid was reused before the file was opened.
            if not cgroup_directories(inspected):
                raise FileNotFoundError
            if os.path.samestat(os.fstat(namespace.fileno()), os.stat("/proc/self/ns/net")):
                return own_endpoints(pid, port)
            # use a throwaway thread, because the thread stays in the namespace
            with ThreadPoolExecutor(1) as pool:
                inside = ("127.0.0.1", "::1", *addresses)
                return pool.submit(_endpoints_in, namespace.fileno(), inside).result()
    except FileNotFoundError:
        raise DriverFailed("not_running", "the container has exited", transient=False) from None
    except PermissionError:
        if not addresses or not _is_started_by_root(pid):
            raise _unreachable("the agent is not running as root and has no route to it") from None
        return [SocketEndpoint(address) for address in addresses]
    except OSError as error:  # the caller would take this for a failure of the engine
        raise _unreachable(error.strerror or str(error)) from None


def traffic_meter(
    client: Client, labels: NodeLabels, task_id: TaskId, attempt: int
) -> ProcessMeter:
    """Return a container's meter, which sees nothing if the engine runs in a virtual machine."""
    inspected = containers.running(client, labels, task_id, attempt)
    return ProcessMeter(inspected["State"]["Pid"] if cgroup_directories(inspected) else 0)


def _network_owner(client: Client, inspected: Raw) -> Raw:
    """Return the container whose network the inspected one uses, which is usually itself."""
    for _ in range(PARTNERS_MAX):
        mode = inspected["HostConfig"]["NetworkMode"]
        if not mode.startswith(CONTAINER_NETWORK_PREFIX):
            return inspected
        inspected = client.inspect_container(mode.removeprefix(CONTAINER_NETWORK_PREFIX))
    raise _unreachable("the chain of containers that share its network is too long")


def _endpoints_in(namespace: int, addresses: Iterable[str]) -> list[Endpoint]:
    """Move this thread to a network namespace, and create the endpoints there."""
    enter_network(namespace)
    found: list[Endpoint] = []
    for address in addresses:
        with contextlib.suppress(OSError):  # the kernel may lack IPv6
            found.append(SocketEndpoint(address))
    return found


def _is_started_by_root(pid: int) -> bool:
    """Return False for a rootless engine, whose addresses mean something else on the host."""
    with contextlib.suppress(psutil.Error):
        parent = psutil.Process(pid).parent()
        return parent is not None and parent.uids().real == 0
    return False


def _unreachable(why: str) -> DriverFailed:
    return DriverFailed("unreachable", f"cannot reach the container: {why}", transient=False)
