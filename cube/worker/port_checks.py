"""Before a task starts its host ports are tested; a taken one is refused with the name of who has it."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from cube.model.diagnostics.refusals import PORT_TAKEN
from cube.model.errors import DriverFailed
from cube.model.job import DriverName
from cube.model.launch import Launch, LaunchPort
from cube.ports.driver import Driver
from cube.ports.host_ports import HostPorts, PortPublisher

_PROXY = "docker-proxy"  # it listens for a container, whose name says more


class PortTests:
    """Of one node."""

    def __init__(self, ports: HostPorts, drivers: Mapping[str, Driver]) -> None:
        self._ports = ports
        self._publishers = [one for one in drivers.values() if isinstance(one, PortPublisher)]

    async def check(self, launch: Launch, driver: str) -> None:
        """Raises DriverFailed "port_taken"."""
        for port in launch.ports:
            try:
                is_free = self._ports.port_free(port.address, port.host, port.protocol)
                if port.address == "::1":  # the network between tasks serves it at 127.0.0.1
                    is_free &= self._ports.port_free("127.0.0.1", port.host, port.protocol)
            except PermissionError as error:
                if driver != DriverName.PROCESS:
                    continue  # an engine may have it, and says so when it is taken
                raise _taken(f"only root can use {_name(port)}") from error
            except OSError as error:
                raise _taken(f"{_name(port)}: {error}") from error
            if not is_free:
                raise _taken(f"{_name(port)} is in use{_by(await self._user_of(port))}")

    async def explained(self, failure: DriverFailed, launch: Launch) -> DriverFailed:
        """A start's failure; of a port that was free to us and not to the engine, with who has it."""
        if failure.code == PORT_TAKEN and "in use by" not in failure.message:
            for port in launch.ports:
                if user := await self._user_of(port):
                    return _taken(f"{_name(port)} is in use{_by(user)}")
        return failure

    async def _user_of(self, port: LaunchPort) -> str:
        program = await self._ports.user_of(port.address, port.host, port.protocol)
        if program and not program.startswith(_PROXY):
            return program
        for publisher in self._publishers:
            with contextlib.suppress(
                DriverFailed
            ):  # it does not respond: the port is taken all the same
                if found := await publisher.publisher_of(port.host, port.protocol):
                    return found
        return program


def _name(port: LaunchPort) -> str:
    return f"{port.protocol} port {port.host} of {port.address}"


def _by(user: str) -> str:
    return f" by {user}" if user else ""


def _taken(message: str) -> DriverFailed:
    return DriverFailed(PORT_TAKEN, message, transient=False)
