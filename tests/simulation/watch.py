"""Invariants that must hold at all times, checked against the simulator's ground truth."""

from collections.abc import Callable, Iterable

from cube.cluster.state_feed import StateFeed
from cube.data.volumes.sets import set_of, tasks_of_set
from cube.model.cluster import ClusterState, Job
from cube.model.commands import ApplyPlan, Body, CorrectTime, Entry, ReportTasks, SetNodeStatus
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import JobType, UpdateOrder
from cube.model.launch import Launch
from cube.model.lifecycle import Desired, NodeStatus, TaskState
from cube.model.outcome import Rejected
from cube.model.reasons import StopReason, stop_reason_of
from cube.model.storage.operations import OperationStep, VolumeOperation
from cube.model.storage.standbys import RecordStandbyRound
from cube.model.storage.streams import RecordStream, ReleaseCommits
from cube.model.task import Task
from cube.scheduler.rollout import settled_at_ms
from cube.statemachine.apply import Step
from tests.simulation.host import Host
from tests.simulation.network import Network
from tests.simulation.schedules import Schedules
from tests.support.builders import START_MS
from tests.support.invariants import violations

# A node that has been connected to the leader for this long must not be marked down.
CONNECTED_GRACE_S = 15.0
FULL_DISK_GRACE_S = 15.0  # a node whose disk has been full for this long must not get new tasks
# Number of log entries between two checks of the whole state. Checking less often than every entry
# is worthwhile because a check costs as much as applying ten entries, and a violation persists
# until the next check.
STATE_CHECK_EVERY = 10
# a new leader's time may be wrong by a minute until it hears from other nodes (see DOUBT_MS)
TIME_OFF_MS_MAX = 62_000
DOUBT_S = 60.0  # time allowed for the cluster time to be corrected
Slot = tuple[JobId, int, str, int]  # (job id, job version, group, slot)
_PLANNED = (StopReason.UPDATE, StopReason.DRAIN, StopReason.NOT_ELIGIBLE)


