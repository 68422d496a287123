"""Tests for listing a job's failed attempts and reading their output through any node."""

from typing import Any

import pytest

from cube.api.handlers.jobs import failures
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from tests.fakes.failures import failure
from tests.fakes.served import Served, served
from tests.support.api.job_logs import PATH, chunk, fetch_logs
from tests.support.api.streams import two_nodes
from tests.support.builders import START_MS, TERM, job_spec

ENDING = "attempt 1 of v1 failed: exited with code 3"


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failures, "ANSWER_S", 100.0)


def keep(api: Served, at: int, text: str, **changes: Any) -> None:
    job_id = api.world.state.job_names["shop"]
    one = failure(job_id=job_id, at_ms=START_MS + at, **changes)
    api.cluster.failures.kept[one] = [chunk(at, f"{text}\n")]


async def texts(api: Served, query: str) -> list[str]:
    return [line.text for line in await fetch_logs(api, query)]


async def listed(api: Served) -> Any:
    return await api.get("/v1/jobs/shop/failures")


async def test_since_includes_failures_from_a_node_that_has_no_task_of_the_job() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec())
        first.local_tasks.chunks_by_task[task.id] = [chunk(1, "before\n"), chunk(9, "after\n")]
        keep(second, 5, "boom")
        for api in (first, second):
            assert await texts(api, "?since=1") == ["before", "boom", ENDING, "after"]
            assert await texts(api, "") == ["before", "after"]
            assert await texts(api, "?failed=only&follow=1") == ["boom", ENDING]
            assert await texts(api, "?failed=only&version=2") == []
            assert await texts(api, "?failed=only&failure=other") == []
            assert [(one["task"], one["node"]) for one in (await listed(api))["items"]] == [
                ("shop.web.0", "n2")
            ]
        await first.problem("GET", f"{PATH}?failed=yes", 400)


async def test_output_that_the_driver_still_has_appears_once() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        keep(api, 1, "rotated away", task_id=task.id)
        keep(api, 5, "in both", task_id=task.id, attempt=2)
        api.local_tasks.chunks_by_task[task.id] = [chunk(5, "in both\n")]
        output = [text for text in await texts(api, "?since=1") if "failed" not in text]
        assert output == ["rotated away", "in both"]


async def test_node_that_is_down_is_named_unless_it_was_down_all_the_time() -> None:
    async with two_nodes() as (first, second):
        first.world.running(job_spec())
        keep(second, 5, "boom")
        first.world.do(c.SetNodeStatus(TERM, second.cluster.id, NodeStatus.DOWN, "silent"))
        assert (await listed(first))["missing"] == {"n2": "the node is down"}
        (notice,) = await fetch_logs(first, "?failed=only")
        assert (notice.node, notice.task) == ("n2", "")
        assert notice.text.startswith("the node is down")
        assert await texts(first, "?failed=only&since=2030-01-01T00:00:00Z") == []


async def test_new_job_with_the_same_name_does_not_get_the_failures_of_the_old_one() -> None:
    async with two_nodes() as (first, second):
        first.world.submit(job_spec())
        for api in (first, second):
            keep(api, 5, "boom")
        first.world.do(c.DeleteJob("shop"))
        await first.problem("GET", "/v1/jobs/shop/failures", 404)
        first.world.submit(job_spec())
        assert (await listed(first))["total"] == 0
        assert await texts(first, "?failed=only") == []


async def test_long_list_keeps_the_first_and_the_last_crashes_of_a_loop() -> None:
    async with served() as api:
        api.world.submit(job_spec())
        for number in range(300):
            keep(api, number, "boom", attempt=number + 1, earlier=number)
        found = await listed(api)
        assert found["total"] == 300
        assert [one["attempt"] for one in found["items"]] == [1, 2, 3, *range(104, 301)]
