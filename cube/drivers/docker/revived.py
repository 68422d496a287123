"""Stop finished containers that were restarted outside Cube.

A finished attempt must not run again, because its task is over or another attempt uses the same
volume.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

import docker.errors

from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.leases.reach import kill_processes
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId

log = logging.getLogger(__name__)

STOP_GRACE_S = 10  # grace period before SIGKILL
CALL_TIMEOUT_MS = 30_000  # the grace period plus extra time in case the engine is busy


class RevivedContainers:
    """A helper that stops manually restarted containers in the background.

    Use it from a single event loop.
    """

    def __init__(self, engine: Callable[[], Engine]) -> None:
        self._engine = engine
        # maps each container id to its task id and the background operation that is stopping it
        self._stopping: dict[str, tuple[TaskId, asyncio.Task[None]]] = {}

    def end(self, task_id: TaskId, container_id: str) -> None:
        """Stop the container in the background if it is running. Ignore duplicate requests."""
        if container_id not in self._stopping:
            task = asyncio.create_task(self._end(task_id, container_id), name="docker revived")
            self._stopping[container_id] = task_id, task

    async def _end(self, task_id: TaskId, container_id: str) -> None:
        try:
            await self._engine().call(
                partial(_stop, task_id, container_id), timeout_ms=CALL_TIMEOUT_MS
            )
        except DriverFailed as failure:  # the next rescan will find the container again
            log.info("docker_revived_left container=%s code=%s", container_id[:12], failure.code)
        finally:
            del self._stopping[container_id]

    async def over(self, task_id: TaskId) -> None:
        """Wait until none of the task's containers is being stopped."""
        stopping = [task for owner_id, task in self._stopping.values() if owner_id == task_id]
        if stopping:
            await asyncio.wait(stopping)

    async def close(self) -> None:
        stopping = [task for _, task in self._stopping.values()]
        for task in stopping:
            task.cancel()
        if stopping:
            await asyncio.wait(stopping)


def _stop(task_id: TaskId, container_id: str, client: Client) -> None:
    try:
        state = client.inspect_container(container_id)["State"]
        if not state["Running"]:
            return
        log.warning(
            "docker_started_by_hand task=%s container=%s: stopping it, because it had already exited",
            task_id,
            container_id[:12],
        )
        client.stop(container_id, timeout=STOP_GRACE_S)
    except docker.errors.NotFound:
        pass
    except ContainerHung:
        kill_processes(container_id)
        raise