class Watch:
    """The invariant checker. `state` is the newest state that any node has applied."""

    def __init__(
        self,
        hosts: dict[str, Host],
        network: Network,
        note: Callable[[str], None],
        fail: Callable[[str], None],
    ) -> None:
        self.state = ClusterState()
        self.checked = 0  # number of log entries checked
        # number of log entries that made any change other than a standby's round or removing tasks
        self.acted = 0
        self.checks_time = True  # False if all clocks may be wrong at once
        self._hosts = hosts
        self._network = network
        self._note = note
        self._fail = fail
        self._done: set[TaskId] = set()  # tasks that exited on their own
        self._completed_slots: set[Slot] = set()  # completed slots of batch jobs
        self.held: set[TaskId] = set()  # tasks that their node may stop, as for a move
        self.on_operation: Callable[[VolumeOperation], None] = lambda _: None
        self.on_storage: Callable[[ClusterState, ClusterState], None] = lambda *_: None
        self.schedules = Schedules(fail)
        self._doubted_s = -DOUBT_S  # last time at which at least half of the clocks were wrong
        self.terms = 0  # number of terms in which an entry was applied
        self._term = 0
        self._led_since_s = 0.0  # when the current leader's term began

    def feed(self, digest_every: int) -> StateFeed:
        """Return a StateFeed for one node that passes each newly applied log entry to this checker."""
        return _WatchedFeed(self, digest_every)

    def on_entry(self, before: ClusterState, entry: Entry, step: Step) -> None:
        """Check an entry the first time that any node applies it."""
        self.state = after = step.state
        self.checked += 1
        self.acted += not _is_routine(entry.command.body)
        self._note(f"entry {entry.index} of term {entry.term}: {_describe(entry.command.body)}")
        if entry.index % STATE_CHECK_EVERY == 0:
            for item in violations(after):
                self._fail(f"state {entry.index}: {item}")
        if entry.term != self._term:
            self.terms += 1
            self._term, self._led_since_s = entry.term, self._network.now_s()
        self.schedules.on_entry(before, entry, after)
        if self.checks_time:
            self._check_time(after)
        if after.storage.operations != before.storage.operations:
            self._note_operations(before, after)
        if after.storage is not before.storage:
            self.on_storage(before, after)
        self._check_term(entry, step)
        match entry.command.body:
            case ApplyPlan() as plan:
                self._check_stops(before, after, plan)
                self._check_new(before, after, plan)
            case ReportTasks() as reports:
                self._check_done(after, reports)
            case SetNodeStatus(node_id=node_id, status=NodeStatus.DOWN):
                self._check_down(node_id, entry.command.actor.removeprefix("leader:"))
            case _:
                pass

    def _note_operations(self, before: ClusterState, after: ClusterState) -> None:
        for operation in after.storage.operations:
            if operation in before.storage.operations:
                continue
            self.on_operation(operation)
            request = operation.request
            volume_set = set_of(after, request.source, request.names[0])
            if operation.step is OperationStep.HOLDING and volume_set is not None:
                self.held.update(task.id for task in tasks_of_set(after, volume_set))

    def _check_term(self, entry: Entry, step: Step) -> None:
        """Check that a leader's decision takes effect only in that leader's term."""
        match entry.command.body:
            case ApplyPlan(term=term) | SetNodeStatus(term=term) | CorrectTime(term=term):
                if term != entry.term and not isinstance(step.outcome, Rejected):
                    self._fail(f"what a leader of term {term} decided happens in term {entry.term}")
            case _:
                pass

    def _check_time(self, state: ClusterState) -> None:
        """Check that the cluster time does not run ahead while most clocks are correct.

        The time may lag, because an entry can be old by the time it is applied.
        """
        now_s = self._network.now_s()
        running = [self._hosts[name] for name in self._hosts if name in self._network.loops]
        wrong = sum(host.clock.off_ms != 0 for host in running)
        if 2 * wrong >= len(running):
            self._doubted_s = now_s
        ahead_ms = state.now_ms - START_MS - round(now_s * 1000)
        if ahead_ms > TIME_OFF_MS_MAX and now_s - self._doubted_s > DOUBT_S:
            self._fail(f"the cluster's time is {ahead_ms} ms ahead, at entry {state.index}")

    def _check_done(self, state: ClusterState, reports: ReportTasks) -> None:
        """Check that every task recorded as completed really ran to completion."""
        for report in reports.reports:
            task = state.tasks.get(report.task_id)
            if (
                task is None
                or task.state is not TaskState.COMPLETED
                or task.desired is not Desired.RUN
            ):
                continue
            if task.id not in self._done:
                self._fail(f"{task.name} ({task.id}) is taken for done, and was interrupted")
            if state.jobs[task.job_id].spec.type is JobType.BATCH:
                self._completed_slots.add((task.job_id, task.version, task.group, task.slot))

    # Checks on nodes

    def _check_down(self, node_id: NodeId, leader_id: str) -> None:
        name, leader = node_id.removeprefix("id-"), leader_id.removeprefix("id-")
        healthy_s, now_s = self._network.connected_for_s(name, leader), self._network.now_s()
        host = self._hosts.get(name)
        if host is not None:
            # A node with a full disk does not count as healthy here. Gossip is the only evidence
            # that such a node is alive, so packet loss may cause it to be marked as suspect.
            healthy_s = (
                0.0 if host.disk.is_broken else min(healthy_s, now_s - host.has_space_since_s)
            )
        if healthy_s > CONNECTED_GRACE_S:
            self._fail(
                f"{leader} takes {name} for down, though they were joined for {healthy_s:.1f} s"
            )

    # Checks on tasks

    def _check_stops(self, before: ClusterState, after: ClusterState, plan: ApplyPlan) -> None:
        planned: set[tuple[JobId, str]] = set()
        for task_id, reason in ((stop.task_id, stop.reason) for stop in plan.stops):
            task, now = before.tasks.get(task_id), after.tasks.get(task_id)
            if task is None or now is None or not task.live or now.desired is Desired.RUN:
                continue
            job = after.jobs[task.job_id]
            code = stop_reason_of(reason)
            if not task.serving:
                continue
            if not _is_justified(after, job, task, code):
                self._fail(f"{task.name} ({task.id}) is stopped without a reason: {reason!r}")
            is_relieved = any(other.serving for other in _others_in_slot(after, job, task))
            if code in _PLANNED and task.group in job.spec.groups and not is_relieved:
                planned.add((job.id, task.group))
        for job_id, name in sorted(planned):
            self._check_availability(after, after.jobs[job_id], name)

    def _check_new(self, before: ClusterState, after: ClusterState, plan: ApplyPlan) -> None:
        """Check each newly created task.

        The task must not repeat completed batch work or be placed on a node with a full disk.
        """
        for job_id in {item.job_id for item in plan.placements}:
            for task in after.tasks_of_job(job_id):
                if task.id in before.tasks:
                    continue
                if (job_id, task.version, task.group, task.slot) in self._completed_slots:
                    self._fail(f"{task.name} ({task.id}) is to do again what was done")
                host = self._hosts.get(task.node_id.removeprefix("id-"))
                if host is None:
                    continue
                since_s = max(host.full_since_s, self._led_since_s)
                if self._network.now_s() - since_s > FULL_DISK_GRACE_S:
                    self._fail(f"{task.name} is given to {host.name}, whose disk is full")

    def _check_availability(self, state: ClusterState, job: Job, name: str) -> None:
        """Check that a planned stop leaves at least as many serving tasks as the update policy requires."""
        group = job.spec.groups[name]
        if job.spec.is_everywhere(group) or job.spec.type is not JobType.SERVICE:
            return
        serving = {
            task.slot
            for task in state.tasks_of_job(job.id)
            if task.group == name and task.live and settled_at_ms(group, task) is not None
        }
        minimum = group.count - max(1, group.update.parallelism)
        if len(serving) < minimum:
            self._fail(
                f"{job.name}.{name} has {len(serving)} of {group.count} tasks left, not {minimum}"
            )

    def on_driver(self, name: str, what: str, launch: Launch) -> None:
        if what == "started":
            self._check_start(name, launch)
        elif what == "ended":
            self._done.add(launch.task_id)
        elif what == "stopped":
            self._check_stopped(name, launch)

    def _check_start(self, name: str, launch: Launch) -> None:
        host = self._hosts[name]
        if host.tasks.starts.get((launch.task_id, launch.attempt), 0):
            self._fail(f"{name} starts {launch.task_name} attempt {launch.attempt} twice")
        fixed = {port.host for port in launch.ports}
        for task_id, attempt in host.running().items():
            if task_id != launch.task_id and fixed & {item.host for item in attempt.launch.ports}:
                self._fail(f"{launch.task_name} has a port of {attempt.launch.task_name} on {name}")
        if launch.lease is None:
            return
        for other in self._hosts.values():
            for task_id, attempt in other.running().items():
                is_twin = attempt.launch.task_name == launch.task_name and task_id != launch.task_id
                if is_twin and not (other is host and self._starts_first(launch)):
                    self._fail(f"{launch.task_name} starts on {name} and runs on {other.name}")

    def _starts_first(self, launch: Launch) -> bool:
        """Return True if the task may start beside its predecessor, under its project's lease."""
        task = self.state.tasks.get(launch.task_id)
        if task is None or (group := self.state.group_of(task)) is None:
            return False
        return group.update.order is UpdateOrder.START_FIRST and not group.is_leased

    def _check_stopped(self, name: str, launch: Launch) -> None:
        """Check that a node stops only tasks that the cluster no longer wants."""
        task = self.state.tasks.get(TaskId(launch.task_id))
        had_lease = launch.task_id in self._hosts[name].guards
        if task is None or not task.live or had_lease or task.id in self.held:
            return
        if task.restart_after < launch.attempt and task.attempt <= launch.attempt:
            self._fail(f"{name} has stopped {launch.task_name} ({task.id}), which is to run")


