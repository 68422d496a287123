"""Check whether a host port is free for a task and, if not, which program is using it."""

from typing import NamedTuple, Protocol, runtime_checkable

from cube.model.job import Protocol as PortProtocol


class PortUser(NamedTuple):
    """The program that uses a port. `name` is "" and `pid` is 0 if they are unknown."""

    name: str = ""
    pid: int = 0

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid})" if self.pid else self.name


class HostPorts(Protocol):
    """An interface for checking which of this host's ports are in use."""

    def port_free(self, host: str, port: int, protocol: PortProtocol) -> bool:
        """Return True if a task could bind the port now.

        Raise OSError if the port can never be bound. Raise DriverFailed if the check cannot be made
        now.
        """
        ...

    async def user_of(self, host: str, port: int, protocol: PortProtocol) -> PortUser:
        """Return the program that uses the port.

        The program's arguments are omitted because they may be secret.
        """
        ...


@runtime_checkable
class PortPublisher(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that publish host ports."""

    async def publisher_of(self, port: int, protocol: PortProtocol) -> str:
        """Describe the workload that the driver forwards this host port to, as in `container web`.

        This includes workloads that Cube did not start. Return "" if there is none. Raise
        DriverFailed on failure.
        """
        ...
