"""Property tests that compare preemption on small clusters with an exhaustive search."""

import itertools
from collections import Counter

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.job import GroupSpec, JobSpec, JobType, UpdatePolicy
from cube.model.lifecycle import Desired, TaskState
from cube.model.resources import Resources
from cube.model.task import Task
from cube.scheduler.placement.preempt import PRIORITY_GAP_MIN, VICTIMS_MAX, Preemption
from cube.scheduler.plan import Scheduler
from cube.scheduler.work import PlacementRequest
from tests.support.builders import Machine, facts, group, job
from tests.support.examples import examples
from tests.support.invariants import violations

sizes = st.builds(
    lambda cpu, memory: Resources(cpu, memory << 20, 0),
    st.sampled_from([0, 500, 1000, 2000]),
    st.sampled_from([1, 256, 512]),
)
shapes = st.builds(
    lambda count, resources, away: group(
        count=count, resources=resources, update=UpdatePolicy(parallelism=away)
    ),
    st.integers(0, 3),
    sizes,
    st.integers(1, 3),
)


def specs(name: str) -> st.SearchStrategy[JobSpec]:
    return st.builds(
        lambda g, h, priority, type_: job(name, {"g": g, "h": h}, priority=priority, type=type_),
        shapes,
        shapes,
        st.sampled_from([10, 20, 49, 50, 60]),
        st.sampled_from([JobType.SERVICE, JobType.SERVICE, JobType.BATCH, JobType.SYSTEM]),
    )


def cluster(nodes: int, jobs: list[JobSpec], dead: int) -> Machine:
    """Return a cluster that runs the given jobs, leaving one in every `dead` tasks unstarted."""
    machine = Machine()
    for number in range(nodes):
        capacity = Resources(2000 + 1000 * (number % 2), 1 << 30, 0)
        machine.do(c.RegisterNode(facts(f"n{number}", capacity=capacity)))
    machine.do(c.ChangeSettings(preemption=True))
    for number, spec in enumerate(jobs):
        machine.now_ms += 1000
        machine.submit(spec)
        plan = Scheduler().plan(machine.state, machine.now_ms, 1, f"seed-{number}")
        if plan.command is not None:
            machine.do(msgspec.structs.replace(plan.command, stops=()))
    for at, task in enumerate(sorted(machine.state.tasks.values(), key=lambda task: task.id)):
        if at % dead:
            machine.report(task.id, "running", handle="1")
    return machine


def keeps_availability(state: ClusterState, tasks: tuple[Task, ...]) -> bool:
    """Return True if stopping `tasks` would leave enough serving tasks in each service group.

    A group needs at least `count - parallelism` serving tasks.
    """
    gone = {task.id for task in tasks}
    for task in tasks:
        of_job = state.jobs[task.job_id]
        if of_job.spec.type is JobType.SYSTEM:
            return False
        if of_job.spec.type is JobType.BATCH:
            continue
        spec = of_job.spec.groups[task.group]
        left = {
            other.slot
            for other in state.tasks_of_job(task.job_id)
            if other.group == task.group and other.live and other.serving and other.id not in gone
        }
        # A preempted task that is not serving yet still counts as a loss, because it may be about
        # to start serving.
        idle = sum(
            1
            for victim in tasks
            if victim.group == task.group and not victim.serving and victim.job_id == task.job_id
        )
        if len(left) - idle < spec.count - spec.update.parallelism:
            return False
    return True


def rank(state: ClusterState, tasks: tuple[Task, ...]) -> tuple[int, list[int], list[int]]:
    priorities = sorted((state.jobs[task.job_id].spec.priority for task in tasks), reverse=True)
    return len(tasks), priorities, [-at for at in sorted(task.created_at_ms for task in tasks)]


def best_by_brute_force(
    state: ClusterState, priority: int, need: Resources
) -> tuple[int, list[int], list[int]] | None:
    found = []
    for node in state.nodes.values():
        tasks = [
            task
            for task in state.tasks_of_node(node.id)
            if task.live and state.jobs[task.job_id].spec.priority <= priority - PRIORITY_GAP_MIN
        ]
        for count in range(1, VICTIMS_MAX + 1):
            for chosen in itertools.combinations(tasks, count):
                free = state.free(node)
                for task in chosen:
                    free = free + task.resources
                if need.fits_in(free) and keeps_availability(state, chosen):
                    found.append(rank(state, chosen))
    return min(found, default=None)


