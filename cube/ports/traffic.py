"""The interface for seeing a task's TCP connections, to tell whether it is serving requests."""

from typing import NamedTuple, Protocol, runtime_checkable

from cube.model.ids import TaskId


class Connection(NamedTuple):
    """A connection that a client has opened to a task. The times are ages, as seen by the task."""

    client: str  # IP address
    received_ms: int  # since data last arrived, or else since the connection was opened
    sent_ms: int  # since data was last sent, or else since the connection was opened
    owes_reply: bool  # the client spoke last, or the task has data that it could not send yet
    id: int = 0  # the same in every snapshot


class Traffic(NamedTuple):
    """A snapshot of a task's incoming connections.

    `accepted` counts all connections so far. It is None if the task shares the host's network.
    """

    is_listening: bool
    accepted: int | None
    connections: tuple[Connection, ...] = ()
    ports: frozenset[int] = frozenset()  # those on which the task listens


class Listener(NamedTuple):
    """A TCP socket on which a task listens."""

    address: str
    port: int
    is_ipv6_only: bool = False


class TrafficMeter(Protocol):
    async def listeners(self) -> tuple[Listener, ...] | None:
        """Return the listeners, including those on loopback, or None if they cannot be seen."""
        ...

    async def read(self) -> Traffic | None:
        """Return the current traffic, or None if it cannot be seen."""
        ...


@runtime_checkable
class TrafficWatcher(Protocol):
    """An optional extension of cube.ports.driver.Driver, for drivers whose tasks have sockets."""

    async def traffic_meter(self, task_id: TaskId, attempt: int) -> TrafficMeter:
        """Return a meter for a running attempt. Raise DriverFailed on failure."""
        ...
