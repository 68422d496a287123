"""Tests for how `cube why`, `cube ps` and `cube status` report OOM kills in running tasks."""

import pytest

from cube.api.render_tasks import task_view
from cube.api.slots import SlotsOfJobs, slots_of_job
from cube.model.diagnostics.explain import Explanation
from cube.model.lifecycle import Health, TaskState
from cube.scheduler.why.explain import explain
from tests.support.builders import World, job_spec

RUN = TaskState.RUNNING


def explanations(world: World) -> list[Explanation]:
    return explain(world.state, 0, "shop")


@pytest.mark.parametrize(
    ("format_", "advice"),
    [
        ("", "in the job file, set groups.web.resources.memory_max ="),
        ("compose", "in the compose file, set services.web.deploy.resources.limits.memory:"),
    ],
)
def test_oom_kills_are_reported_with_the_limit_and_the_setting_to_change(
    format_: str, advice: str
) -> None:
    world = World()
    [task] = world.running(job_spec(web={"resources": {"memory_max": "64MiB"}}), format_=format_)
    assert explanations(world) == []
    world.report(task, RUN, oom_kills=33)
    (explanation,) = explanations(world)
    assert (explanation.kind, explanation.slots) == ("memory", (0,))
    assert explanation.summary == "33 processes killed at its memory limit of 64 MiB"
    (hint,) = explanation.suggestions
    assert hint == f'{advice} "128MiB" (now "64MiB")'
    world.report(task, RUN)
    assert explanations(world) == []


def test_oom_kills_without_a_limit_are_attributed_to_node_memory() -> None:
    world = World()
    tasks = world.running(job_spec(web={"count": 2}))
    for task, count in zip(tasks, (1, 4), strict=True):
        world.report(task, RUN, oom_kills=count)
    (explanation,) = explanations(world)
    assert (explanation.slots, explanation.summary) == (
        (0, 1),
        "5 processes killed: the node is out of memory",
    )
    assert [reason.message for reason in explanation.reasons] == [
        "shop.web.1 on n1: 4",
        "shop.web.0 on n1: 1",
    ]
    assert explanation.suggestions[0].startswith(
        "in the job file, set groups.web.resources.memory to what"
    )


def test_raising_the_memory_limit_is_not_suggested_once_the_limit_has_been_changed() -> None:
    world = World()
    [task] = world.running(job_spec(web={"resources": {"memory_max": "64MiB"}}))
    world.report(task, RUN, oom_kills=1)
    world.submit(job_spec(web={"resources": {"memory_max": "1GiB"}}))
    (explanation,) = [
        explanation for explanation in explanations(world) if explanation.kind == "memory"
    ]
    assert explanation.summary == "1 process killed at its memory limit of 64 MiB"
    assert explanation.suggestions == ()
    world.submit(job_spec(api={}))
    assert [
        explanation.suggestions
        for explanation in explanations(world)
        if explanation.kind == "memory"
    ] == [()]


def test_status_message_mentions_oom_kills_only_while_the_task_is_running() -> None:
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
    assert explanations(world)[0].kind != "memory"


def test_job_summary_and_job_details_agree_on_the_number_of_tasks_with_oom_kills() -> None:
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
