"""Check a task's host ports before it starts, and identify the program behind any conflict."""

import contextlib
from collections.abc import Iterable, Mapping

import msgspec

from cube.model.cluster import ClusterState, in_mesh, port_key
from cube.model.diagnostics.refusals import PORT_TAKEN
from cube.model.errors import DriverFailed
from cube.model.ids import NodeId
from cube.model.job import DriverName, GroupSpec
from cube.model.launch import Launch, LaunchPort
from cube.model.task import Task, TaskPort
from cube.ports.driver import Driver
from cube.ports.host_ports import HostPorts, PortPublisher
from cube.worker.core.launch import launch_ports

# docker-proxy listens on behalf of a container, so port conflicts are reported with the container's
# name instead.
_PROXY = "docker-proxy"


class PortTests:
    """A checker for the host ports of one node's tasks."""

    def __init__(self, ports: HostPorts, drivers: Mapping[str, Driver]) -> None:
        self._ports = ports
        self._publishers = [
            driver for driver in drivers.values() if isinstance(driver, PortPublisher)
        ]

    async def check_ahead(
        self, state: ClusterState, node_id: NodeId, task: Task, group: GroupSpec
    ) -> None:
        """Check the fixed ports that the task's replacement in `group` would need on this node.

        The scheduler accounts for the ports of Cube's own tasks, so those are skipped.
        """
        node = state.nodes.get(node_id)
        old = state.group_of(task)
        if node is None or old is None:
            return
        own = set()
        if task.address == node.facts.advertise:
            is_on_host = task.driver == DriverName.PROCESS or old.docker.network_mode == "host"
            if is_on_host and not old.ports:
                return  # the task itself may be listening on a port that it has not declared
            own = {number for port in old.ports.values() for number in port.exclusive}
        used = state.ports.get(node.facts.advertise, ())
        ports = []
        for name, port in group.ports.items():
            host = port.host or (0 if in_mesh(state.settings, node) else port.publish)
            if host and host not in own and port_key(host, port.protocol) not in used:
                ports.append(TaskPort(name, host, port.target, port.protocol, port.address))
        successor = msgspec.structs.replace(task, ports=tuple(ports))
        await self.check(launch_ports(successor, group, node.facts.local_host), group.driver)

    async def check(self, ports: Iterable[LaunchPort], driver: str) -> None:
        """Raise DriverFailed("port_taken") if any of the host ports is unavailable."""
        for port in ports:
            try:
                is_free = self._ports.port_free(port.address, port.host, port.protocol)
                if port.address == "::1":  # the cluster network serves this port at 127.0.0.1
                    is_free &= self._ports.port_free("127.0.0.1", port.host, port.protocol)
            except PermissionError as error:
                if driver != DriverName.PROCESS:
                    # The engine may have permission to use the port even if the agent does not, and
                    # it reports conflicts itself.
                    continue
                raise _port_taken(f"only root can use {_name(port)}") from error
            except OSError as error:
                raise _port_taken(f"{_name(port)}: {error}") from error
            if not is_free:
                raise _port_taken(f"{_name(port)} is in use{_by(await self._user_of(port))}")

    async def explained(self, failure: DriverFailed, launch: Launch) -> DriverFailed:
        """Return the start failure, naming the program that uses the port if there is a conflict."""
        if failure.code == PORT_TAKEN:
            for port in launch.ports:
                if user := await self._user_of(port):
                    return _port_taken(f"{_name(port)} is in use{_by(user)}")
        return failure

    async def _user_of(self, port: LaunchPort) -> str:
        program = await self._ports.user_of(port.address, port.host, port.protocol)
        if program.name and not program.name.startswith(_PROXY):
            return str(program)
        for publisher in self._publishers:
            with contextlib.suppress(
                DriverFailed
            ):  # If the driver does not respond, the port is still reported as taken.
                if found := await publisher.publisher_of(port.host, port.protocol):
                    return found
        return str(program)


def _name(port: LaunchPort) -> str:
    return f"{port.protocol} port {port.host} on {port.address}"


def _by(user: str) -> str:
    return f" by {user}" if user else ""


def _port_taken(message: str) -> DriverFailed:
    return DriverFailed(PORT_TAKEN, message, transient=False)
