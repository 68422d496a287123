"""The state machine that runs a node's tasks. It turns inputs into instructions, without I/O.

The cluster state determines which tasks this node should run (Assignments), and the drivers report
which tasks exist (Recovered, Inspect). Nothing is started or stopped until both are known. If
either source stops sending updates, nothing changes, so a control plane outage never affects a
healthy task.

The structure follows dask's worker_state_machine.py, and the per-task steps follow swarmkit's
agent/exec.
"""

import heapq
from collections.abc import Iterable, Sequence

import msgspec

from cube.model.backoff import doubling_ms
from cube.model.diagnostics.failures import Failure
from cube.model.diagnostics.refusals import ENGINE_DOWN
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import RESTARTS_UNLIMITED, DriverName
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import TaskState
from cube.model.reasons import IMAGE_CHECK, TaskReason
from cube.model.task import Task
from cube.worker.core import inputs as i
from cube.worker.core import time_limits
from cube.worker.core.adopt import adopt, compare, local_of, stray_of
from cube.worker.core.advance import advance
from cube.worker.core.answers import (
    on_done,
    on_failed,
    on_listening,
    on_probe,
    on_site_port,
    report_health,
)
from cube.worker.core.endings import finish, withdraw
from cube.worker.core.health import changed_checks
from cube.worker.core.holds import may_use
from cube.worker.core.instructions import Instruction, Survey, WakeAt
from cube.worker.core.launch import LocalNode
from cube.worker.core.local_task import LocalTask, Phase
from cube.worker.core.outages import Outage, review
from cube.worker.core.partners import is_partner, partner_now
from cube.worker.core.projects import Projects, awaited_service
from cube.worker.core.reports import ReportQueue
from cube.worker.core.settings import WorkerSettings
from cube.worker.core.step import StepContext


class _DriverRecord(msgspec.Struct):
    is_recovered: bool = False
    is_asked: bool = False  # whether a Recover instruction is in progress
    failures: int = 0
    due_ms: int = 0  # time at which the next Recover instruction is due
    outage: Outage = msgspec.field(default_factory=Outage)
    survey: int = 0  # the token of the Survey instruction in progress, or 0
    survey_due_ms: int | None = None  # None while there is no reason to doubt the engine