@settings(max_examples=examples(150), deadline=None)
@given(
    st.integers(1, 3),
    st.tuples(specs("one"), specs("two"), specs("three")),
    st.integers(2, 5),
    st.sampled_from([15, 30, 50, 59, 60, 100]),
    st.sampled_from([Resources(1000, 1 << 20, 0), Resources(2000, 600 << 20, 0)]),
)
def test_preemption_frees_capacity_by_stopping_the_fewest_tasks_with_the_lowest_priority(
    nodes: int, jobs: tuple[JobSpec, ...], dead: int, priority: int, need: Resources
) -> None:
    state = cluster(nodes, list(jobs), dead).state
    if any(need.fits_in(state.free(node)) for node in state.nodes.values()):
        return  # no preemption is needed when there is free capacity
    spec = job("high", {"g": group(resources=need)}, priority=priority)
    machine = Machine(state=state)
    machine.submit(spec)
    high = machine.state.job_named("high")
    assert high is not None
    request = PlacementRequest(job=high, group="g", spec=spec.groups["g"], slots=(0,))
    free = {node.id: state.free(node) for node in state.nodes.values()}
    order = sorted(free)
    chosen = tuple(Preemption(machine.state, 0, free.__getitem__, order).choose_victims(request, 1))
    best = best_by_brute_force(machine.state, priority, need)
    if best is None:
        assert chosen == ()
        return
    assert rank(machine.state, chosen) == best
    [node_id] = {task.node_id for task in chosen}
    for spared in range(len(chosen)):  # no task may be preempted unnecessarily
        left = free[node_id]
        for task in chosen[:spared] + chosen[spared + 1 :]:
            left = left + task.resources
        assert not need.fits_in(left)
    back = tuple(
        Preemption(machine.state, 0, free.__getitem__, order[::-1]).choose_victims(request, 1)
    )
    assert rank(machine.state, back) == best


@settings(max_examples=examples(60), deadline=None)
@given(
    st.integers(1, 3),
    st.tuples(specs("one"), specs("two"), specs("three")),
    st.tuples(shapes, shapes),
    st.integers(2, 5),
)
def test_repeated_preemption_respects_availability_limits_and_terminates(
    nodes: int, jobs: tuple[JobSpec, ...], high: tuple[GroupSpec, GroupSpec], dead: int
) -> None:
    machine = cluster(nodes, list(jobs), dead)
    machine.submit(job("high", {"g": high[0], "h": high[1]}, priority=100))
    scheduler = Scheduler()
    taken: Counter[str] = Counter()
    for number in range(60):
        before = machine.state
        plan = scheduler.plan(before, machine.now_ms, 1, f"again-{number}")
        if plan.command is not None:
            machine.do(plan.command)
            assert violations(machine.state) == []
        victims = tuple(
            before.tasks[task_id]
            for task_id in sorted(machine.state.preempted)
            if task_id not in before.preempted
        )
        assert keeps_availability(before, victims)
        for task in victims:
            by = machine.state.tasks[task.id].preempted_by.partition(".")[0]
            preemptor = machine.state.job_named(by)
            assert preemptor is not None
            victim = before.jobs[task.job_id].spec.priority
            assert victim <= preemptor.spec.priority - PRIORITY_GAP_MIN
            taken[task.name] += 1
        happened = advance_tasks(machine)
        machine.now_ms += 1000
        if plan.command is None and not happened:
            break
    else:
        raise AssertionError(f"no rest: {taken}")


def advance_tasks(machine: Machine) -> bool:
    """Move one task to its desired state. Return False if there was nothing to do."""
    for task in sorted(machine.state.tasks.values(), key=lambda task: task.id):
        if task.ended:
            continue
        if task.desired is not Desired.RUN:
            machine.report(task.id, "completed", exit_code=143, released=True)
            return True
        if task.state is TaskState.SCHEDULED:
            machine.report(task.id, "running", handle="1")
            return True
    return False
