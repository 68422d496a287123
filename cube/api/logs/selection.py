"""Decide which tasks a job's log stream reads and when the stream is complete. This module does no I/O."""

import enum
from collections.abc import Sequence

import msgspec

from cube.api.slots import JobStatus
from cube.model.cluster import Job
from cube.model.diagnostics.failures import Failure
from cube.model.ids import TaskId
from cube.model.lifecycle import TaskState
from cube.model.task import Task

_FINAL_STATUSES = (JobStatus.COMPLETED, JobStatus.FAILED, JobStatus.STOPPED)


class Failed(enum.StrEnum):
    """The treatment of failed attempts' retained output in a log stream."""

    OMIT = "omit"
    INCLUDE = "include"
    ONLY = "only"


class Selection(msgspec.Struct, frozen=True):
    """A filter on a job's tasks. The default of each field matches any task."""

    group: str = ""
    slot: int | None = None
    version: int = 0

    def takes(self, task: Task | Failure) -> bool:
        return (
            self.group in ("", task.group)
            and self.slot in (None, task.slot)
            and self.version in (0, task.version)
        )

    def outdated(self, tasks: Sequence[Task], at_ms: int) -> set[TaskId]:
        """Return the selected tasks that were no longer current at the cluster time `at_ms`.

        A task stops being current when it completes, or when it is replaced after a failure. If no
        task is current, or if the filter selects a slot, the newest task of each slot counts as
        current instead.
        """
        existing = [task for task in tasks if self.takes(task) and task.created_at_ms <= at_ms]
        existing.sort(key=lambda task: (task.created_at_ms, task.fence))
        newest = {(task.group, task.slot): task.id for task in existing}
        current = {
            task.id
            for task in existing
            if not task.ended
            or task.finished_at_ms > at_ms
            or (task.state is not TaskState.COMPLETED and newest[task.group, task.slot] == task.id)
        }
        if self.slot is not None or not current:
            current = set(newest.values())
        return {task.id for task in existing} - current

    def forgotten_until_ms(self, job: Job) -> int:
        """Return when the newest deleted task that the filter might match ended, or 0."""
        entry = job.entry_of(self.version) if self.version else None
        times = (one.at_ms for one in job.forgotten if self.group in ("", one.group))
        until_ms = max(times, default=0)
        return 0 if entry is not None and until_ms < entry.created_at_ms else until_ms

    def expects_tasks(self, job: Job, status: JobStatus) -> bool:
        """Return True if the job may still get new tasks that match the filter."""
        if status in _FINAL_STATUSES or self.version not in (0, job.version):
            return False
        if not self.group:
            return True
        group = job.spec.groups.get(self.group)
        if group is None:
            return False
        return self.slot is None or self.slot < group.slots or job.spec.is_everywhere(group)
