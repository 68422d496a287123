"""The Driver protocol, through which a node runs tasks. Each kind of workload has one driver."""

from collections.abc import AsyncIterator, Callable
from typing import Protocol

from cube.model.ids import TaskId
from cube.model.launch import (
    DriverInfo,
    ExecResult,
    Launch,
    LogChunk,
    Observation,
    TaskStats,
)
from cube.model.sessions import ExecOrder
from cube.ports.session import Session


class Driver(Protocol):
    """The interface for running task attempts.

    A driver identifies everything it creates by (task_id, attempt). Every method is idempotent for
    that identity and raises only DriverFailed. Every call has a timeout, so a hung engine causes
    DriverFailed("engine_down", …, transient=True). A driver touches only objects labelled with this
    cluster and node. Tasks keep running when the agent dies, and recover() finds them again.
    """

    name: str

    async def open(self, on_change: Callable[[Observation], None]) -> None:
        """Prepare the driver and start reporting changes to `on_change` on this event loop.

        The callback runs soon after an attempt exits or vanishes, or after the result of the
        image's built-in health check changes. Notifications may be lost or duplicated, so inspect()
        is authoritative.
        """
        ...

    async def close(self) -> None:
        """Free the driver's resources in this agent. Tasks keep running."""
        ...

    async def fingerprint(self) -> DriverInfo:
        """Return whether tasks can run here now, along with attributes for placement constraints.

        This method never raises.
        """
        ...

    async def recover(self) -> list[Observation]:
        """Return all running and ended attempts on the host that belong to this cluster and node."""
        ...

    async def prepare(self, launch: Launch) -> str:
        """Set up everything that start() needs, such as the image and directories.

        This may take minutes and can be cancelled. Return the digest of the image that start()
        would run: `launch.image_digest` if it is set and available, and otherwise the tag's current
        digest. Return "" if there is no digest.
        """
        ...

    async def start(self, launch: Launch) -> Observation:
        """Start the attempt, or return its current status if it was already started.

        Each (task_id, attempt) pair is started at most once, even across agent restarts. If an
        earlier attempt of the task has ended, it is cleaned up, but its output is kept.
        """
        ...

    async def inspect(self, task_id: TaskId, attempt: int) -> Observation:
        """Return the attempt's current status, which is GONE if it does not exist."""
        ...

    async def stop(
        self, task_id: TaskId, attempt: int, stop_signal: str, timeout_ms: int
    ) -> Observation:
        """Stop the attempt and return its status, as inspect() would.

        Send `stop_signal`, which defaults to the image's stop signal, or to TERM if the image has
        none. After `timeout_ms`, kill everything that the attempt started; a timeout of 0 kills
        immediately. Stopping an ended or missing attempt is not an error.
        """
        ...

    async def signal(self, task_id: TaskId, attempt: int, name: str) -> None:
        """Send a signal ("SIGHUP", "HUP" or "1") to the attempt, in the same way as stop() does.

        On failure, raise DriverFailed with the code "not_running" or "bad_signal".
        """
        ...

    async def remove(self, task_id: TaskId, *, keep_logs: bool) -> None:
        """Remove all attempts of the task.

        If `keep_logs` is True, their output remains available through logs(). Raise DriverFailed
        with the code "still_running" if an attempt is running.
        """
        ...

    def logs(
        self,
        task_id: TaskId,
        *,
        streams: tuple[str, ...],
        tail: int | None,
        since_ms: int,
        follow: bool,
    ) -> AsyncIterator[LogChunk]:
        """Stream the output of all of the task's attempts, oldest first.

        Yield the last `tail` lines, or all retained lines if `tail` is None. If `follow` is True,
        these lines are followed by END_OF_PAST and then by new output, until the task ends or the
        caller stops reading. Yield nothing for an unknown task.
        """
        ...

    async def execute(
        self, task_id: TaskId, attempt: int, argv: tuple[str, ...], timeout_ms: int
    ) -> ExecResult:
        """Run a command in the task and wait for it to exit. Kill the command at the deadline.

        The command runs in the task's container. For a process task, it runs with the task's
        environment, directory, user and limits.
        """
        ...

    async def stats(self, task_id: TaskId, attempt: int) -> TaskStats:
        """Return the attempt's resource usage.

        Raise DriverFailed with the code "not_running" if the attempt is not running.
        """
        ...

    async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> Session:
        """Start an interactive command in the task, in the same context as execute().

        The session cannot outlive the attempt or this agent. Raise DriverFailed with the code
        "not_running" if the attempt is not running.
        """
        ...
