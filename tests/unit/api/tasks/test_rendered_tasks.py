"""Tests for the cache of encoded tasks."""

import sys

import immutables
from msgspec.structs import replace

from cube.api.render_tasks import RenderedTasks
from cube.model.ids import TaskId
from tests.support.builders import World, job_spec


def test_cache_releases_tasks_that_have_left_the_state() -> None:
    world = World()
    template = world.running(job_spec("shop"), "n1")[0]
    tasks = [replace(template, id=TaskId(f"t{number}")) for number in range(10)]
    cache = RenderedTasks()
    before = sys.getrefcount(tasks[0])
    for task in tasks:
        cache.of(replace(world.state, tasks=immutables.Map({task.id: task})), task)
    after = sys.getrefcount(tasks[0])
    assert after == before
