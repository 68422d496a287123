"""Simulate a fork of the cluster with the real state machine and scheduler.

Simulated workers always succeed immediately, and time is virtual. The state is immutable, so a fork
is just a reference and has no effect on the real cluster.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Self

import msgspec

from cube.data.deploys.database_accounts import rotated_logins
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.deployment import DeploymentAction, DeploymentStatus, DeploymentStep
from cube.model.events import JobEvent, TaskEvent
from cube.model.ids import CommandId, JobId, NodeId, TaskId
from cube.model.job import JobType
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.next_images import wanted_pull
from cube.model.outcome import Done, Outcome, PlanApplied
from cube.model.servers import PasswordStatus, RecordServer
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import OperationKind, StartVolumeOperation
from cube.model.task import Task
from cube.scheduler.completions import up_to_date
from cube.scheduler.move_targets import running_batch_task
from cube.scheduler.plan import Scheduler
from cube.scheduler.precheck import draining_nodes
from cube.scheduler.reconcile import reconcile
from cube.scheduler.volume_drains import possible_moves
from cube.scheduler.work import WaitCause
from cube.statemachine.apply import apply

# Maximum number of plans. Rolling out 1,000 tasks one at a time takes 4,000 plans.
STEPS_MAX = 5_000
TASKS_MAX = 20_000  # maximum number of tasks placed; reaching it takes a few seconds of CPU time
TASKS_EXAMINED_MAX = (
    # maximum number of tasks examined across all plans; reaching it takes about seven seconds
    1_000_000
)
TIME_MAX_MS = 7 * 24 * 3_600_000  # limit on virtual time; longer than any realistic drain deadline
SIGTERM_EXIT = 143
_STARTING_STATES = (TaskState.SCHEDULED, TaskState.PREPARING, TaskState.STARTING)


class Simulation:
    """A simulated cluster with its own `state` and `now_ms`.

    `touched` contains the jobs whose tasks have changed. `halted` maps each job whose rollout would
    fail to the reason for the failure. `cut` explains why `run` stopped before the cluster settled.
    """

    def __init__(self, state: ClusterState, now_ms: int) -> None:
        self.state = _without_schedules(state, state.jobs)
        self.now_ms = max(now_ms, state.now_ms)
        self.touched: set[JobId] = set()
        self.halted: dict[JobId, str] = {}
        self.cut = ""
        self._scheduler = Scheduler()
        self._ends_at_ms = self.now_ms + TIME_MAX_MS
        self._number = 0
        self._placed = 0
        self._tasks_examined = 0
        self._wake_at_ms: int | None = None  # wake-up time requested by the last plan
        # the volume sets whose move has been tried, by node and names
        self._tried: frozenset[tuple[NodeId, tuple[str, ...]]] = frozenset()
        # tasks whose nodes may need to send a report
        self._awaiting_report = _tasks_awaiting_report(state)

    def fork(self) -> Self:
        """Return an independent copy of the simulation."""
        other = type(self).__new__(type(self))
        other.__dict__.update(self.__dict__)
        other.touched = set(self.touched)
        other._awaiting_report = set(self._awaiting_report)
        other.halted = dict(self.halted)
        return other

    def do(self, body: c.Body) -> Outcome:
        """Apply a command to the simulated state and return its outcome."""
        self._number += 1
        before = self.state
        command = c.Command(CommandId(f"dry-run/{before.index}"), body, "dry-run")
        step = apply(before, c.Entry(before.index + 1, before.term, self.now_ms, command))
        changed = [event.job_id for event in step.events if isinstance(event, JobEvent)]
        self.state = _without_schedules(step.state, changed)
        self._scheduler.note(before, self.state, step.events)
        for event in step.events:
            if isinstance(event, TaskEvent):
                self._awaiting_report.add(event.task_id)
                self.touched.add(event.job_id)
        return step.outcome

    def run(
        self,
        jobs: Iterable[JobId],
        until: Callable[[ClusterState], bool] | None = None,
        *,
        to_completion: bool = False,
        steps: int | None = None,
    ) -> None:
        """Simulate until the jobs have settled, `until` is true or a limit is reached (see `cut`).

        With `to_completion`, canaries are promoted automatically, one-shot groups run to completion,
        and so do batch groups if other groups depend on them.
        """
        job_ids = sorted(jobs)
        steps = STEPS_MAX if steps is None else steps
        for _ in range(steps):
            if until is not None and until(self.state):
                return
            moved = self._plan()
            self._tasks_examined += sum(len(self.state.ids_of_job(job_id)) for job_id in job_ids)
            if self._tasks_examined > TASKS_EXAMINED_MAX:
                self.cut = (
                    self.cut or "the plan is incomplete: simulating the rest would take too long"
                )
            if self.cut:
                return
            if self._simulate_reports() or moved or self._move_volumes():
                continue
            if self._simulate_pulls(job_ids) or self._set_passwords(job_ids):
                continue
            if to_completion and self._complete_one_shots(job_ids):
                continue
            wake_at_ms = self._next_wake_ms(job_ids)
            if wake_at_ms is None:
                if to_completion and (self._promote(job_ids) or self._complete_batch(job_ids)):
                    continue
                return
            if wake_at_ms > self._ends_at_ms:
                self.cut = "the plan covers only the next seven days"
                return
            self.now_ms = wake_at_ms
        self.cut = f"the plan is incomplete: the cluster has not settled after {steps} steps"

    def _plan(self) -> bool:
        """Apply the scheduler's next plan. Return False if there is nothing to do now."""
        seed = f"dry-run/{self._number}"
        plan = self._scheduler.plan(
            self.state, self.now_ms, self.state.term, seed, self._silent_ms()
        )
        self._wake_at_ms = plan.wake_at_ms
        if plan.command is None:
            return False
        command = self._without_failures(plan.command)
        if command is None:
            return False
        outcome = self.do(command)
        if not isinstance(outcome, PlanApplied) or (outcome.refused_count and not outcome.placed):
            # The same plan would be retried forever.
            self.cut = "the plan is incomplete: a scheduling step was rejected"
            return False
        self._placed += outcome.placed
        if self._placed > TASKS_MAX:
            self.cut = f"the plan is incomplete: it places more than {TASKS_MAX} tasks"
        return True

    def _silent_ms(self) -> Mapping[NodeId, int] | None:
        """Return the leader's measure of each down node's silence, or None to use the state's."""
        return None

    def _without_failures(self, plan: c.ApplyPlan) -> c.ApplyPlan | None:
        """Return the plan without its rollout failures, or None if nothing else remains.

        Applying a failure would trigger an automatic rollback, which would hide the result of the
        requested change.
        """
        kept = []
        for verdict in plan.deployments:
            if verdict.status is DeploymentStatus.SUCCESSFUL:
                kept.append(verdict)
            else:
                self.halted[JobId(verdict.job_id)] = self._failure_message(verdict)
        if len(kept) == len(plan.deployments):
            return plan
        rest = msgspec.structs.replace(plan, deployments=tuple(kept))
        empty_plan = c.ApplyPlan(plan.term, plan.seed, plan.nodes, seen_index=plan.seen_index)
        return None if rest == empty_plan else rest

    def _failure_message(self, verdict: DeploymentStep) -> str:
        job = self.state.jobs.get(JobId(verdict.job_id))
        deployment = None if job is None else job.deployment
        if deployment is None or not verdict.roll_back:
            return verdict.message
        return f"{verdict.message}; rolling back to version {deployment.from_version}"

    def _promote(self, job_ids: list[JobId]) -> bool:
        """Promote canaries that are waiting for manual promotion. Return True if there were any."""
        promoted = False
        for job_id in job_ids:
            job = self.state.jobs.get(job_id)
            if job is not None and any(job.is_gated(group) for group in job.spec.groups):
                steer = c.SteerDeployment(job.name, job.version, DeploymentAction.PROMOTE)
                promoted = self.do(steer) == Done() or promoted
        return promoted

    def _simulate_reports(self) -> bool:
        """Make all live nodes report that their tasks have reached the desired state.

        Return True if any node sent a report.
        """
        reports: dict[NodeId, list[c.TaskReport]] = {}
        nodes = self.state.nodes
        tasks = self.state.tasks
        for task_id in sorted(self._awaiting_report):
            task = tasks.get(task_id)
            node = None if task is None else nodes.get(task.node_id)
            if task is None or node is None or node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
                continue
            if (report := self._report(task)) is not None:
                reports.setdefault(node.id, []).append(report)
        self._awaiting_report.clear()
        for node_id, items in sorted(reports.items()):
            for first in range(0, len(items), c.REPORTS_MAX):
                part = tuple(items[first : first + c.REPORTS_MAX])
                self.do(c.ReportTasks(node_id, part))
        return bool(reports)

    def _simulate_pulls(self, job_ids: list[JobId]) -> bool:
        """Make nodes report that they have the images that tasks wait for. Return True if any did."""
        state = self.state
        ids = [*state.pulling, *(id_ for job_id in job_ids for id_ in state.ids_of_job(job_id))]
        pulls = {pull for id_ in ids if (pull := wanted_pull(state, state.tasks[id_]))}
        for pull in sorted(pulls):
            self.do(c.ReportImage(*pull))
        return bool(pulls)

    def _report(self, task: Task) -> c.TaskReport | None:
        return _report_of(task) or self._completed_run(task)

    def _move_volumes(self) -> bool:
        """Start or finish one volume move off a draining node. Return False if none remain."""
        if not self.state.volumes:
            return False
        for node_id in sorted(draining_nodes(self.state)):
            for operation in self.state.storage.active():
                if operation.request.source == node_id:
                    self._end_operation(operation.request)
                    return True
            seed = f"dry-run/{self._number}"
            for volume_set, request in possible_moves(self.state, node_id, self.now_ms, seed):
                key = node_id, volume_set.names
                if key not in self._tried and running_batch_task(self.state, volume_set) is None:
                    self._tried |= {key}
                    self.do(request)
                    return True
        return False

    def _end_operation(self, request: StartVolumeOperation) -> None:
        """Finish a volume operation. A move succeeds, and any other operation is cancelled."""
        if request.kind is OperationKind.MOVE:
            self.do(AdvanceVolumeOperation(request.id, OperationStep.HOLDING))
            self.do(AdvanceVolumeOperation(request.id, OperationStep.DONE))
        else:
            failure = VolumeFailure(FailureCode.CANCELLED)
            self.do(AdvanceVolumeOperation(request.id, OperationStep.FAILED, failure))

    def _completed_run(self, task: Task) -> c.TaskReport | None:
        """Complete a cron run as soon as it starts, so that runs do not pile up and consume capacity."""
        job = self.state.jobs.get(task.job_id)
        if job is None or not job.parent or task.is_standby or not task.live or not task.serving:
            return None
        return _final_report(task, TaskState.COMPLETED, 0)

    def _next_wake_ms(self, job_ids: list[JobId]) -> int | None:
        """Return the time to advance to, or None if waiting would not help any of the jobs.

        Other jobs' timers are included, because those jobs may use or release capacity in the
        meantime.
        """
        draining = draining_nodes(self.state)
        wakes: list[int] = []
        for job_id in job_ids:
            job = self.state.jobs.get(job_id)
            if job is None:
                continue
            work = reconcile(self.state, job, self.now_ms)
            if work.wake_at_ms is None:
                continue
            moves = any(not misplaced.stays for misplaced in work.misplaced)
            if work.requests or work.waiting or moves or self._has_old_tasks(job_id, draining):
                wakes.append(work.wake_at_ms)
        if not wakes:
            return None
        return min(wakes) if self._wake_at_ms is None else min(*wakes, self._wake_at_ms)

    def _has_old_tasks(self, job_id: JobId, draining: frozenset[NodeId]) -> bool:
        job = self.state.jobs[job_id]
        for task in self.state.tasks_of_job(job_id):
            group = job.spec.groups.get(task.group)
            if not task.ended and (
                group is None or task.node_id in draining or not up_to_date(job, task)
            ):
                return True
        return False

    def _set_passwords(self, job_ids: list[JobId]) -> bool:
        """Give the running servers their rotated passwords. Return True if any lacked one."""
        servers = [
            task
            for job_id in job_ids
            if job_id in self.state.volumes
            for task in self.state.tasks_of_job(job_id)
            if task.live and task.is_up and task.password is None
            if rotated_logins(self.state, task)
        ]
        for task in servers:
            self.do(RecordServer(task.id, PasswordStatus.SET))
        return bool(servers)

    def _complete_one_shots(self, job_ids: list[JobId]) -> bool:
        """Complete the running migrations and hooks. Return True if there were any."""
        running = [
            task
            for job_id in job_ids
            for task in self.state.tasks_of_job(job_id)
            if task.live and task.state is TaskState.RUNNING
            if (group := self.state.group_of(task)) is not None and group.one_shot
        ]
        for task in running:
            self.do(c.ReportTasks(task.node_id, (_final_report(task, TaskState.COMPLETED, 0),)))
        return bool(running)

    def _complete_batch(self, job_ids: list[JobId]) -> bool:
        reports: list[tuple[NodeId, c.TaskReport]] = []
        for job_id in job_ids:
            job = self.state.jobs.get(job_id)
            if job is None or job.spec.type is not JobType.BATCH:
                continue
            work = reconcile(self.state, job, self.now_ms)
            if work.requests or not any(
                waiting.cause is WaitCause.DEPENDS_ON for waiting in work.waiting
            ):
                # Leave these jobs' tasks running, so that tasks that cannot be placed now are
                # reported as unplaced even if they would fit later.
                continue
            reports.extend(
                (task.node_id, _final_report(task, TaskState.COMPLETED, 0))
                for task in self.state.tasks_of_job(job_id)
                if task.live and task.serving
            )
        for node_id, report in reports:
            self.do(c.ReportTasks(node_id, (report,)))
        return bool(reports)