def _is_routine(body: Body) -> bool:
    if isinstance(body, RecordStandbyRound):
        return True
    return isinstance(body, ApplyPlan) and body == ApplyPlan(
        body.term, body.seed, reaps=body.reaps, seen_index=body.seen_index
    )


def _describe(body: Body) -> str:
    match body:
        case ApplyPlan():
            parts = {
                "place": [slot for item in body.placements for slot in item.slots],
                "stop": [f"{item.task_id[:4]} {item.reason}" for item in body.stops],
                "update": [task_id[:4] for task_id, _ in body.updates],
                "reap": [task_id[:4] for task_id in body.reaps],
                "decide": [f"{item.job_id[:4]} {item.status}" for item in body.deployments],
            }
            return "; ".join(f"{what} {which}" for what, which in parts.items() if which)
        case ReportTasks():
            return ", ".join(
                f"{item.task_id[:4]}/{item.attempt} {item.state} {item.reason}"
                for item in body.reports
            )
        case SetNodeStatus():
            return f"{body.node_id} is {body.status}: {body.reason}"
        case RecordStandbyRound():
            return f"round {body.round} of {body.id}: {body.copy or body.failure}"
        case RecordStream():
            return f"{body.step} {body.number} of {body.id} {body.failure or ''}"
        case ReleaseCommits():
            return f"{body.node_id} releases {body.name}{' for good' * body.is_final}"
        case _:
            return type(body).__name__


def _is_justified(state: ClusterState, job: Job, task: Task, reason: StopReason) -> bool:
    group = job.spec.groups.get(task.group)
    node = state.nodes.get(task.node_id)
    match reason:
        case StopReason.UPDATE:
            return task.version != job.version
        case StopReason.GROUP_REMOVED:
            return group is None
        case StopReason.SCALE_DOWN:
            return group is None or job.spec.is_everywhere(group) or task.slot >= group.count
        case StopReason.DRAIN | StopReason.DRAIN_DEADLINE:
            return node is not None and node.drain_deadline_ms is not None
        case StopReason.NOT_ELIGIBLE:
            return node is None or not node.accepts_tasks
        case StopReason.DUPLICATE | StopReason.REPLACED | StopReason.LOST:
            return any(True for _ in _others_in_slot(state, job, task))
        case StopReason.FAILED | StopReason.REJECTED:
            return any(True for _ in _others_in_slot(state, job, task))
        case StopReason.PREEMPTED:
            return state.settings.preemption
        case StopReason.REBALANCE:
            return state.settings.rebalance
        case StopReason.RUN_REPLACED | StopReason.RUN_OVER:
            return bool(job.parent)
        case _:
            return False


def _others_in_slot(state: ClusterState, job: Job, task: Task) -> Iterable[Task]:
    """Yield the other live tasks in the same slot as `task`."""
    for other in state.tasks_of_job(job.id):
        if (
            (other.group, other.slot) == (task.group, task.slot)
            and other.id != task.id
            and other.live
        ):
            yield other


class _WatchedFeed(StateFeed):
    def __init__(self, watch: Watch, digest_every: int) -> None:
        super().__init__(digest_every)
        self._watch = watch

    def _step(self, state: ClusterState, entry: Entry) -> Step:
        step = super()._step(state, entry)
        if entry.index > self._watch.state.index:
            self._watch.on_entry(state, entry, step)
        return step
