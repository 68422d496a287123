"""The lease that limits how long this node may run its leased tasks.

See cube.data.protection.leases. The node measures the lease on its own clock, starting when it
sent the last acknowledged heartbeat. The leader starts counting when it received that heartbeat,
and waits longer (see scheduler/singleton.py). When the lease expires, the task gets its stop
signal, and SIGKILL follows after `stop_timeout`. The task must have exited by that deadline, so a
stop that begins late gets a shorter timeout.
"""

from collections.abc import Callable, Iterable

from cube.model.ids import TaskId
from cube.model.launch import LaunchLease, LeasedAttempt
from cube.model.task import Task
from cube.worker.core.local_task import LocalTask, Phase

FRESH_MS = 5_000  # a running task is put only on a lease that was renewed this recently
_MAY_BE_RUNNING = frozenset({Phase.STARTING, Phase.RUNNING})
_STARTED = frozenset({Phase.RUNNING, Phase.WITHDRAWING, Phase.FAILING, Phase.STOPPING})


def leased_attempts(tasks: Iterable[LocalTask], driver: str) -> dict[TaskId, LeasedAttempt | None]:
    """Return the terms of a driver's running attempts. See cube.ports.leases.LeaseEnforcer."""
    return {
        local.id: _terms(local) if local.is_leased else None
        for local in tasks
        if local.driver == driver and local.phase in _STARTED
        if local.may_run and local.has_template and local.view.handle
        # A previous agent process may have reported a lease that this process has yet to take.
        if local.has_project_lease or not (local.task and local.task.lease_index)
    }


def lease_changes(
    tasks: Iterable[LocalTask], is_enforced: Callable[[LocalTask, LeasedAttempt], bool]
) -> dict[TaskId, bool]:
    """Return ReportTasks.leases for the tasks whose project lease can be begun, confirmed or ended."""

    def is_certain(local: LocalTask) -> bool:
        if not local.has_project_lease or local.leftovers or local.phase is Phase.HELD:
            return False
        return not local.may_run or (local.phase in _STARTED and is_enforced(local, _terms(local)))

    def is_due(local: LocalTask, task: Task) -> bool:
        if local.needs_project_lease != bool(task.lease_index):
            return True
        return local.needs_project_lease and not task.has_project_lease and is_certain(local)

    return {
        local.id: local.needs_project_lease
        for local in tasks
        if local.task is not None and not local.task.released
        if is_due(local, local.task)
    }


def _terms(local: LocalTask) -> LeasedAttempt:
    group = local.lease_terms
    return LeasedAttempt(
        local.view.handle,
        group.lost_after_ms,
        group.stop_signal,
        group.stop_timeout_ms,
        bool(group.docker.pre_stop),
    )


class Lease:
    """This node's lease for running tasks that must stop during a network partition.

    `from_ms` is None if no leader is known to have acknowledged the node since the host booted. In
    that case, no task that needs a lease is started. For tasks that are already running, the lease
    starts at `boot_ms`.
    """

    def __init__(self, from_ms: int | None) -> None:
        self.from_ms = from_ms
        self.boot_ms: int | None = None

    def extend(self, sent_ms: int) -> None:
        self.from_ms = sent_ms if self.from_ms is None else max(self.from_ms, sent_ms)

    @property
    def start_ms(self) -> int:
        """Return the time from which the lease of a running task is measured."""
        from_ms = self.boot_ms if self.from_ms is None else self.from_ms
        assert from_ms is not None
        return from_ms

    def follow(self, local: LocalTask, now_ms: int) -> None:
        """Give the task its project lease, or take it away once the leader cannot rely on it."""
        if local.task is None:
            return
        if local.task.has_project_lease or not local.task.lease_index:
            local.has_project_lease = local.task.has_project_lease
            return
        # A node renews its lease only while a task needs it. A stale lease would stop this task.
        is_fresh = self.from_ms is not None and now_ms - self.from_ms < FRESH_MS
        is_idle = not local.may_run and local.phase is not Phase.HELD
        local.has_project_lease |= is_fresh or is_idle

    def for_launch(self, local: LocalTask) -> LaunchLease | None:
        if not local.is_leased or self.from_ms is None:
            return None
        terms = local.lease_terms
        return LaunchLease(self.from_ms, terms.lost_after_ms, terms.stop_timeout_ms)

    def end_ms(self, local: LocalTask) -> int | None:
        """Return when the task's lease expires, or None if it needs no lease."""
        return self.start_ms + local.lease_terms.lost_after_ms if local.is_leased else None

    def may_start(self, local: LocalTask, now_ms: int) -> bool:
        end_ms = self.end_ms(local)
        return end_ms is None or (self.from_ms is not None and now_ms < end_ms)

    def is_over(self, local: LocalTask, now_ms: int) -> bool:
        end_ms = self.end_ms(local)
        return end_ms is not None and now_ms >= end_ms

    def must_stop(self, local: LocalTask, now_ms: int) -> bool:
        """Return True if the task must be stopped because its lease has expired.

        This applies only to a task that is still supposed to run and that may be running.
        """
        if not (local.is_wanted and local.may_run and local.phase in _MAY_BE_RUNNING):
            return False
        return self.is_over(local, now_ms)

    def stop_timeout_ms(self, local: LocalTask, now_ms: int) -> int:
        """Return the time until SIGKILL. If the lease expires meanwhile, the guard shortens it."""
        end_ms = self.end_ms(local)
        if end_ms is None or now_ms < end_ms:
            return local.group.stop_timeout_ms
        return max(0, end_ms + local.lease_terms.stop_timeout_ms - now_ms)

    def due_ms(self, local: LocalTask) -> int | None:
        """Return when the task must next be checked because of its lease, or None."""
        if local.operation or not local.may_run:
            return None
        if local.phase in _MAY_BE_RUNNING or local.phase is Phase.WITHDRAWING:
            return self.end_ms(local)
        return None
