"""Confine the containers in the cluster's network to their own address and to Cube's resolver.

The engine's resolver, 127.0.0.11, answers for the host names of all containers on the node, which
jobs choose freely. Rules in each container's network namespace therefore send its queries to Cube.

Those rules can be installed only after the container has started. Until then, the other containers'
host names are masked: the engine forwards queries for a name that is linked to a missing container.
"""

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Protocol

import docker.errors

from cube.drivers.docker import mesh
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.labels import LABEL_TASK, Raw
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import TaskId
from cube.model.launch import Launch
from cube.model.network.egress import BRIDGE_MAC_PREFIX

log = logging.getLogger(__name__)

# A default host name needs no mask, because no job can make it equal the name of a service.
_DEFAULT_NAME = re.compile(r"[0-9a-f]{12}")
# maximum number of host names that are masked in advance; a prepared task may never start
EXPECTED_NAMES_MAX = 64


class Identities(Protocol):
    """A network filter that stops containers from using addresses other than their own.

    Its methods may block, and return False on failure. See network.adapters.linux.identity.
    """

    def mac_address(self, task_id: TaskId) -> str: ...

    def confine(self, container_id: str, pid: int, address: str) -> bool: ...

    def pin(self, container_id: str, pid: int, mac_address: str) -> bool: ...

    def readdress(self, container_id: str, pid: int, mac_address: str) -> bool: ...


class Confinement:
    """The rules and masks of a node's containers. Without `identities`, it does nothing."""

    def __init__(self, engine: Callable[[], Engine], identities: Identities | None) -> None:
        self._engine = engine
        self._identities = identities
        self._host_names: dict[TaskId, str] = {}
        self._expected_names: dict[TaskId, str] = {}
        # for each task, the run of its container and the interfaces that have the rules
        self._confined: dict[TaskId, tuple[object, ...]] = {}
        self._starts: dict[asyncio.Event, mesh.Endpoint] = {}  # set when the start is over
        self._renewals: set[asyncio.Task[None]] = set()

    def expect(self, launch: Launch) -> None:
        """Mask the host name of a task that will start soon, so that its start need not wait."""
        if name := _chosen_name(launch.docker.hostname):
            self._expected_names[launch.task_id] = name
            if len(self._expected_names) > EXPECTED_NAMES_MAX:
                del self._expected_names[next(iter(self._expected_names))]

    @contextlib.asynccontextmanager
    async def starting(self, launch: Launch) -> AsyncIterator[mesh.Endpoint]:
        """Yield the endpoint for a container that the block starts and then passes to confine().

        A host name first waits for the starts in progress that do not mask it.
        """
        self._expected_names.pop(launch.task_id, None)
        if self._identities is None or launch.network is None or not launch.network.address:
            yield mesh.Endpoint()
            return
        try:
            mac_address = self._identities.mac_address(launch.task_id)
        except Unavailable as error:
            raise DriverFailed("network_not_ready", str(error), transient=True) from error
        if name := _chosen_name(launch.docker.hostname):
            self._host_names[launch.task_id] = name
            for over, other in list(self._starts.items()):
                if name not in other.masked_names:
                    await over.wait()
        # Choose the masks after waiting, so that starts that have waited together mask each other.
        names = frozenset((*self._host_names.values(), *self._expected_names.values()))
        own = asyncio.Event()
        self._starts[own] = mesh.Endpoint(mac_address, names)
        try:
            yield self._starts[own]
        finally:
            del self._starts[own]
            own.set()

    def restore_mac_address(self, inspected: Raw | None, mac_address: str) -> None:
        """Give a running container its MAC address, if the engine chose another.

        Before API 1.54, the address is ignored when a stopped container is connected to a network again,
        and the host would drop all of its packets. confine() does this itself in the cluster's network.
        """
        if self._identities is None or inspected is None or not inspected["State"]["Running"]:
            return
        networks = inspected["NetworkSettings"]["Networks"] or {}
        own = networks.get(inspected["HostConfig"]["NetworkMode"]) or {}
        if own.get("MacAddress") not in (None, "", mac_address) and self._identities.readdress(
            inspected["Id"], inspected["State"]["Pid"], mac_address
        ):
            own["MacAddress"] = mac_address

    def confine(self, inspected: Raw | None) -> None:
        """Install the rules in a running container, unless it has them. Call this on a thread."""
        if self._identities is None or inspected is None or not inspected["State"]["Running"]:
            return
        networks = inspected["NetworkSettings"]["Networks"] or {}
        config, state = inspected["Config"], inspected["State"]
        task_id = TaskId(config["Labels"][LABEL_TASK])
        # A restart replaces the network namespace, and `docker network connect` the interface.
        endpoints = [network.get("EndpointID") for network in networks.values()]
        run = (inspected["Id"], state["Pid"], state.get("StartedAt"), *endpoints)
        if self._confined.get(task_id) == run:
            return
        is_confined = False
        own = networks.get(inspected["HostConfig"]["NetworkMode"]) or {}
        if address := (own.get("IPAMConfig") or {}).get("IPv4Address"):
            if name := _chosen_name(config.get("Hostname") or ""):  # it may be an earlier agent's
                self._host_names[task_id] = name
            with contextlib.suppress(Unavailable):
                self.restore_mac_address(inspected, self._identities.mac_address(task_id))
            is_confined = self._identities.confine(inspected["Id"], state["Pid"], address)
        elif (mac := networks.get("bridge", {}).get("MacAddress", "")).startswith(
            BRIDGE_MAC_PREFIX
        ):
            is_confined = self._identities.pin(inspected["Id"], state["Pid"], mac)
        if is_confined:
            self._confined[task_id] = run

    def renew_soon(self, container_id: str) -> None:
        """Confine a container again, because a restart gives it a new network namespace."""
        if self._identities is not None:
            task = asyncio.create_task(self._renew(container_id), name="docker confinement")
            self._renewals.add(task)
            task.add_done_callback(self._renewals.discard)

    async def _renew(self, container_id: str) -> None:
        try:
            await self._engine().call(partial(self._confine_by_id, container_id))
        except DriverFailed as failure:
            log.warning("docker_not_confined container=%s code=%s", container_id[:12], failure.code)

    def _confine_by_id(self, container_id: str, client: Client) -> None:
        with contextlib.suppress(docker.errors.NotFound):
            self.confine(client.inspect_container(container_id))

    def forget(self, task_id: TaskId) -> None:
        self._host_names.pop(task_id, None)
        self._expected_names.pop(task_id, None)
        self._confined.pop(task_id, None)

    async def close(self) -> None:
        for task in self._renewals:
            task.cancel()
        if self._renewals:
            await asyncio.wait(self._renewals)


def _chosen_name(hostname: str) -> str:
    return "" if _DEFAULT_NAME.fullmatch(hostname) else hostname.lower()
