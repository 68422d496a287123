"""Ports of this host: whether a task can have one, and who has it."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from cube.model.job import Protocol as PortProtocol


class HostPorts(Protocol):
    """What this host says."""

    def port_free(self, host: str, port: int, protocol: PortProtocol) -> bool:
        """A task could bind it now. Raises OSError where nobody ever can, DriverFailed where that cannot be
        told now."""
        ...

    async def user_of(self, host: str, port: int, protocol: PortProtocol) -> str:
        """Who has it, for people: `nginx (pid 812)`; empty: it cannot be told. Without the program's
        arguments, which may be secret."""
        ...


@runtime_checkable
class PortPublisher(Protocol):
    """What a driver can say beside cube.ports.driver.Driver."""

    async def publisher_of(self, port: int, protocol: PortProtocol) -> str:
        """Whom the driver leads this port of the host to, whoever started it: `container web`; empty: to
        nobody. Raises DriverFailed."""
        ...
