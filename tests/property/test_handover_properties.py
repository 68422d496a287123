"""Property tests for passing volumes between tasks as jobs are stopped, removed and resubmitted.

A new task must never write to a volume while an old task that uses it is still stopping. Every
desired task must eventually run.
"""

from typing import Any

from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.job import GroupSpec, JobType, MountSpec, MountType, UpdateOrder, UpdatePolicy
from cube.model.storage.volumes import written_by
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.examples import examples

SOURCES = (
    MountSpec(MountType.VOLUME, "/a", "data"),
    MountSpec(MountType.VOLUME, "/b", "shared", shared=True),
    MountSpec(MountType.BIND, "/c", "/srv/data"),
)
JOBS, GROUPS = ("one", "two", "three"), ("db", "store")
specs = st.builds(
    lambda mounts, count, order, at_most_one: group(
        mounts=tuple(mounts),
        count=1 if at_most_one else count,
        at_most_one=at_most_one,
        update=UpdatePolicy(min_healthy_ms=0, order=order),
    ),
    st.lists(st.sampled_from(SOURCES), unique=True, max_size=3),
    st.integers(1, 2),
    st.sampled_from(UpdateOrder),
    st.booleans(),
)
event_lists = st.lists(
    st.one_of(
        st.tuples(
            st.just("run"),
            st.sampled_from(JOBS),
            st.dictionaries(st.sampled_from(GROUPS), specs, min_size=1),
        ),
        st.tuples(st.sampled_from(("rm", "stop", "start", "rollback")), st.sampled_from(JOBS)),
        st.tuples(st.just("advance_tasks"), st.integers(0, 9)),
        st.tuples(st.just("leader")),
    ),
    max_size=30,
)


class World(Cluster):
    def plan(self) -> Any:
        ending = [task for task in self.state.tasks.values() if task.ending]
        known = set(self.state.tasks)
        plan = super().plan()
        for task in self.state.tasks.values():
            if task.id not in known:
                for other in ending:
                    event("a task was placed while others were to end")
                    assert not self.tasks_conflict(task, other)
        return plan

    def tasks_conflict(self, new: Task, old: Task) -> bool:
        new_spec, before = self.state.group_of(new), self.state.group_of(old)
        assert new_spec is not None
        assert before is not None
        if new.job_id == old.job_id:
            return (new.group, new.slot) == (old.group, old.slot)
        if new.job == old.job and new.group == old.group and new_spec.at_most_one:
            return True
        return not set(written_by(new_spec)).isdisjoint(written_by(before))

    def happen(self, what: tuple[Any, ...]) -> None:
        match what:
            case ("run", name, groups):
                self.run(name, groups)
            case ("rm", name):
                self.do(c.DeleteJob(name))
            case ("stop", name):
                self.do(c.StopJob(name))
            case ("start", name):
                self.do(c.StartJob(name))
            case ("rollback", name):
                self.do(c.RollBackJob(name))
            case ("advance_tasks", number):
                unended = [task for task in self.state.tasks.values() if not task.ended]
                if unended:
                    self.advance_task(
                        sorted(unended, key=lambda task: task.id)[number % len(unended)]
                    )
            case ("leader",):
                self.change_leader()
            case _:
                raise AssertionError(what)

    def run(self, name: str, groups: dict[str, GroupSpec]) -> None:
        self.submit(job(name, groups, type=JobType.SERVICE))


@given(event_lists)
@settings(max_examples=examples(100), deadline=None, suppress_health_check=list(HealthCheck))
def test_jobs_reach_their_desired_task_count_after_any_sequence_of_task_replacements(
    steps: list[tuple[Any, ...]],
) -> None:
    # Use a single node. With several nodes, a slot could need volumes on two different nodes and
    # would wait forever.
    world = World("a")
    for what in steps:
        world.happen(what)
        world.plan()
    world.roll()
    for found in world.state.jobs.values():
        wanted = (
            0
            if found.stopped
            else sum(group_spec.count for group_spec in found.spec.groups.values())
        )
        tasks = world.state.tasks_of_job(found.id)
        assert (
            sum(task.serving for task in tasks) == sum(not task.ended for task in tasks) == wanted
        )
