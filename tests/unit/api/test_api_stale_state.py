"""Tests that a node with stale state handles writes in the same way as an up-to-date node."""

from typing import Any

from cube.api.openapi.document import described, name_of
from cube.api.routes import ROUTES
from cube.model.lifecycle import TaskState
from tests.fakes.served import read, served
from tests.support.builders import job_spec
from tests.unit.api import story

# The response to this request lists the Raft members as the responding node sees them, so it may
# differ on a lagging node.
MAY_DIFFER = {"transfer_leadership"}


async def test_lagging_node_answers_every_write_like_an_up_to_date_node() -> None:
    current, behind = await story.run_steps(), await story.run_steps(is_behind=True)
    reads = {name_of(route) for route in described(ROUTES) if route.method == "GET"}
    reads.add("show_drain")  # a POST only because it has a body
    differ = {name for name in current if current[name] != behind[name]}
    assert differ <= MAY_DIFFER | reads


async def test_settings_update_on_a_lagging_node_keeps_newer_settings() -> None:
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


async def test_lagging_node_can_delete_a_newly_created_task_through_the_unversioned_tasks_api() -> (
    None
):
    async with served() as api:
        before = api.world.state
        async with api.client.post("/tasks", json=story.BOOK_TASK) as response:
            created: Any = await read(response, 201)
        api.cluster.behind = before
        async with api.client.delete(f"/tasks/{created['ID']}") as response:
            assert response.status == 204, await response.text()


async def test_lagging_node_validates_writes_against_the_latest_state() -> None:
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
        for method, suffix in (("POST", "/restart"), ("DELETE", "")):
            api.cluster.behind = before_it_ran
            async with api.client.request(method, f"/v1/tasks/{task.name}{suffix}") as response:
                changed: Any = await read(response, 202)
                assert (changed["id"], changed["changed"]) == (task.id, True)


async def test_creating_a_task_on_a_lagging_node_returns_409_if_a_new_job_has_the_same_name() -> (
    None
):
    async with served() as api:
        before = api.world.state
        api.world.submit(job_spec("hello", web={}))
        api.cluster.behind = before
        async with api.client.post("/tasks", json=story.BOOK_TASK) as response:
            await read(response, 409)