def _without_schedules(state: ClusterState, job_ids: Iterable[JobId]) -> ClusterState:
    """Return a state in which these jobs' groups start no runs, which would never let it settle."""
    for job in filter(None, map(state.jobs.get, job_ids)):
        if job.schedules:
            jobs = state.jobs.set(job.id, msgspec.structs.replace(job, schedules=()))
            state = msgspec.structs.replace(state, jobs=jobs)
    return state


def _tasks_awaiting_report(state: ClusterState) -> set[TaskId]:
    """Return the ids of the tasks whose nodes are about to report a change."""
    return {task.id for task in state.tasks.values() if _report_of(task) is not None}


def _report_of(task: Task) -> c.TaskReport | None:
    """Return the node's next report for a task, if any. Failing tasks are assumed not to recover."""
    if task.ended and task.state is not TaskState.LOST:
        return None if task.released else _final_report(task, task.state, task.exit_code)
    if task.desired is not Desired.RUN:
        if task.released:
            return None
        return _final_report(task, TaskState.COMPLETED, SIGTERM_EXIT)
    first = task.state is TaskState.PENDING and task.attempt == 1
    if (
        first
        or task.state in _STARTING_STATES
        # the lost task's node is reachable, so the task is still running
        or task.state is TaskState.LOST
        or (task.state is TaskState.RUNNING and task.shown_health is Health.UNKNOWN)
    ):
        return c.TaskReport(task.id, task.attempt, TaskState.RUNNING, Health.HEALTHY, task.handle)
    return None


def _final_report(task: Task, state: TaskState, exit_code: int | None) -> c.TaskReport:
    return c.TaskReport(
        task.id, task.attempt, state, task.health, task.handle, exit_code, released=True
    )
