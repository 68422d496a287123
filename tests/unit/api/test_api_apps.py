"""Tests for API access with a token that is scoped to one application."""

from __future__ import annotations

import re

from cube.api.routes import ROUTES
from cube.api.security.app_scope import APP_ROUTES
from cube.api.security.auth import Access, Role
from cube.model import commands as c
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.unit.api.test_api_auth import SECRET, bearer

CLOSED_TO_APPS = """GET /metrics, GET /v1/rebalance, GET /v1/nodes/{node}/stats, POST /v1/nodes/{node}/plan,
    GET /v1/nodes/{node}/volumes, GET /v1/nodes/{node}/gc, POST /tasks, GET /tasks, DELETE /tasks/{task},
    GET /nodes, GET /stats, DELETE /v2/{name}/blobs/{digest}"""


def test_every_viewer_and_deployer_route_explicitly_allows_or_denies_app_tokens() -> None:
    routes = {f"{r.method} {r.path}" for r in ROUTES if r.role in (Role.VIEWER, Role.DEPLOYER)}
    assert routes - APP_ROUTES == {one.strip() for one in CLOSED_TO_APPS.split(",")}
    assert APP_ROUTES - routes == {"GET /v1/tasks/{task}/exec"}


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
        for path in ("/v1/jobs/bank", "/v1/jobs/bank/logs", "/v1/tasks/bank.web.0/logs"):
            async with api.client.get(path, headers=headers) as response:
                assert response.status == 404, path
