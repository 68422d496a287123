"""Tell a command that was interrupted from one that finished.

The exit code is not enough, because a program that handles its stop signal usually exits with 0.
"""

import contextlib
from collections.abc import Iterator

from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.task import Task
from cube.ports.driver import Driver
from cube.ports.session import Session, SessionWrapper


class Watch:
    """The record of what interrupted an attempt while one session was open."""

    def __init__(self, task: Task) -> None:
        self.task_id = task.id
        self.attempt = task.attempt
        self.cause = ""


class Interruptions:
    """The watches of this node's open sessions. Use it from a single event loop."""

    def __init__(self) -> None:
        self._watches: set[Watch] = set()

    @contextlib.contextmanager
    def watch(self, task: Task) -> Iterator[Watch]:
        watch = Watch(task)
        self._watches.add(watch)
        try:
            yield watch
        finally:
            self._watches.remove(watch)

    def note(self, task_id: TaskId, attempt: int, cause: str) -> None:
        """Record that the attempt is about to be stopped, or was stopped outside Cube."""
        for watch in self._watches:
            if (watch.task_id, watch.attempt) == (task_id, attempt):
                watch.cause = watch.cause or cause


class WatchedSession(SessionWrapper):
    """A session that raises DriverFailed instead of returning an interrupted command's exit code."""

    def __init__(self, session: Session, driver: Driver, watch: Watch) -> None:
        super().__init__(session)
        self._driver = driver
        self._watch = watch

    async def exit_code(self) -> int | None:
        code = await super().exit_code()
        watch = self._watch
        cause = watch.cause
        if not cause and not code:
            # The worker may not have seen the exit yet. If it has, the attempt may be gone.
            try:
                seen = await self._driver.inspect(watch.task_id, watch.attempt)
                cause = watch.cause or seen.interrupted
            except DriverFailed as failure:
                cause = failure.message
        if cause:
            message = f"the command was interrupted: {cause}"
            raise DriverFailed("interrupted", message, transient=False)
        return code
