"""Tasks that run while the kernel kills processes of them: said by `why`, `ps` and `status`."""

from __future__ import annotations

from cube.api.render_tasks import task_view
from cube.api.slots import SlotsOfJobs, slots_of_job
from cube.cli.files.compose import in_its_words
from cube.model.diagnostics.explain import Explanation
from cube.model.lifecycle import Health, TaskState
from cube.scheduler.why.explain import explain
from tests.support.builders import World, job_spec

RUN = TaskState.RUNNING


def told(world: World) -> list[Explanation]:
    return explain(world.state, 0, "shop")


def test_it_is_told_with_the_limit_and_the_key_to_change() -> None:
    world = World()
    [task] = world.running(job_spec(web={"resources": {"memory_max": "64MiB"}}))
    assert told(world) == []
    world.report(task, RUN, oom_kills=33)
    (one,) = told(world)
    assert (one.kind, one.slots) == ("memory", (0,))
    assert one.summary == "33 processes killed at its memory limit of 64 MiB"
    (hint,) = one.suggestions
    assert hint == ('in the job file, set groups.web.resources.memory_max = "128MiB" (now "64MiB")')
    assert in_its_words(hint) == (
        "in the compose file, set services.web.deploy.resources.limits.memory = "
        '"128MiB" (now "64MiB")'
    )
    world.report(task, RUN)
    assert told(world) == []


def test_without_a_limit_it_was_the_nodes_memory() -> None:
    world = World()
    tasks = world.running(job_spec(web={"count": 2}))
    for task, count in zip(tasks, (1, 4), strict=True):
        world.report(task, RUN, oom_kills=count)
    (one,) = told(world)
    assert (one.slots, one.summary) == ((0, 1), "5 processes killed: the node is out of memory")
    assert [reason.message for reason in one.reasons] == [
        "shop.web.1 on n1: 4",
        "shop.web.0 on n1: 1",
    ]
    assert one.suggestions[0].startswith("in the job file, set groups.web.resources.memory to what")


def test_a_limit_that_was_changed_since_is_no_longer_advised() -> None:
    world = World()
    [task] = world.running(job_spec(web={"resources": {"memory_max": "64MiB"}}))
    world.report(task, RUN, oom_kills=1)
    world.submit(job_spec(web={"resources": {"memory_max": "1GiB"}}))
    (one,) = [one for one in told(world) if one.kind == "memory"]
    assert one.summary == "1 process killed at its memory limit of 64 MiB"
    assert one.suggestions == ()
    world.submit(job_spec(api={}))
    assert [one.suggestions for one in told(world) if one.kind == "memory"] == [()]


def test_it_is_the_tasks_message_while_it_runs() -> None:
    world = World()
    [task] = world.running(job_spec(web={"resources": {"memory_max": "64MiB"}}))
    task = world.report(
        task, RUN, health=Health.UNHEALTHY, message="check http: refused", oom_kills=2
    )
    group = world.state.group_of(task)
    view = task_view(task, None, group)
    assert view.oom_kills == 2
    assert view.message == "2 processes killed at its memory limit of 64 MiB; check http: refused"
    task = world.report(task, TaskState.FAILED, message="exited with code 1", oom_kills=2)
    view = task_view(task, None, group)
    assert (view.oom_kills, view.message) == (0, "exited with code 1")
    assert told(world)[0].kind != "memory"


def test_tasks_out_of_memory_are_counted_the_same_in_short_and_at_length() -> None:
    world = World()
    tasks = world.running(job_spec(web={"count": 3}))
    slots = SlotsOfJobs()
    job = world.state.job_named("shop")
    assert job is not None
    for expected, count in ((0, 0), (1, 7), (1, 9), (0, 0)):
        world.report(tasks[1], RUN, health=Health.HEALTHY, oom_kills=count)
        short, whole = slots.summary(world.state, job), slots_of_job(world.state, job)
        assert short.groups == whole.groups
        assert whole.groups["web"].out_of_memory == expected
