"""Pull the images for new tasks while the tasks that they replace still run."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from cube.cluster.state_feed import States
from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState
from cube.model.commands import ReportImage
from cube.model.diagnostics.refusals import ENGINE_DOWN
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.next_images import Pull, wanted_pull
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.trust.stored_values import StoredValues
from cube.worker.image_prefetch import prefetch_image
from cube.worker.port_checks import PortTests

RETRIES_MAX = 3  # after this many retries, a transient failure is reported
ATTEMPTS_MAX = 20  # after this many, a pull rests until the state changes
RETRY_MS = 1_000  # delay before the first retry; doubles each time
RETRY_MAX_MS = 30_000

_Slot = contextlib.AbstractAsyncContextManager[None]

_log = logging.getLogger(__name__)


class NextImages:
    """The pulls that running tasks wait for on this node. See cube.model.next_images."""

    def __init__(
        self,
        node_id: NodeId,
        states: States,
        drivers: Mapping[str, Driver],
        values: StoredValues,
        ports: PortTests,
        clock: Clock,
        propose: Callable[[ReportImage], Awaitable[object]],
    ) -> None:
        self._node_id = node_id
        self._states = states
        self._drivers = drivers
        self._values = values
        self._ports = ports
        self._clock = clock
        self._propose = propose
        self._wanted: dict[Pull, Task] = {}
        self._changed = asyncio.Event()

    def follow(self, state: ClusterState, tasks: list[Task]) -> None:
        """Note which pulls are wanted here. `tasks` holds this node's tasks."""
        before = self._wanted
        self._wanted = {
            pull: task
            for task in (*tasks, *(state.tasks[task_id] for task_id in state.pulling))
            if (pull := wanted_pull(state, task)) is not None and pull.node_id == self._node_id
        }
        if before.keys() != self._wanted.keys():
            self._changed.set()

    async def run(self, slot_of_job: Callable[[str], _Slot]) -> None:
        """Start the pulls that are wanted and abort all others, until cancelled."""
        running: dict[Pull, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while await self._changed.wait():
                self._changed.clear()
                for pull, work in list(running.items()):
                    if pull not in self._wanted or work.done():
                        running.pop(pull).cancel()
                for pull, task in self._wanted.items():
                    if pull not in running:
                        running[pull] = group.create_task(self._answer(pull, task, slot_of_job))

    async def _answer(self, pull: Pull, task: Task, slot_of_job: Callable[[str], _Slot]) -> None:
        """Pull the image and report the result. This is cancelled once the state has the result."""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            report: ReportImage | None = None
            try:
                async with slot_of_job(task.job):
                    report = ReportImage(*pull, await self._pull(pull, task))
            except DriverFailed as failure:
                message = self._values.hide(task.id, failure.message, self._clock.monotonic_ms())
                _log.warning("pull_failed task=%s code=%s %s", task.id, failure.code, message)
                # An engine that is down says nothing about the image. If it stays down, the task
                # is lost or another node is asked.
                if failure.code != ENGINE_DOWN and (attempt > RETRIES_MAX or not failure.transient):
                    report = ReportImage(*pull, "", failure.code, message)
            if report is not None:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    await self._propose(report)
            await asyncio.sleep(doubling_ms(attempt, RETRY_MS, RETRY_MAX_MS) / 1000)
        self._wanted.pop(pull, None)  # so that the next change of the state starts it anew

    async def _pull(self, pull: Pull, task: Task) -> str:
        """Check the ports, pull the image and return its digest.

        If the task moves here, also pull the images of the groups that share its network.
        """
        state = self._states.state
        job = state.jobs.get(pull.job_id)
        spec = None if job is None else job.spec_of(pull.version)
        is_moving = task.node_id != self._node_id
        digests = {}
        for name, group in ({} if spec is None else spec.groups).items():
            if name == pull.group or (is_moving and group.partner == pull.group):
                await self._ports.check_ahead(state, self._node_id, task, group)
                successor = msgspec.structs.replace(
                    task, group=name, version=pull.version, driver=group.driver, ports=()
                )
                digests[name] = await prefetch_image(
                    self._node_id, self._drivers, self._values, state, successor
                )
        return digests.get(pull.group, "")