class Worker:
    """The state machine for all tasks of a node.

    The caller passes all inputs to step(), carries out the returned instructions and feeds their
    results back.
    """

    def __init__(
        self,
        *,
        settings: WorkerSettings,
        cluster_id: ClusterId,
        node_id: NodeId,
        advertise: str,
        local: str = "",
        drivers: Sequence[str],
        leased_from_ms: int | None = None,
    ) -> None:
        """Create the worker.

        `drivers` names this node's drivers, in the order in which they are first asked to list
        their tasks. `leased_from_ms` is when a previous agent process sent its last acknowledged
        heartbeat (see i.Leased).
        """
        self._settings = settings
        node = LocalNode(cluster_id, node_id, "", advertise, local)
        self._context = StepContext(settings, node, leased_from_ms)
        self._drivers = {name: _DriverRecord() for name in drivers}
        self._tasks: dict[TaskId, LocalTask] = {}
        self._followers: dict[TaskId, None] = {}  # tasks that share another task's network
        self._outbox = ReportQueue(settings)
        self._timers: list[tuple[int, TaskId]] = []
        self._touched: dict[TaskId, None] = {}
        # log index of the newest complete Assignments input, or -1 if there is none
        self._index = -1
        self._leader_now_ms = 0
        self._projects = Projects()
        self._wake_at_ms: int | None = None

    def step(self, inputs: Iterable[i.Input], now_ms: int) -> list[Instruction]:
        """Process the inputs in order, do all work that is due, and return the instructions.

        `now_ms` is monotonic time. If the next wake-up time has changed, the last instruction is a
        WakeAt.
        """
        context = self._context
        assert now_ms >= context.now_ms, "monotonic time went back"
        context.now_ms = now_ms
        if context.lease.boot_ms is None:
            context.lease.boot_ms = now_ms
        context.instructions = []
        context.failures = []
        if self._wake_at_ms is not None and now_ms >= self._wake_at_ms:
            self._wake_at_ms = None  # the wake-up timer has fired
        for item in inputs:
            self._handle_input(item)
        self._recover_drivers()
        self._survey_drivers()
        self._pop_timers()
        while self._touched:
            touched, self._touched = self._touched, {}
            for task_id in touched:
                self._advance(task_id)
        report = self._outbox.collect(self._tasks, now_ms, context.token)
        if report is not None:
            context.instructions.append(report)
        self._schedule_wakeup()
        return context.instructions

    @property
    def failures(self) -> list[tuple[str, Failure]]:
        """Return the attempts that the last step found to have failed, each with its driver.

        After an agent restart, a failure may be returned a second time.
        """
        return self._context.failures

    @property
    def wants_lease(self) -> bool:
        """Return True if any task on this node needs a lease from the leader in order to run."""
        return any(local.wants_lease for local in self._tasks.values())

    @property
    def silent_drivers(self) -> frozenset[str]:
        """Return the drivers whose engine did not respond to the last survey."""
        return frozenset(self._context.down)

    @property
    def leased_from_ms(self) -> int:
        """Return when the lease of the running tasks began. Call step() first."""
        return self._context.lease.start_ms

    @property
    def settled_holds(self) -> frozenset[str]:
        """Return the ids of the moves whose holds have taken effect.

        No task is using the volumes of such a move, and none will until the move ends.
        """
        with_volumes = (one for name, one in self._drivers.items() if name != DriverName.PROCESS)
        if not self._context.holds or not all(driver.is_recovered for driver in with_volumes):
            return frozenset()
        return frozenset(
            id_
            for id_, names in self._context.holds.items()
            if not any(may_use(local, names) for local in self._tasks.values())
        )

    @property
    def tasks(self) -> dict[TaskId, LocalTask]:
        """Return the worker's task records. Do not modify them."""
        return self._tasks

    def _handle_input(self, item: i.Input) -> None:
        match item:
            case i.Assignments():
                self._on_assignments(item)
            case i.Recovered():
                self._on_recovered(item)
            case i.Observed():
                self._on_observed(item)
            case i.Drained() | i.HandingOver():
                self._on_drained(item)
            case i.Listening():
                if local := self._tasks.get(item.task_id):
                    on_listening(local, item)
                    self._touch(local.id)
            case i.SitePort():
                if local := self._tasks.get(item.task_id):
                    on_site_port(local, item)
                    self._touch(local.id)
            case i.Doubted():
                self._doubt(item.driver)
            case i.Surveyed():
                self._on_surveyed(item)
            case i.InstructionDone():
                local = self._task_for_token(item.token)
                if local is not None:
                    on_done(local, item.observation, item.digest, self._context)
            case i.InstructionFailed():
                self._on_instruction_failed(item)
            case i.ProbeResult():
                self._on_probe(item)
            case i.Reported():
                now_ms = self._context.now_ms
                self._outbox.on_reported(self._tasks, item.token, item.index, now_ms)
            case i.ReportFailed():
                self._outbox.on_failed(item.token, self._context.now_ms)
            case i.Leased():
                self._on_leased(item.sent_ms)

    def _on_leased(self, sent_ms: int) -> None:
        lease = self._context.lease
        # Before the node received its first lease, the leases of already running tasks were
        # measured from boot time.
        is_first = lease.from_ms is None
        lease.extend(sent_ms)
        for local in self._tasks.values():
            is_due = local.needs_project_lease and not local.has_project_lease
            is_starting = local.phase in (Phase.WAITING, Phase.STARTING)
            if is_due or (local.is_leased and (is_first or is_starting)):
                self._touch(local.id)  # the task may be waiting for the lease

    # Inputs from the cluster state

    def _on_assignments(self, wanted: i.Assignments) -> None:
        if not wanted.complete or wanted.index < self._index:
            return
        self._index = self._outbox.state_index = wanted.index
        self._leader_now_ms = wanted.leader_now_ms
        node = self._context.node
        if wanted.node_name and wanted.node_name != node.name:
            self._context.node = msgspec.structs.replace(node, name=wanted.node_name)
        if wanted.holds != self._context.holds:
            self._context.holds = wanted.holds
            self._touched.update(dict.fromkeys(self._tasks))
        seen: set[TaskId] = set()
        for item in wanted.tasks:
            seen.add(item.task.id)
            local = self._tasks.get(item.task.id)
            if local is None:
                self._on_new(item)
                continue
            local.copies = item.copies
            local.awaits_ports = item.awaits_ports
            local.site_address = item.site_address
            if item.has_rounds and not local.has_rounds and IMAGE_CHECK in local.checks:
                local.is_hinted = True  # the inspection finds the check's command
                self._touch(local.id)
            local.has_rounds = item.has_rounds
            if local.task is not item.task or local.group is not item.group:
                self._on_changed(local, item)
        for task_id, local in self._tasks.items():
            if task_id not in seen and local.task is not None:
                local.task = None
                self._touch(task_id)
        if wanted.projects != self._projects:
            self._on_projects(wanted.projects)

    def _on_projects(self, projects: Projects) -> None:
        before, self._projects = self._projects, projects
        recovered = {
            job_id
            for job_id, at_ms in projects.data_up_at_ms.items()
            if at_ms > before.data_up_at_ms.get(job_id, at_ms)
        }
        for local in self._tasks.values():
            local.needs_project_lease = local.id in projects.leased
            is_unlimited = local.group.restart.attempts == RESTARTS_UNLIMITED
            if is_unlimited and local.task is not None and local.task.job_id in recovered:
                local.quick_restarts = 0
                if local.phase is Phase.WAITING:
                    local.due_ms = None
            self._touch(local.id)

    def _on_new(self, item: i.AssignedTask) -> None:
        local = local_of(item)
        local.is_last = item.is_last
        local.awaits_ports = item.awaits_ports
        local.is_database = item.is_database
        local.has_rounds = item.has_rounds
        local.is_updating = item.is_updating
        local.site_address = item.site_address
        self._tasks[local.id] = local
        self._touch(local.id)
        driver = self._drivers.get(local.driver)
        is_new = item.task.state is TaskState.SCHEDULED
        if driver is None:
            self._handle_missing_driver(local, item.task)
        elif driver.is_recovered:
            adopt(local, (), self._leader_now_ms, self._context)
        elif is_new:
            local.due_ms = self._context.now_ms + self._settings.driver_patience_ms

    def _handle_missing_driver(self, local: LocalTask, task: Task) -> None:
        """Handle a task whose driver is not available on this node.

        The task counts as ended as soon as it is supposed to stop. Its actual exit cannot be
        observed, and another task may be waiting for it.
        """
        message = f"this node has no {local.driver} driver"
        has_ended = task.ended and task.state is not TaskState.LOST
        if task.released or local.end is not None:
            return
        if has_ended or not local.is_wanted:
            message += "; if the task is still running, stop it manually"
            end = task.state if has_ended else TaskState.COMPLETED
            finish(local, end, "no_driver", message)
        elif task.state is TaskState.SCHEDULED:
            finish(local, TaskState.REJECTED, "no_driver", message)
        else:
            local.set_status(reason="no_driver", message=message)

    def _on_changed(self, local: LocalTask, item: i.AssignedTask) -> None:
        local.task = item.task
        local.job_type = item.job_type
        local.uses = item.uses
        local.digest = item.digest
        local.is_last = item.is_last
        local.is_updating = item.is_updating
        if local.driver not in self._drivers:
            self._handle_missing_driver(local, item.task)
        if item.group is not None and item.group is not local.group:
            is_rechecked = item.group.checks != local.group.checks
            local.group = item.group
            local.has_template = True
            if is_rechecked and local.phase is Phase.RUNNING:
                now_ms = self._context.now_ms
                local.checks = changed_checks(local.checks, item.group, now_ms)
                # Inspect the task, because the image's built-in health check applies if the task no
                # longer has any checks of its own.
                local.is_hinted = True
                report_health(local)
        self._touch(local.id)

    # Inputs from the drivers

    def _recover_drivers(self) -> None:
        """Issue a Recover instruction to each driver that is due to list its attempts.

        No instruction is issued until the cluster state is known, so that the worker can act on
        each listing while it is still up to date.
        """
        if self._index < 0:
            return
        for name, driver in self._drivers.items():
            if not driver.is_asked and driver.due_ms <= self._context.now_ms:
                driver.is_asked = True
                self._context.issue_recover(name)

    def _on_recovered(self, item: i.Recovered) -> None:
        name = self._context.recoveries.pop(item.token, None)
        if name is None:
            return
        driver = self._drivers[name]
        driver.is_asked = False
        driver.is_recovered = True
        driver.failures = 0
        driver.due_ms = self._context.now_ms + self._settings.resync_ms
        by_task: dict[TaskId, list[Observation]] = {}
        for seen in item.observations:
            if seen.state is not RunState.GONE:
                by_task.setdefault(seen.task_id, []).append(seen)
        for local in self._tasks.values():
            if local.driver != name:
                continue
            task_observations = by_task.pop(local.id, [])
            if local.phase is Phase.HELD:
                adopt(local, task_observations, self._leader_now_ms, self._context, item.wall_ms)
            else:
                compare(local, task_observations)
            self._touch(local.id)
        for task_id, observations in by_task.items():
            if task_id not in self._tasks:
                self._tasks[task_id] = stray_of(name, observations)
                self._touch(task_id)

    def _on_recover_failed(self, name: str, failure: i.InstructionFailed) -> None:
        driver = self._drivers[name]
        driver.is_asked = False
        driver.failures += 1
        self._doubt(name)
        driver.due_ms = self._context.now_ms + doubling_ms(
            driver.failures, self._settings.recover_retry_ms, self._settings.recover_retry_ms_max
        )
        for local in self._tasks.values():
            is_waiting = local.driver == name and local.phase is Phase.HELD and local.end is None
            if is_waiting and local.task is not None and not local.task.ended:
                local.set_status(
                    reason=failure.code, message=f"waiting for {name}: {failure.message}"
                )
                self._touch(local.id)

    def _doubt(self, name: str) -> None:
        driver = self._drivers[name]
        if driver.survey_due_ms is None:
            driver.survey_due_ms = self._context.now_ms

    def _survey_drivers(self) -> None:
        """Issue the surveys that are due. They end when the engine responds, or has no tasks left."""
        context = self._context
        for name, driver in self._drivers.items():
            due_ms = driver.survey_due_ms
            if due_ms is None or due_ms > context.now_ms or driver.survey:
                continue
            tasks = [one for one in self._tasks.values() if one.driver == name]
            tasks = [one for one in tasks if one.phase is not Phase.DONE]
            if not tasks:
                self._note_engine(name, is_down=False)
                continue
            driver.survey = token = context.token()
            asked = [one for one in tasks if not (one.operation and one.phase is Phase.STARTING)]
            for local in asked:
                local.survey = token
            context.instructions.append(Survey(token, name, tuple(one.id for one in asked)))

    def _on_surveyed(self, item: i.Surveyed) -> None:
        driver = self._drivers[item.driver]
        now_ms = self._context.now_ms
        if item.token != driver.survey:
            return
        driver.survey = 0
        is_back = item.stopped is None and driver.outage.is_down
        self._note_engine(item.driver, is_down=item.stopped is not None)
        if is_back:
            driver.due_ms = now_ms
        for local in self._tasks.values():
            if local.driver != item.driver or local.phase is Phase.DONE:
                continue
            self._touch(local.id)
            if is_back and local.tries:
                local.due_ms = local.blocked_since_ms = None  # retry at once
            if item.stopped is None or local.survey != item.token:
                continue
            if local.id not in item.stopped:
                local.dead_since_ms = None
            elif local.dead_since_ms is None:
                local.dead_since_ms = now_ms
                local.is_hinted |= local.phase is Phase.RUNNING

    def _note_engine(self, name: str, *, is_down: bool) -> None:
        driver = self._drivers[name]
        context = self._context
        give_up_ms = self._settings.give_up_ms
        driver.outage.note(is_down, context.now_ms, give_up_ms)
        driver.survey_due_ms = context.now_ms + self._settings.survey_ms if is_down else None
        context.down.discard(name)
        context.gone.discard(name)
        if is_down:
            context.down.add(name)
        if driver.outage.downtime_ms(context.now_ms) >= give_up_ms:
            context.gone.add(name)

    def _on_observed(self, item: i.Observed) -> None:
        seen = item.observation
        local = self._tasks.get(seen.task_id)
        if local is None or local.attempt != seen.attempt or local.driver != item.driver:
            return
        if local.phase in (Phase.STARTING, Phase.RUNNING):
            # Also accept the driver's change notification while starting. A short command can exit
            # before Start returns, and the notification is only sent once.
            local.is_hinted = True
        elif local.phase is Phase.WITHDRAWING and seen.state is not RunState.RUNNING:
            # The task has already exited, so there is nothing to wait for.
            local.due_ms = None
        self._touch(local.id)

    def _on_drained(self, item: i.Drained | i.HandingOver) -> None:
        local = self._tasks.get(item.task_id)
        if local is not None and local.phase is Phase.WITHDRAWING:
            if isinstance(item, i.HandingOver):
                local.set_status(reason=TaskReason.HANDOVER)
            else:
                local.open_requests = item.open_requests
                withdraw(local)
                if item.may_stop:
                    local.due_ms = None
            self._touch(local.id)

    def _on_instruction_failed(self, failure: i.InstructionFailed) -> None:
        name = self._context.recoveries.pop(failure.token, None)
        if name is not None:
            self._on_recover_failed(name, failure)
            return
        local = self._task_for_token(failure.token)
        if local is not None:
            on_failed(local, failure, self._context)
            if failure.code == ENGINE_DOWN:
                self._doubt(local.driver)

    def _task_for_token(self, token: int) -> LocalTask | None:
        """Return the task that is waiting for the instruction with this token.

        Return None if the token is stale.
        """
        task_id = self._context.operations.pop(token, None)
        local = None if task_id is None else self._tasks.get(task_id)
        if local is None or local.operation != token:
            return None
        self._touch(local.id)
        return local

    def _on_probe(self, result: i.ProbeResult) -> None:
        task_id, name = self._context.probes.pop(result.token, (None, ""))
        local = None if task_id is None else self._tasks.get(task_id)
        check = None if local is None else local.checks.get(name)
        if local is None or check is None or check.token != result.token:
            return  # the result belongs to an earlier attempt or an earlier version of the check
        on_probe(local, check, result, self._context)
        self._touch(local.id)

    # Advancing individual tasks

    def _touch(self, task_id: TaskId) -> None:
        self._touched[task_id] = None

    def _advance(self, task_id: TaskId) -> None:
        local = self._tasks.get(task_id)
        if local is None:
            return
        if local.phase is Phase.HELD:
            self._handle_held(local)
        if local.group.partner:
            self._followers[task_id] = None
            before, local.partner = local.partner, self._partner_of(local)
            # A restarted partner keeps its container, so only the driver can tell its networks apart.
            local.is_hinted |= local.may_run and local.partner not in ("", before)
        self._context.lease.follow(local, self._context.now_ms)
        local.awaited = awaited_service(self._projects, local, self._tasks.values())
        advance(local, self._context)
        review(local, self._context)
        for follower in map(self._tasks.__getitem__, self._followers):
            if is_partner(local, follower) and follower.partner != self._partner_of(follower):
                self._touch(follower.id)
        if local.phase is Phase.DONE and local.task is None and not local.operation:
            del self._tasks[task_id]
            self._followers.pop(task_id, None)
            return
        self._outbox.mark(task_id)
        limit_ms = time_limits.deadline_ms(local)
        if limit_ms is not None and limit_ms <= self._context.now_ms:
            limit_ms = None  # the result of the operation in progress wakes the task
        due_ms = local.next_due_ms(self._context.lease.due_ms(local), limit_ms)
        if due_ms is not None and (local.armed_ms is None or due_ms < local.armed_ms):
            local.armed_ms = due_ms
            heapq.heappush(self._timers, (due_ms, task_id))

    def _partner_of(self, follower: LocalTask) -> str:
        return partner_now(self._tasks.values(), follower)

    def _handle_held(self, local: LocalTask) -> None:
        """Handle a task whose driver has not yet listed its containers or processes.

        A new task is rejected after a timeout. A task that is no longer in the cluster state is
        dropped. If the dropped task's container or process is found later, it is cleaned up like
        that of any other unknown task.
        """
        if local.task is None:
            local.phase = Phase.DONE
            local.is_touched = False
        elif local.due_ms is not None and self._context.now_ms >= local.due_ms:
            local.due_ms = None
            local.end = TaskState.REJECTED if local.is_wanted else TaskState.COMPLETED
            local.set_status(
                local.end, reason="engine_down", message=f"{local.driver} is not responding"
            )

    def _pop_timers(self) -> None:
        now_ms = self._context.now_ms
        while self._timers and self._timers[0][0] <= now_ms:
            due_ms, task_id = heapq.heappop(self._timers)
            local = self._tasks.get(task_id)
            if local is not None and local.armed_ms == due_ms:
                local.armed_ms = None
                self._touch(task_id)

    def _schedule_wakeup(self) -> None:
        now_ms = self._context.now_ms
        due = [self._timers[0][0]] if self._timers else []
        if self._index >= 0:
            due += [driver.due_ms for driver in self._drivers.values() if not driver.is_asked]
        due += [
            driver.survey_due_ms
            for driver in self._drivers.values()
            if driver.survey_due_ms is not None and not driver.survey
        ]
        report_due_ms = self._outbox.next_due_ms(self._tasks, now_ms)
        if report_due_ms is not None:
            due.append(report_due_ms)
        wake_at_ms = min(due, default=None)
        if wake_at_ms is not None and wake_at_ms != self._wake_at_ms:
            self._context.instructions.append(WakeAt(wake_at_ms))
        self._wake_at_ms = wake_at_ms
