"""Connect clients to the one-off tasks that wait for them. See cube.model.one_offs.

An attached task starts only once its client has arrived, so no output is lost. The node stops the
task when the client leaves, which needs neither a leader nor the node that the client talked to.
"""

import asyncio
import contextlib
import logging
from typing import Any

import msgspec

from cube.cluster.state_feed import States
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Launch, Observation, RunState
from cube.model.security.redaction import hide_values
from cube.model.security.variables import misplaced_arguments
from cube.model.sessions import ExecOrder
from cube.model.task import Task
from cube.ports.attach import AttachedStarter
from cube.ports.driver import Driver
from cube.ports.session import Session, SessionWrapper

ARRIVAL_S = 30.0  # how long a task waits for its client
# A process's supervisor cannot pass a terminal on. The task therefore runs this placeholder, and
# the client's command runs next to it, as with `cube exec`.
PLACEHOLDER = ("/bin/sh", "-c", "trap 'exit 0' TERM; command -p sleep 2147483647 & wait")

_log = logging.getLogger(__name__)


class _Client:
    """A client that waits for a session, or has one."""

    def __init__(self, order: ExecOrder) -> None:
        self.order = order
        self.session: asyncio.Future[Session] = asyncio.get_running_loop().create_future()


class Attachments:
    """The clients of this node's attached tasks. Use it from a single event loop."""

    def __init__(self, states: States) -> None:
        self._states = states
        self._clients: dict[TaskId, _Client] = {}
        self._arrived = asyncio.Event()

    def is_attached(self, task_id: TaskId) -> bool:
        """Return True if the task may run only while it has a client."""
        state = self._states.state
        task = state.tasks.get(task_id)
        job = state.jobs.get(task.job_id) if task is not None and task.one_off else None
        return job is not None and job.one_off is not None and job.one_off.is_attached

    def is_abandoned(self, seen: Observation) -> bool:
        """Return True if an attached task runs without a client, as after an agent's restart."""
        is_alone = seen.state is RunState.RUNNING and seen.task_id not in self._clients
        return is_alone and self.is_attached(seen.task_id)

    async def open(self, driver: Driver, task: Task, order: ExecOrder) -> Session:
        """Wait until the task has started, and return its session. May raise DriverFailed."""
        if not self.is_attached(task.id) or task.started_at_ms or task.id in self._clients:
            raise DriverFailed(
                "not_running", f"{task.name} is not waiting for a client", transient=False
            )
        client = self._clients[task.id] = _Client(order)
        self._arrived.set()
        self._arrived.clear()
        ending = asyncio.create_task(self._end_of(task.id))
        try:
            either: set[asyncio.Future[Any]] = {client.session, ending}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not client.session.done():
                message = f"{task.name} did not start: {ending.result()}"
                raise DriverFailed("not_running", message, transient=False)
        except BaseException:
            if client.session.done():
                await _TaskSession(self, driver, task, client.session.result()).close()
            self._clients.pop(task.id, None)
            raise
        finally:
            ending.cancel()
        return _TaskSession(self, driver, task, client.session.result())

    async def _end_of(self, task_id: TaskId) -> str:
        """Wait until the task has ended without running, and return the reason."""
        while (task := self._states.state.tasks.get(task_id)) is not None:
            if task.ended and task.exit_code is None:
                return task.message or task.reason
            await self._states.changed(self._states.state.index)
        return "it was removed"

    async def wait_for_client(self, task_id: TaskId) -> None:
        """Wait until the task has a client if it needs one. Raise DriverFailed if none arrives."""
        try:
            async with asyncio.timeout(ARRIVAL_S):
                while self.is_attached(task_id) and task_id not in self._clients:
                    await self._arrived.wait()
        except TimeoutError:
            raise _client_gone() from None

    async def start(self, driver: Driver, launch: Launch) -> Observation:
        """Start the attempt, connected to its client if it needs one. May raise DriverFailed."""
        if not self.is_attached(launch.task_id):
            return await driver.start(launch)
        client = self._clients.get(launch.task_id)
        if client is None or client.session.done():
            raise _client_gone()
        order = client.order
        command = client.order.argv or launch.command
        try:
            if isinstance(driver, AttachedStarter):
                launch = msgspec.structs.replace(launch, command=command)
                seen, session = await driver.start_attached(launch, order)
            else:
                order = msgspec.structs.replace(order, argv=command)
                seen = await driver.start(msgspec.structs.replace(launch, command=PLACEHOLDER))
                session = await driver.open_exec(launch.task_id, launch.attempt, order)
        except DriverFailed as failure:
            # The command is not in the state, so the worker's redaction does not know it.
            message = hide_values(failure.message, (), misplaced_arguments(command))
            raise DriverFailed(failure.code, message, transient=failure.transient) from None
        if self._clients.get(launch.task_id) is not client:
            try:
                return await driver.stop(launch.task_id, launch.attempt, "SIGKILL", 0)
            finally:
                await session.close()
        client.session.set_result(session)
        return seen

    async def stop(self, driver: Driver, task_id: TaskId, attempt: int) -> None:
        """Stop a task whose client has left. After a failure, the next resync tries again."""
        state = self._states.state
        task = state.tasks.get(task_id)
        group = None if task is None else state.group_of(task)
        try:
            if group is not None:
                signal = group.stop_signal if isinstance(driver, AttachedStarter) else "SIGTERM"
                await driver.stop(task_id, attempt, signal, group.stop_timeout_ms)
        except DriverFailed as failure:
            _log.warning("one_off_stop_failed task=%s code=%s", task_id, failure.code)
        finally:
            self._clients.pop(task_id, None)


def _client_gone() -> DriverFailed:
    return DriverFailed("client_gone", "its client has disconnected", transient=False)


class _TaskSession(SessionWrapper):
    """A session that stops its task when it is closed."""

    def __init__(self, owner: Attachments, driver: Driver, task: Task, session: Session) -> None:
        super().__init__(session)
        self._owner = owner
        self._driver = driver
        self._task = task

    async def close(self) -> None:
        # Stop the task first, because closing the session ends the command's input.
        draining = asyncio.create_task(self._drain())
        try:
            await self._owner.stop(self._driver, self._task.id, self._task.attempt)
        finally:
            draining.cancel()
            await asyncio.wait({draining})
            with contextlib.suppress(DriverFailed):
                await super().close()

    async def _drain(self) -> None:
        """Discard the output, which would otherwise block a command that is shutting down."""
        with contextlib.suppress(DriverFailed):
            async for _ in self.output():
                await asyncio.sleep(0)
