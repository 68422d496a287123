"""Decide whether a database's server has a fault that a failover could cure.

No evidence comes from a login or a query. Those also fail or wait on a server that is busy, has no
free connections, holds locks or has a new password, and its standby would be no better. The
verdicts decide only *when* to fail over. The rules in commits.py make that safe at any time.
"""

from typing import NamedTuple

from cube.data.protection.standby_tasks import newest_task
from cube.data.volumes.sets import set_of
from cube.model.cluster import ClusterState
from cube.model.lifecycle import VOLUME_HELD, Desired, TaskState
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import ServerFault
from cube.model.task import Task
from cube.volumes.core.full_disks import RELAPSE_MS

REPORT_AFTER_MS = 15_000  # longer than an ordinary restart
RECOVERY_STALL_MS = 20_000  # a recovery that does no work for this long is stuck
ATTEMPTS_MAX = 3  # a server that has needed this many is crashing, however far each recovery gets
STEP_MS_MAX = 5_000  # a longer time between two readings means that the agent was not watching


class Reading(NamedTuple):
    """One look at a server. `progress` changes for as long as a recovery does any work.

    Where a reading is optional, None means that nothing could be learned.
    """

    fault: ServerFault | None = None
    progress: str = ""


def expected_task(state: ClusterState, standby: Standby) -> Task | None:
    """Return the newest task of the standby's database, if its server should be working.

    That excludes a container in which no server has worked yet, because a failover cannot cure a
    bad update.
    """
    volume_set = set_of(state, *standby.key)
    if volume_set is None or standby.stream is None or standby.stream.database is None:
        return None
    if (task := newest_task(state, volume_set, standby.volume)) is None:
        return None
    job = state.jobs[task.job_id]
    group = job.spec.groups.get(task.group)
    if job.stopped or job.deleted or group is None or task.slot >= group.count:
        return None
    is_known = job.same_but_restarted(task.group, standby.stream.database.version, task.version)
    return task if is_known and task.state is not TaskState.COMPLETED else None


def reading_of_task(state: ClusterState, task: Task, now_ms: int) -> Reading | None:
    """Judge a task that has no running container to examine. `now_ms` is cluster time."""
    node = state.nodes.get(task.node_id)
    group = state.group_of(task)
    if node is None or group is None or node.engine_down_at_ms or node.shutdown is not None:
        return None
    if task.state is TaskState.STOPPING:
        is_overdue = now_ms - task.state_at_ms > group.shutdown_delay_ms + group.stop_timeout_ms
        return Reading(ServerFault.HUNG) if is_overdue else None
    down = (TaskState.PENDING, TaskState.STARTING, TaskState.FAILED, TaskState.REJECTED)
    is_down = task.state in down and task.desired is Desired.RUN and task.reason != VOLUME_HELD
    return Reading(ServerFault.DOWN) if is_down else None


class Outage:
    """The readings since a server last worked. Times are monotonic."""

    def __init__(self, now_ms: int) -> None:
        self.fault: ServerFault | None = None
        self.age_ms = 0  # for how long a fault has been seen
        self._at_ms = now_ms
        self._full_at_ms: int | None = None
        self._attempts: set[tuple[str, int]] = set()
        self._progress = ""
        self._progress_at_ms = now_ms

    @property
    def is_lasting(self) -> bool:
        return self.age_ms >= REPORT_AFTER_MS

    def was_just_full(self, now_ms: int) -> bool:
        """Return True if the disk was full so recently that it may fill up again."""
        return self._full_at_ms is not None and now_ms - self._full_at_ms <= RELAPSE_MS

    def add(self, reading: Reading | None, task: Task, now_ms: int) -> None:
        """Count the time since the last reading, unless nothing is known about it."""
        elapsed_ms = min(now_ms - self._at_ms, STEP_MS_MAX)
        self._at_ms = now_ms
        if reading is None:
            return
        if len(self._attempts) < ATTEMPTS_MAX:
            self._attempts.add((task.id, task.attempt))
        fault = reading.fault
        if fault is ServerFault.RECOVERING and self._is_stuck(reading.progress, now_ms):
            fault = ServerFault.DOWN
        if fault is ServerFault.NO_SPACE:
            self._full_at_ms = now_ms
        has_recovered = self.fault is ServerFault.RECOVERING and fault is not ServerFault.RECOVERING
        if has_recovered and not self.was_just_full(now_ms):
            self.age_ms = min(self.age_ms, REPORT_AFTER_MS)  # the recovery's time does not count
        self.age_ms += elapsed_ms
        # A crash loop shows its cause only now and then.
        if fault is not ServerFault.DOWN or self.fault in (None, ServerFault.RECOVERING):
            self.fault = fault

    def _is_stuck(self, progress: str, now_ms: int) -> bool:
        if not progress or progress != self._progress:
            self._progress = progress
            self._progress_at_ms = now_ms
        is_crashing = len(self._attempts) >= ATTEMPTS_MAX
        return is_crashing or now_ms - self._progress_at_ms >= RECOVERY_STALL_MS
