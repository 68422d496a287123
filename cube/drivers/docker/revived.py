"""Containers that Cube is done with, and that somebody has started again.

An attempt that has ended does not run again: its task is over, or has another attempt on the same volume.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

import docker.errors

from cube.drivers.docker.engine.engine import Client, Engine
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId

log = logging.getLogger(__name__)

STOP_S = 10  # until it is killed
CALL_MS = 30_000  # for that, and what a loaded engine needs beside


class Revived:
    """Used on one event loop."""

    def __init__(self, engine: Callable[[], Engine]) -> None:
        self._engine = engine
        self._ending: dict[str, tuple[TaskId, asyncio.Task[None]]] = {}  # by container id

    def end(self, task_id: TaskId, container_id: str) -> None:
        """It will be stopped, if it runs. Told once, however often it is found meanwhile."""
        if container_id not in self._ending:
            task = asyncio.create_task(self._end(task_id, container_id), name="docker revived")
            self._ending[container_id] = task_id, task

    async def _end(self, task_id: TaskId, container_id: str) -> None:
        try:
            await self._engine().call(partial(_stop, task_id, container_id), timeout_ms=CALL_MS)
        except DriverFailed as failure:  # the next look at everything finds it again
            log.info("docker_revived_left container=%s code=%s", container_id[:12], failure.code)
        finally:
            del self._ending[container_id]

    async def over(self, task_id: TaskId) -> None:
        """None of the task's is being stopped any more."""
        ending = [task for whose, task in self._ending.values() if whose == task_id]
        if ending:
            await asyncio.wait(ending)

    async def close(self) -> None:
        ending = [task for _, task in self._ending.values()]
        for task in ending:
            task.cancel()
        if ending:
            await asyncio.wait(ending)


def _stop(task_id: TaskId, container_id: str, client: Client) -> None:
    try:
        state = client.inspect_container(container_id)["State"]
        if not state["Running"]:
            return
        log.warning(
            "docker_started_by_hand task=%s container=%s: it had ended before, so it is stopped",
            task_id,
            container_id[:12],
        )
        client.stop(container_id, timeout=STOP_S)
    except docker.errors.NotFound:
        pass
