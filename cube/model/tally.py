"""Counts of a job's tasks by status, computed once and then updated incrementally.

A job listing may need counts of twenty thousand tasks, whose statuses keep changing. The first
request scans all tasks. After that, `statemachine.draft` keeps the result up to date in
JobTaskIds.tally. Tallies are derived data, so one replica may have a tally that another lacks.
"""

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from cube.model.lifecycle import ENDED, Desired, Health, TaskState

if TYPE_CHECKING:
    from cube.model.task import Task


class GroupTally(msgspec.Struct):
    """Counts of one group's tasks by status.

    `off` counts tasks that have ended or should stop. `healthy` counts tasks that are serving.
    `troubled` counts tasks that are unhealthy or were restarted or rescheduled. `out_of_memory`
    counts running tasks in which the kernel has killed processes for lack of memory, and `closed`
    those whose site's port is closed. `slots` and `versions` count tasks per slot and per version.
    Tallies share these two dicts, so never mutate them. `last_slot` is the highest key of `slots`,
    which the scheduler needs for every plan.
    """

    tasks: int = 0
    off: int = 0
    running: int = 0
    healthy: int = 0
    troubled: int = 0
    out_of_memory: int = 0
    closed: int = 0
    slots: dict[int, int] = {}
    versions: dict[int, int] = {}
    last_slot: int = -1

    def has_one_task_per_slot(self, count: int) -> bool:
        """Return True if all tasks are live and occupy distinct slots numbered below `count`."""
        return not self.off and len(self.slots) == self.tasks and self.last_slot < count

    def count(self, task: Task, by: int) -> None:
        """Add the task to the counts if `by` is 1, or subtract it if `by` is -1."""
        health = task.shown_health
        state = task.state
        self.tasks += by
        if task.desired is not Desired.RUN or state in ENDED:
            self.off += by
        if state is TaskState.RUNNING:
            self.running += by
            if task.oom_kills:
                self.out_of_memory += by
            if task.closed_port:
                self.closed += by
            if health is Health.NONE or health is Health.HEALTHY:
                self.healthy += by
        if health is Health.UNHEALTHY or task.attempt > 1 or task.reschedules > 0:
            self.troubled += by


# a task before and after a change; None if it is absent
Change = tuple["Task | None", "Task | None"]
JobTally = dict[str, GroupTally]  # by group name; never mutated after creation


def tally_of(tasks: Iterable[Task]) -> JobTally:
    by_group: dict[str, list[Task]] = {}
    for task in tasks:
        by_group.setdefault(task.group, []).append(task)
    return {name: _tally_of_group(group_tasks) for name, group_tasks in by_group.items()}


def _tally_of_group(tasks: list[Task]) -> GroupTally:
    """Count the tasks in bulk.

    This is three times as fast as calling GroupTally.count for each task.
    """
    running = [task for task in tasks if task.state is TaskState.RUNNING]
    reachable = [task for task in running if task.closed_port is None]
    none = Health.NONE
    healthy = Health.HEALTHY
    unhealthy = Health.UNHEALTHY
    return GroupTally(
        tasks=len(tasks),
        off=sum([task.desired is not Desired.RUN or task.state in ENDED for task in tasks]),
        running=len(running),
        healthy=sum([task.health is none or task.health is healthy for task in reachable]),
        troubled=sum(
            [
                task.shown_health is unhealthy or task.attempt > 1 or task.reschedules > 0
                for task in tasks
            ]
        ),
        out_of_memory=sum([task.oom_kills > 0 for task in running]),
        closed=len(running) - len(reachable),
        slots=dict(Counter([task.slot for task in tasks])),
        versions=dict(Counter([task.version for task in tasks])),
        last_slot=max([task.slot for task in tasks]),
    )


def tally_after(before: JobTally, changes: Iterable[Change]) -> JobTally:
    """Return a new tally with the changes applied. A task's group and slot never change."""
    after = dict(before)
    builders: dict[str, _TallyBuilder] = {}
    for old, new in changes:
        task = new or old
        assert task is not None, "a change of nothing"
        builder = builders.get(task.group)
        if builder is None:
            builder = builders[task.group] = _TallyBuilder(after.get(task.group))
        builder.take(old, new)
    for name, builder in builders.items():
        after[name] = builder.finish()
    return {name: tally for name, tally in after.items() if tally.tasks}


class _TallyBuilder:
    """A builder for an updated tally that copies the shared dicts on first write."""

    def __init__(self, before: GroupTally | None) -> None:
        self._tally = GroupTally() if before is None else msgspec.structs.replace(before)
        self._slots: dict[int, int] | None = None
        self._versions: dict[int, int] | None = None

    def take(self, old: Task | None, new: Task | None) -> None:
        tally = self._tally
        for task, by in ((old, -1), (new, 1)):
            if task is not None:
                tally.count(task, by)
        if old is not None and new is not None and old.version == new.version:
            return
        if self._slots is None or self._versions is None:
            self._slots = tally.slots = dict(tally.slots)
            self._versions = tally.versions = dict(tally.versions)
        for task, by in ((old, -1), (new, 1)):
            if task is not None:
                _add(self._slots, task.slot, by)
                _add(self._versions, task.version, by)

    def finish(self) -> GroupTally:
        if self._slots is not None:
            self._tally.last_slot = max(self._slots, default=-1)
        return self._tally


def _add(counts: dict[int, int], key: int, by: int) -> None:
    count = counts.get(key, 0) + by
    if count:
        counts[key] = count
    else:
        del counts[key]
