"""Pull the images of an update while the tasks that it replaces still run."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState
from cube.model.commands import ReportImage
from cube.model.diagnostics.refusals import ENGINE_DOWN
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import JobId, NodeId
from cube.model.next_images import awaits_image, failed_pull
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.trust.stored_values import StoredValues
from cube.worker.image_prefetch import prefetch_image

RETRIES_MAX = 3  # after this many retries, a transient failure is reported
RETRY_S = 1  # delay before the first retry; doubles each time
RETRY_S_MAX = 30

_Key = tuple[JobId, str, int]  # job, group and version
_Slot = contextlib.AbstractAsyncContextManager[None]

_log = logging.getLogger(__name__)


class NextImages:
    """The pulls for this node's outdated tasks, one for each group. See cube.model.next_images."""

    def __init__(
        self,
        node_id: NodeId,
        states: States,
        drivers: Mapping[str, Driver],
        values: StoredValues,
        clock: Clock,
        propose: Callable[[ReportImage], Awaitable[object]],
    ) -> None:
        self._node_id, self._states, self._drivers = node_id, states, drivers
        self._values, self._clock, self._propose = values, clock, propose
        self._wanted: dict[_Key, Task] = {}
        self._changed = asyncio.Event()

    def follow(self, state: ClusterState, tasks: list[Task]) -> None:
        """Note which images this node's tasks wait for."""
        before, self._wanted = (
            self._wanted,
            {
                (job.id, task.group, job.version): task
                for task in tasks
                if (job := state.jobs.get(task.job_id)) is not None
                and awaits_image(state, job, task)
            },
        )
        if before.keys() != self._wanted.keys():
            self._changed.set()

    async def run(self, slot_of_job: Callable[[str], _Slot]) -> None:
        """Start the pulls that are wanted and abort all others, until cancelled."""
        pulls: dict[_Key, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while await self._changed.wait():
                self._changed.clear()
                for key in [key for key in pulls if key not in self._wanted]:
                    pulls.pop(key).cancel()
                for key, task in self._wanted.items():
                    if key not in pulls:
                        work = self._keep_trying(key, task, slot_of_job(task.job))
                        pulls[key] = group.create_task(work)

    async def _keep_trying(self, key: _Key, task: Task, slot: _Slot) -> None:
        """Pull the image and report the result, until cancelled because no task waits for it."""
        job_id, group, version = key
        delay_s = RETRY_S
        for retries in itertools.count():
            report: ReportImage | None
            try:
                async with slot:
                    digest = await self._pull(task, version)
                report = ReportImage(self._node_id, job_id, group, version, digest)
            except DriverFailed as failure:
                message = self._values.hide(task.id, failure.message, self._clock.monotonic_ms())
                _log.warning("pull_failed task=%s code=%s %s", task.id, failure.code, message)
                report = ReportImage(
                    self._node_id, job_id, group, version, "", failure.code, message
                )
                if not self._is_news(key, failure, retries):
                    report = None
            if report is not None:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    await self._propose(report)
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, RETRY_S_MAX)

    async def _pull(self, task: Task, version: int) -> str:
        state = self._states.state
        successor = msgspec.structs.replace(task, version=version, ports=())
        if (group := state.group_of(successor)) is not None:
            successor = msgspec.structs.replace(successor, driver=group.driver)
        return await prefetch_image(self._node_id, self._drivers, self._values, state, successor)

    def _is_news(self, key: _Key, failure: DriverFailed, retries: int) -> bool:
        """Return True if the failure counts against the version, and the state lacks it.

        An engine that is down says nothing about the image. If it stays down, the task is lost.
        """
        if failure.code == ENGINE_DOWN or (failure.transient and retries < RETRIES_MAX):
            return False
        job, task = self._states.state.jobs.get(key[0]), self._wanted.get(key)
        return job is not None and task is not None and failed_pull(job, task) is None
