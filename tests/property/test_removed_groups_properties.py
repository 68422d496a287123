"""Property tests that a job stays available while one of its groups is being renamed."""

from typing import Any

from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st

from cube.model.deployment import DeploymentStatus
from cube.model.job import CheckSpec, CheckType, GroupSpec, UpdateOrder, UpdatePolicy
from cube.model.lifecycle import Desired, TaskState
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.examples import examples

CHECKS = (CheckSpec("up", CheckType.EXEC, command=("true",)),)
updates = st.builds(
    UpdatePolicy,
    parallelism=st.integers(1, 3),
    order=st.sampled_from(UpdateOrder),
    min_healthy_ms=st.sampled_from((0, 10_000)),
)
event_lists = st.lists(
    st.one_of(
        st.tuples(st.just("submit"), st.sampled_from(("web", "front", "api")), st.booleans()),
        st.tuples(st.just("leader")),
        st.tuples(st.just("advance_tasks")),
        st.tuples(st.just("crash"), st.integers(0, 9)),
        st.tuples(st.just("time"), st.sampled_from((1_000, 10_000, 60_000, 400_000))),
    ),
    max_size=30,
)


class World(Cluster):
    """A cluster with one group that is renamed repeatedly.

    Whenever a plan stops tasks of the old group, the new group's health is checked.
    """

    def __init__(self, count: int, update: UpdatePolicy) -> None:
        super().__init__("a", "b", "c")
        self.count, self.its_update = count, update
        self.submit(job("shop", {"web": self.its("true")}))
        self.roll()

    def its(self, command: str) -> GroupSpec:
        return group(count=self.count, command=(command,), checks=CHECKS, update=self.its_update)

    def serving(self, name: str) -> int:
        return sum(task.serving for task in self.live("shop", name).values())

    def plan(self) -> Any:
        plan = super().plan()
        if plan.command is not None:
            gone = [stop for stop in plan.command.stops if stop.reason == "group_removed"]
            served = [self.state.tasks[stop.task_id].serving for stop in gone]
            if any(served):
                event("old tasks that served were stopped")
                [name] = self.spec_groups()
                assert self.serving(name) == self.count
        return plan

    def spec_groups(self) -> list[str]:
        found = self.state.job_named("shop")
        assert found is not None
        return list(found.spec.groups)

    def happen(self, what: tuple[Any, ...]) -> None:
        match what:
            case ("submit", name, is_good):
                self.submit(job("shop", {name: self.its("true" if is_good else "broken")}))
            case ("leader",):
                self.change_leader()
            case ("advance_tasks",):
                self.advance_tasks()
            case ("crash", number):
                running = [task for task in self.tasks() if task.state is TaskState.RUNNING]
                if running and running[number % len(running)].desired is Desired.RUN:
                    self.fail(running[number % len(running)])
            case ("time", ms):
                self.now_ms += ms
            case _:
                raise AssertionError(what)

    def tasks(self) -> list[Task]:
        found = self.state.job_named("shop")
        assert found is not None
        return self.state.tasks_of_job(found.id)


@given(st.integers(1, 4), updates, event_lists)
@settings(max_examples=examples(150), deadline=None, suppress_health_check=list(HealthCheck))
def test_renaming_a_group_stops_old_tasks_only_after_new_tasks_are_serving(
    count: int, update: UpdatePolicy, steps: list[tuple[Any, ...]]
) -> None:
    world = World(count, update)
    for what in steps:
        world.happen(what)
        world.plan()
    world.now_ms += 1
    world.submit(job("shop", {"last": world.its("true")}))
    world.roll(8 * 3_600_000)
    assert world.serving("last") == count
    assert [task.group for task in world.tasks() if not task.ended] == ["last"] * count
    assert world.deployment("shop").status is DeploymentStatus.SUCCESSFUL
