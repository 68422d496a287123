"""A node that has not heard of the newest changes yet writes like any other."""

from __future__ import annotations

from typing import Any

from cube.api.openapi.document import described, name_of
from cube.api.routes import ROUTES
from cube.model.lifecycle import TaskState
from tests.fakes.served import read, served
from tests.support.builders import job_spec
from tests.unit.api import story

# It shows the log's members too, as this node knows them.
OTHERWISE = {"transfer_leadership"}


async def test_it_answers_every_write_as_the_others_do() -> None:
    told, behind = await story.tell(), await story.tell(is_behind=True)
    reads = {name_of(route) for route in described(ROUTES) if route.method == "GET"}
    differ = {name for name in told if told[name] != behind[name]}
    assert differ <= OTHERWISE | reads


async def test_settings_that_are_written_together_are_not_taken_back() -> None:
    async with served() as api:
        before = api.world.state
        async with api.client.put(
            "/v1/cluster/settings", json={"ingress_email": "me@shop.example"}
        ) as response:
            await read(response)
        api.cluster.behind = before
        async with api.client.put("/v1/cluster/settings", json={"ingress_acme": "on"}) as response:
            await read(response)
        assert api.world.state.settings.certificates.email == "me@shop.example"


async def test_a_task_of_the_book_is_removed() -> None:
    async with served() as api:
        before = api.world.state
        async with api.client.post("/tasks", json=story.BOOK_TASK) as response:
            made: Any = await read(response, 201)
        api.cluster.behind = before
        async with api.client.delete(f"/tasks/{made['ID']}") as response:
            assert response.status == 204, await response.text()


async def test_what_it_would_refuse_is_done_by_the_newest_state() -> None:
    async with served() as api:
        api.world.submit(job_spec(web={}))
        before_it_grew = api.world.state
        api.world.submit(job_spec(web={}, api={}))
        api.cluster.behind = before_it_grew
        body = {"group": "api", "count": 3}
        async with api.client.post("/v1/jobs/shop/scale", json=body) as response:
            await read(response)
        before_it_ran = api.world.state
        [task, *_] = api.world.assign("shop", "api", [0, 1, 2])
        api.world.report(task, TaskState.RUNNING)
        for method, what in (("POST", "/restart"), ("DELETE", "")):
            api.cluster.behind = before_it_ran
            async with api.client.request(method, f"/v1/tasks/{task.name}{what}") as response:
                changed: Any = await read(response, 202)
                assert (changed["id"], changed["changed"]) == (task.id, True)


async def test_the_book_takes_no_name_of_a_job_that_is_news() -> None:
    async with served() as api:
        before = api.world.state
        api.world.submit(job_spec("hello", web={}))
        api.cluster.behind = before
        async with api.client.post("/tasks", json=story.BOOK_TASK) as response:
            await read(response, 409)
