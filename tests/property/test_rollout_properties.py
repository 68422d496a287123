"""Property tests that rollouts respect their availability limits and finish despite failures."""

from typing import Any

import msgspec
from hypothesis import HealthCheck, event, example, given, settings
from hypothesis import strategies as st

from cube.api.slots import SlotsOfJobs, slots_of_job
from cube.model import commands as c
from cube.model.cluster import ClusterState, Job
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.diagnostics.refusals import TRANSIENT
from cube.model.job import (
    CheckSpec,
    CheckType,
    Constraint,
    JobSpec,
    OnUpdateFailure,
    Operator,
    Placement,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.task import Task
from cube.scheduler.misplaced import WellPlaced
from cube.scheduler.precheck import draining_nodes, quick_check
from cube.scheduler.reconcile import reconcile
from cube.scheduler.work import JobWork
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import group
from tests.support.examples import examples

NODES = ("a", "b", "c", "d")
ROLLING = frozenset({"update", "drain", "not_eligible"})
OPEN = Placement(constraints=(Constraint("node.labels.closed", Operator.NOT_EXISTS),))
COMMANDS = ("one", "two", "three", "broken", "slow")  # "broken" fails at once; "slow" never starts

updates = st.builds(
    UpdatePolicy,
    parallelism=st.integers(1, 3),
    order=st.sampled_from(UpdateOrder),
    min_healthy_ms=st.sampled_from((0, 10_000)),
    canaries=st.sampled_from((0, 0, 0, 1, 2)),
    on_failure=st.sampled_from(OnUpdateFailure),
    is_adaptive=st.booleans(),
)
event_lists = st.lists(
    st.one_of(
        st.tuples(st.just("submit"), st.sampled_from(COMMANDS)),
        st.tuples(st.sampled_from(("restart", "back", "promote", "pause", "resume", "fail"))),
        st.tuples(st.just("leader")),
        st.tuples(st.just("advance_tasks"), st.integers(0, 3)),
        st.tuples(st.just("crash"), st.integers(0, 9)),
        st.tuples(st.just("sick"), st.integers(0, 9)),
        st.tuples(st.just("refuse"), st.sampled_from(("device_missing", "port_taken"))),
        st.tuples(st.just("down"), st.sampled_from(NODES)),
        st.tuples(st.just("up"), st.sampled_from(NODES)),
        st.tuples(st.just("drain"), st.sampled_from(NODES)),
        st.tuples(st.just("undrain"), st.sampled_from(NODES)),
        st.tuples(st.just("close"), st.sampled_from(NODES)),
        st.tuples(st.just("open"), st.sampled_from(NODES)),
        st.tuples(st.just("time"), st.sampled_from((1_000, 10_000, 60_000, 400_000))),
    ),
    max_size=40,
)


def check_fast_paths(state: ClusterState, now_ms: int) -> None:
    """Assert that the scheduler's fast paths agree with a full reconciliation of each job."""
    for job in state.jobs.values():
        if not WellPlaced().has(state, job):
            event("misplaced")
            continue
        assert reconcile(state, job, now_ms, is_well_placed=True) == reconcile(state, job, now_ms)
        for is_tallied in (False, True):
            if is_tallied:
                # cache the task counts, as the scheduler does for large jobs
                state.tally_of_job(job.id)
            quick = quick_check(state, job, now_ms, draining_nodes(state))
            if quick is None:
                continue
            event(f"{'rests' if quick[0].idle else 'waits'}, {is_tallied=}")
            work = reconcile(state, job, now_ms)
            if quick[0].idle:
                assert msgspec.structs.replace(work, wake_at_ms=None) == JobWork()
            elif is_tallied:
                check_nothing_is_to_be_done(state, job, now_ms, quick[0])
            else:
                assert quick[0] == work
        long, short = slots_of_job(state, job), SlotsOfJobs().summary(state, job)
        assert (short.groups, short.status) == (long.groups, long.status)


def check_nothing_is_to_be_done(state: ClusterState, job: Job, now_ms: int, waits: JobWork) -> None:
    """Assert that the job needs no work at any time before its scheduled wake-up."""
    at_ms: int | None = now_ms
    while at_ms is not None and waits.wake_at_ms is not None and at_ms < waits.wake_at_ms:
        work = reconcile(state, job, at_ms)
        assert msgspec.structs.replace(work, wake_at_ms=None) == JobWork()
        assert work.wake_at_ms is None or work.wake_at_ms > at_ms
        at_ms = work.wake_at_ms


class World(Cluster):
    """A cluster with one service. The service's availability is checked after every plan.

    If `count` is None, the service's group runs on every node, and the job has a second group with
    a fixed count.
    """

    def __init__(self, count: int | None, update: UpdatePolicy) -> None:
        super().__init__(*NODES)
        self.count = count
        self.update = update
        self.submit(self.spec("one"))
        self.roll()
        assert len(self.available()) == self.wanted()

    def spec(self, command: str) -> JobSpec:
        spec = web(
            self.count or 1,
            everywhere=self.count is None,
            update=self.update,
            command=(command,),
            placement=Placement() if self.count is None else OPEN,
            ports={"http": PortSpec(80)},
            checks=(CheckSpec("c", CheckType.TCP, "http"),),
        )
        if self.count is None:
            spec.groups["beside"] = group(count=2, command=("beside",))
        return spec

    def wanted(self) -> int:
        """Return the number of tasks that the group should have."""
        if self.count is not None:
            return self.count
        has_one = {task.node_id for task in self.tasks() if task.live}
        return sum(node.accepts_tasks or node.id in has_one for node in self.state.nodes.values())

    @property
    def web(self) -> Job:
        return self.state.jobs[self.state.job_names["web"]]

    def tasks(self) -> list[Task]:
        return [task for task in self.state.tasks_of_job(self.web.id) if task.group == "g"]

    def available(self) -> set[int]:
        return {task.slot for task in self.tasks() if task.live and task.serving}

    def plan(self) -> Any:
        check_fast_paths(self.state, self.now_ms)
        before = self.available() if hasattr(self, "update") else set()
        plan = super().plan()
        check_fast_paths(self.state, self.now_ms)
        if plan.command is None or not plan.command.stops or not before:
            return plan
        rolling = [
            self.state.tasks[stop.task_id] for stop in plan.command.stops if stop.reason in ROLLING
        ]
        after = self.available()
        gone = before - after
        if any(task.slot in gone for task in rolling):
            event("a serving task was taken away")
            # a group that runs on every node may stop an old task before starting its replacement,
            # regardless of the update order
            is_alone = self.count is None
            assert is_alone or self.update.order is UpdateOrder.STOP_FIRST, "it takes nothing away"
            assert len(after) >= self.wanted() - self.update.parallelism
        return plan

    def check_total(self) -> None:
        most = self.wanted() + self.update.parallelism + self.update.canaries
        if self.count is None:
            most = len(NODES)
        counted = [
            task
            for task in self.tasks()
            if not task.ended and task.desired_reason not in ("replaced", "duplicate")
        ]
        assert len(counted) <= most, [
            (t.slot, t.version, t.state, t.desired_reason) for t in counted
        ]

    def happen(self, what: tuple[Any, ...]) -> None:
        match what:
            case ("submit", command):
                self.submit(self.spec(command))
            case ("restart",):
                self.do(c.RestartJob("web"))
            case ("back",):
                self.do(c.RollBackJob("web"))
            case ("promote" | "pause" | "resume" | "fail",):
                self.do(c.SteerDeployment("web", self.web.version, DeploymentAction(what[0])))
            case ("leader",):
                self.change_leader()
            case ("advance_tasks", only):
                self.advance_some_tasks(only)
            # "crash" means that the task has run out of restarts; "sick" means that its health
            # checks fail
            case ("crash" | "sick", number):
                running = [task for task in self.tasks() if task.state is TaskState.RUNNING]
                if running:
                    task = running[number % len(running)]
                    if what[0] == "sick":
                        self.report(task.id, "running", health=Health.UNHEALTHY)
                    elif task.desired is Desired.RUN:
                        self.fail(task)
            case ("refuse", reason):  # a node rejects the task that was just assigned to it
                for task in [one for one in self.tasks() if one.state is TaskState.SCHEDULED]:
                    is_second = task.placed_reason == "failed" and reason not in TRANSIENT
                    state = "failed" if is_second else "rejected"
                    self.report(task.id, state, reason=reason, released=True)
            case ("down", name):
                if sum(node.status is NodeStatus.READY for node in self.state.nodes.values()) > 2:
                    self.down(name)
            case ("up", name):
                self.down(name, NodeStatus.READY)
            case ("drain", name):
                self.do(c.SetDrain(self.node(name), 3_600_000))
            case ("undrain", name):
                self.do(c.SetDrain(self.node(name), None))
            case ("close" | "open", name):
                labels = {"closed": "yes"} if what[0] == "close" else {}
                self.do(c.SetLabels(self.node(name), labels))
            case ("time", ms):
                self.now_ms += ms
            case _:
                raise AssertionError(what)

    def advance_some_tasks(self, only: int) -> None:
        """Move tasks towards their desired state, on one node or on all nodes.

        `only` is the number of the node, or 0 for all nodes.
        """
        for task in self.state.tasks_of_job(self.web.id):
            if only and not task.node_id.endswith(NODES[only]):
                continue
            self.advance_task(task)

    def advance_task(self, task: Task) -> None:
        made_from = self.state.group_of(task)
        is_slow = made_from is not None and made_from.command == ("slow",)
        if not is_slow or task.desired is not Desired.RUN:
            super().advance_task(task)


@given(st.none() | st.integers(1, 5), updates, event_lists)
@example(
    1,
    UpdatePolicy(min_healthy_ms=0, canaries=1),
    [("restart",), ("advance_tasks", 0), ("crash", 0), ("submit", "two")],
)
@example(1, UpdatePolicy(min_healthy_ms=0, canaries=1), [("submit", "two"), ("advance_tasks", 0)])
@settings(max_examples=examples(200), deadline=None, suppress_health_check=list(HealthCheck))
def test_rollout_respects_availability_limit_and_eventually_succeeds(
    count: int | None, update: UpdatePolicy, steps: list[tuple[Any, ...]]
) -> None:
    world = World(count, update)
    for what in steps:
        world.happen(what)
        world.plan()
        world.check_total()
    for name in NODES:
        world.happen(("undrain", name))
        world.happen(("open", name))
        world.happen(("up", name))
    # Advance the clock. Otherwise, earlier failures would have the same timestamp as the resume
    # command and would still be counted.
    world.now_ms += 1
    world.submit(world.spec("one"))
    world.do(c.SteerDeployment("web", world.web.version, DeploymentAction.RESUME))
    world.roll(8 * 3_600_000)
    world.do(c.SteerDeployment("web", world.web.version, DeploymentAction.PROMOTE))
    world.roll(8 * 3_600_000)
    slots = world.available()
    assert slots == set(range(count)) if count is not None else len(slots) == len(NODES)
    assert len([task for task in world.tasks() if task.live]) == len(slots)
    newest = world.web.deployments[-1]
    assert newest.status is DeploymentStatus.SUCCESSFUL, newest
    assert world.web.spec.groups["g"].command == ("one",)
