"""The interface through which a driver gives access to the TCP ports of a task."""

from typing import Protocol, runtime_checkable

from cube.model.ids import TaskId


class Endpoint(Protocol):
    """A TCP socket that leads to a task. Its methods raise OSError, and its owner must close it."""

    async def connect(self, port: int) -> None: ...

    async def receive(self, bytes_max: int) -> bytes:
        """Return the next data, or b"" once the task has finished sending."""
        ...

    async def send(self, data: bytes) -> None:
        """Send all of the data, waiting for as long as the task does not read."""
        ...

    def finish_sending(self) -> None: ...

    def close(self) -> None: ...


@runtime_checkable
class TaskSockets(Protocol):
    """An optional extension of cube.ports.driver.Driver for port forwarding."""

    async def endpoints(self, task_id: TaskId, attempt: int, port: int) -> list[Endpoint]:
        """Return the endpoints at which the attempt may accept connections to `port`, best first.

        An endpoint never leads to another program of the host, so the list is empty if the attempt
        shares the host's network and does not itself listen on the port. The caller must close the
        endpoints. Raise DriverFailed on failure, for example with the code "not_running".
        """
        ...
