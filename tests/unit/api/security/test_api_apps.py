"""Tests for API access with a token that is scoped to one application."""

import re

import pytest

from cube.api.routes import ROUTES
from cube.api.security.app_scope import APP_ROUTES
from cube.api.security.auth import Access, Role
from cube.model import commands as c
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from tests.fakes.served import served, token_issuer
from tests.support.api.auth import SECRET, bearer
from tests.support.api.token_revocation_ends_streams import TIMEOUT_S, guarded, rest_of
from tests.support.builders import job_spec
from tests.support.waiting import until

CLOSED_TO_APPS = """GET /v1/nodes/{node}/compose-volumes, GET /v1/nodes/{node}/absent,
    GET /v1/rebalance, GET /v1/nodes/{node}/stats, POST /v1/nodes/{node}/plan,
    GET /v1/nodes/{node}/volumes, GET /v1/nodes/{node}/gc, POST /tasks, GET /tasks, DELETE /tasks/{task},
    GET /nodes, GET /stats, DELETE /v2/{name}/blobs/{digest}, GET /v1/nodes/{node}/volume-space,
    GET /v1/volumes/set-aside, GET /v1/volumes/{volume}/move,
    GET /v1/volumes/{volume}/restore, GET /v1/volume-operations,
    GET /v1/volumes/{volume}/failover, POST /v1/nodes/{node}/drain/progress,
    GET /v1/volumes/{volume}/import, GET /v1/volumes/{volume}/undo,
    GET /v1/volumes/{volume}/abandoned, GET /v1/volumes/{volume}/copies/{copy}"""


def test_every_viewer_and_deployer_route_explicitly_allows_or_denies_app_tokens() -> None:
    routes = {f"{r.method} {r.path}" for r in ROUTES if r.role in (Role.VIEWER, Role.DEPLOYER)}
    assert routes - APP_ROUTES == {one.strip() for one in CLOSED_TO_APPS.split(",")}
    assert APP_ROUTES - routes == {
        "DELETE /v1/nodes/{node}/volumes/{name}",
        "GET /v1/tasks/{task}/exec",
        "GET /v1/tasks/{task}/ports/{port}",
        "POST /v1/jobs/{job}/tasks",
    }


async def test_app_token_runs_valid_one_offs_only_in_its_own_jobs() -> None:
    async with served(access=Access(tokens=True)) as api:
        api.world.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
        api.world.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
        api.world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        api.world.submit(job_spec("shop"))
        api.world.submit(job_spec("bank"))

        async def status(job: str, **changes: object) -> int:
            path, body = f"/v1/jobs/{job}/tasks", {"group": "web", **changes}
            async with api.client.post(path, json=body, headers=bearer("0000000a")) as response:
                return response.status

        assert [await status("bank"), await status("shop", group="wep")] == [404, 404]
        assert [await status("shop", slot=99), await status("shop", command=["\0"])] == [422, 422]
        assert not api.world.state.tasks
        assert await status("shop") == 201
        api.world.do(ChangeApp("shop", AppAction.REVOKE, ("allow=process",)))
        assert await status("shop") == 403


async def test_app_token_cannot_read_jobs_of_another_application() -> None:
    async with served(access=Access(tokens=True)) as api:
        api.world.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
        api.world.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
        api.world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        api.world.submit(job_spec("shop"))
        api.world.submit(job_spec("bank"))
        headers = bearer("0000000a")
        values = {"job": "shop", "node": "n1", "deployment": "shop.v1", "task": "shop.web.0"}
        for route in ROUTES:
            if route.method != "GET" or route.role is Role.OPEN or route.path.endswith("/logs"):
                continue
            path = re.sub(r"\{(\w+)[^}]*\}", lambda found: values.get(found[1], "x"), route.path)
            query = {"follow": "0"} if path == "/v1/events" else {}
            async with api.client.get(path, headers=headers, params=query) as response:
                assert "bank" not in await response.text(), path
                assert response.status != 500, path
                assert (response.status == 403) is (route.app_role is None), path
        await api.get("/v1/jobs/shop", 200, **headers)
        for path in (
            "/v1/jobs/bank",
            "/v1/jobs/bank/logs",
            "/v1/jobs/bank/failures",
            "/v1/jobs/bank/requests",
            "/v1/jobs/bank/traffic",
            "/v1/tasks/bank.web.0/logs",
        ):
            async with api.client.get(path, headers=headers) as response:
                assert response.status == 404, path


@pytest.mark.parametrize("where", ["n1", "n2"])
@pytest.mark.parametrize(
    "path", ["jobs/shop/logs?follow=1", "tasks/shop.web.0/logs?follow=1", "tasks/shop.web.0/exec"]
)
async def test_stream_opened_with_an_app_token_ends_when_the_job_is_removed_from_the_application(
    path: str, where: str
) -> None:
    async with guarded() as api, guarded("n2", api.world) as other:
        key = token_issuer(api.world).token_key(SECRET)
        role = TokenRole.DEPLOYER
        api.world.do(c.CreateToken("000000aa", secret_hash(SECRET), role, key=key, app="shop"))
        api.world.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
        api.world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        api.world.running(job_spec("shop"), where)
        release, headers = ChangeApp("shop", AppAction.RELEASE, ("job=shop",)), bearer("000000aa")
        tasks = (api if where == "n1" else other).local_tasks
        if path.endswith("exec"):
            async with api.client.ws_connect(f"/v1/{path}", headers=headers) as socket:
                await socket.send_json({"argv": ["hang"]})
                assert (await socket.receive_json())["started"]
                api.world.do(release)
                last = await socket.receive_json(timeout=TIMEOUT_S)
                assert last["problem"]["code"] == "forbidden"
            return
        async with api.client.get(f"/v1/{path}", headers=headers) as response:
            await until(lambda: tasks.followers == 1)
            api.world.do(release)
            _, is_whole = await rest_of(response)
            assert not is_whole


ROUTED = """
name: %s
services: {web: {image: nginx, environment: {VIRTUAL_HOST: a.org}}}
"""


async def test_route_that_the_job_may_not_have_is_left_out_with_a_warning() -> None:
    async with served(access=Access(tokens=True)) as api:
        api.world.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
        headers = bearer("0000000a") | {"Content-Type": "application/yaml"}

        async def submit(name: str) -> str:
            async with api.client.post("/v1/jobs", data=ROUTED % name, headers=headers) as response:
                assert response.status == 201, await response.text()
                return "\n".join((await response.json())["warnings"])

        assert "cube app grant shop site=a.org" in await submit("shop")
        api.world.do(ChangeApp("shop", AppAction.GRANT, ("site=a.org",)))
        assert "will not be routed" not in await submit("shop-new")
        assert "job shop-new already uses that site" in await submit("shop-late")
