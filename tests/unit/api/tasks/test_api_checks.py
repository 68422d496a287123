"""Tests for reading a task's health checks and their latest results through any node."""

from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from cube.model import commands as c
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.ports.cluster import CheckAnswer
from tests.fakes.served import served
from tests.support.api.streams import two_nodes
from tests.support.builders import START_MS, TERM, job_spec, node_facts

Json = Any
CHECKS: dict[str, object] = {
    "checks": [
        {"name": "up", "type": "http", "port": "http", "path": "/healthz", "interval": "5s"},
        {"name": "deep", "type": "exec", "command": ["sh", "-c", "pg_isready  -U shop"]},
    ]
}
UP = {
    "name": "up", "type": "http", "target": "GET :20000/healthz", "passing": None, "answer": "", "at": None,
    "every": 5.0,
}  # fmt: skip


async def test_health_checks_and_latest_results_can_be_read_through_any_node() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(web=CHECKS), "n2")
        result = CheckAnswer(True, "200 OK in 4ms", START_MS)
        second.local_tasks.answers[task.id, "up"] = result
        for api in (first, second):
            found: Json = await api.get(f"/v1/tasks/{task.id}")
            up, deep = found["checks"]
            at = "2023-11-14T22:13:20.000Z"
            assert up == UP | {"passing": True, "answer": "200 OK in 4ms", "at": at}
            assert deep["target"] == "pg_isready -U shop" and deep["passing"] is None
            found = await api.get(f"/v1/tasks/{task.id}?checks=0")
            assert "checks" not in found
            found = await api.get("/v1/tasks")
            assert "checks" not in found["items"][0]


async def test_task_on_an_unreachable_node_is_returned_without_check_results() -> None:
    async with served() as api:  # no server is running for n2
        [task] = api.world.running(job_spec(web=CHECKS), "n2")
        silent = UP | {"answer": "node n2 is not responding"}
        found: Json = await api.get(f"/v1/tasks/{task.id}")
        assert found["state"] == "running" and found["checks"][0] == silent
        api.world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.SUSPECT))
        found = await api.get(f"/v1/tasks/{task.id}")
        assert found["checks"][0] == silent


async def test_task_whose_node_lists_no_checks_is_returned_without_check_results() -> None:
    async def reply(_: web.Request) -> web.Response:
        return web.json_response({"state": "running"})

    older = web.Application()
    older.router.add_get("/v1/tasks/{task}", reply)
    async with TestServer(older) as server, served() as api:
        address = f"127.0.0.1:{server.port}"
        api.world.do(c.RegisterNode(node_facts("n2", 2, http_address=address)))
        [task] = api.world.running(job_spec(web=CHECKS), "n2")
        found: Json = await api.get(f"/v1/tasks/{task.id}")
        assert found["checks"][0] == UP


async def test_task_that_is_not_running_lists_its_checks_without_results() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec(web=CHECKS))
        api.local_tasks.answers[task.id, "up"] = CheckAnswer(True, "200 OK", START_MS)
        api.world.report(task, TaskState.FAILED, released=True)
        found: Json = await api.get(f"/v1/tasks/{task.id}")
        assert found["checks"][0] == UP
        ports = {"http": {"target": 80}}
        api.world.submit(job_spec("new", web=CHECKS | {"ports": ports}))
        found = await api.get("/v1/tasks/new.web.0")
        assert found["checks"][0] == UP | {"target": "GET :80/healthz"}


async def test_task_details_include_the_result_of_the_docker_healthcheck_defined_by_the_image() -> (
    None
):
    async with served() as api:
        [task] = api.world.running(job_spec())
        found: Json = await api.get(f"/v1/tasks/{task.id}")
        assert found["checks"] == []
        message = "check HEALTHCHECK: curl -f localhost → exit code 7"
        bad = api.world.report(
            task, TaskState.RUNNING, health=Health.UNHEALTHY, message=message, image_checked=True
        )
        assert bad.health is Health.UNHEALTHY
        found = await api.get(f"/v1/tasks/{task.id}")
        [check] = found["checks"]
        assert (check["type"], check["passing"], check["every"]) == ("image", False, None)
        assert check["answer"] == message
