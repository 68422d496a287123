"""Helpers for unit/api/tasks/test_log_memory.py, which other tests use too."""

from cube.model.launch import LogChunk
from cube.model.lifecycle import TaskState
from tests.fakes.served import Served
from tests.support.builders import START_MS, job_spec


def run_tasks(api: Served, count: int, output: list[bytes]) -> None:
    api.world.submit(job_spec(web={"count": count}))
    for task in api.world.assign("shop", "web", list(range(count))):
        api.world.report(task, TaskState.RUNNING)
    api.local_tasks.chunks = [LogChunk("stdout", data, START_MS) for data in output]
