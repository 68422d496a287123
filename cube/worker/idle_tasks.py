"""Tell the cluster whether a new task that is slow to become healthy is changing its data.

A rollback could interrupt an upgrade of that data, so the scheduler spares such a task until it is
known to be idle (Task.is_idle). A task is idle if it has changed nothing for half of its update's
deadline.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import NamedTuple

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.data.volumes.task_volumes import anonymous_volumes_of
from cube.model.cluster import ClusterState
from cube.model.commands.storage import ReportVolumes
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.levels import LEVEL_0_8
from cube.model.lifecycle import TaskState
from cube.model.storage.volumes import written_by
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.ports.volumes import WriteInspector

POLL_S = 5.0
REST_FACTOR = 4  # a look at large volumes is followed by a pause this many times as long


class _Output(NamedTuple):
    """How much an attempt has written to any disk, and since when it has written no more."""

    written_bytes: int | None
    since_ms: int


class IdleTasks:
    """A loop that keeps Task.idle_attempt up to date for this node's tasks."""

    def __init__(
        self,
        node_id: NodeId,
        states: States,
        drivers: Mapping[str, Driver],
        propose: Propose,
        clock: Clock,
    ) -> None:
        self._node_id = node_id
        self._states = states
        self._inspectors = {
            name: driver for name, driver in drivers.items() if isinstance(driver, WriteInspector)
        }
        self._propose = propose
        self._clock = clock
        self._outputs: dict[tuple[TaskId, int], _Output] = {}

    async def run(self) -> None:
        while True:
            began_ms = self._clock.monotonic_ms()
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self._look()
            took_s = (self._clock.monotonic_ms() - began_ms) / 1000
            await asyncio.sleep(max(POLL_S, REST_FACTOR * took_s))

    async def _look(self) -> None:
        state = self._states.state
        on_node = state.tasks_of_node(self._node_id) if state.level >= LEVEL_0_8 else ()
        tasks = [one for one in on_node if one.driver in self._inspectors and _is_slow(state, one)]
        attempts = {(task.id, task.attempt) for task in tasks}
        self._outputs = {key: value for key, value in self._outputs.items() if key in attempts}
        changes = {}
        for task in tasks:
            with contextlib.suppress(DriverFailed):
                is_idle = await self._is_idle(state, task)
                if is_idle != task.is_idle:
                    changes[task.id] = task.attempt if is_idle else 0
        if changes:
            report = ReportVolumes(self._node_id, idle=changes)
            await self._propose(report, actor=f"node:{self._node_id}")

    async def _is_idle(self, state: ClusterState, task: Task) -> bool:
        inspector = self._inspectors[task.driver]
        group = state.group_of(task)
        assert group is not None, "a job keeps the versions of its live tasks"
        quiet_ms = group.update.deadline_ms // 2
        is_silent = await self._silent_ms(inspector, task) >= quiet_ms
        if self._clock.now_ms() - task.started_at_ms < quiet_ms:
            return False
        has_changed = await inspector.has_changed_data(task.id, task.attempt, quiet_ms)
        if has_changed is None or (has_changed and _shares_data(state, task)):
            return is_silent  # the files do not show what this task has done
        return not has_changed

    async def _silent_ms(self, inspector: WriteInspector, task: Task) -> int:
        """Return for how long the attempt is known to have written nothing to any disk."""
        written_bytes = await inspector.written_bytes(task.id, task.attempt)
        now_ms = self._clock.monotonic_ms()
        key = task.id, task.attempt
        known = self._outputs.get(key)
        if known is None or written_bytes is None or written_bytes != known.written_bytes:
            known = self._outputs[key] = _Output(written_bytes, now_ms)
        return now_ms - known.since_ms


def _is_slow(state: ClusterState, task: Task) -> bool:
    """Return True if the task is new, runs, and has never been healthy."""
    job = state.jobs.get(task.job_id)
    return task.state is TaskState.RUNNING and job is not None and job.awaits_first_health(task)


def _shares_data(state: ClusterState, task: Task) -> bool:
    """Return True if another task on the node can write to any of this task's data."""
    own = _data_of(state, task)
    others = (one for one in state.tasks_of_node(task.node_id) if one.id != task.id)
    return any(not own.isdisjoint(_data_of(state, one)) for one in others if not one.ended)


def _data_of(state: ClusterState, task: Task) -> set[str]:
    group = state.group_of(task)
    declared = written_by(group) if group else ()
    return {*declared, *(record.name for record in anonymous_volumes_of(state, task))}
