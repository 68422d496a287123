"""Tests for /v1/secrets and /v1/configs. Secret values must never be returned."""

import base64
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cube.api.routes import ROUTES
from cube.api.security.auth import Role
from cube.model.storage.stored_values import CONFIG_BYTES_MAX, SECRET_BYTES_MAX
from tests.fakes.served import Served, served

BYTES = "application/octet-stream"
JOB = {
    "name": "web", "type": "service",
    "groups": {
        "g": {"driver": "process", "command": ["x"], "env": {"P": {"secret": "db"}}},
    },
}  # fmt: skip


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served() as found:
        yield found


async def call(
    api: Served,
    method: str,
    path: str,
    *,
    data: bytes | None = None,
    json: Any = None,
    **headers: str,
) -> tuple[int, Any]:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    if data is not None:
        named.setdefault("Content-Type", BYTES)
    async with api.client.request(method, path, data=data, json=json, headers=named) as response:
        if response.content_type == BYTES:
            return response.status, await response.read()
        return response.status, await response.json(content_type=None)


async def test_secret_can_be_set_listed_and_removed_without_exposing_its_value(api: Served) -> None:
    status, created = await call(api, "PUT", "/v1/secrets/db", data=b"canary")
    assert (status, created["version"], created["changed"], created["jobs"]) == (201, 1, True, [])
    status, created = await call(api, "PUT", "/v1/secrets/db", data=b"canary")
    assert (status, created["version"], created["changed"]) == (200, 1, False)
    _, _ = await call(api, "POST", "/v1/jobs", json=JOB)
    status, created = await call(api, "PUT", "/v1/secrets/db", data=b"canary2")
    assert (status, created["version"], created["jobs"], created["job_count"]) == (
        200,
        2,
        ["web"],
        1,
    )
    status, shown = await call(api, "GET", "/v1/secrets/db")
    assert (shown["name"], shown["version"], shown["size"]) == ("db", 2, 7)
    assert shown["used_by"] == ["web"]
    assert [item["version"] for item in shown["versions"]] == [1, 2]
    _, listed = await call(api, "GET", "/v1/secrets")
    assert listed["items"] == [shown]
    _, versions = await call(api, "GET", "/v1/jobs/web/versions")
    assert [item["uses"] for item in versions["items"]] == [{"secret/db": 1}, {"secret/db": 2}]
    assert versions["items"][1]["reason"] == "secret db is at version 2"
    _, deployments = await call(api, "GET", "/v1/deployments?job=web")
    assert "secret db is at version 2" in str(deployments)
    _, _ = await call(api, "POST", "/v1/deployments/web.v2/fail")
    _, failed = await call(api, "GET", "/v1/deployments/web.v2")
    assert failed["message"] == "secret db is at version 2: failed manually"
    status, problem = await call(api, "DELETE", "/v1/secrets/db")
    assert (status, problem["code"]) == (409, "refused")
    assert "used by web" in problem["detail"]
    _, _ = await call(api, "DELETE", "/v1/jobs/web")
    status, removed = await call(api, "DELETE", "/v1/secrets/db")
    assert (status, removed["changed"]) == (200, True)
    status, _ = await call(api, "DELETE", "/v1/secrets/db")
    assert status == 404
    assert "canary" not in str((shown, listed, versions, deployments, problem))
    assert b"canary" not in repr(api.world.state).encode()


async def test_job_plan_lists_secrets_that_have_a_newer_version(api: Served) -> None:
    _ = await call(api, "PUT", "/v1/secrets/db", data=b"1")
    _ = await call(api, "POST", "/v1/jobs", json=JOB)
    _ = await call(api, "PUT", "/v1/secrets/db", data=b"2")
    _ = await call(api, "POST", "/v1/jobs/web/rollback", json={"version": 1})
    status, plan = await call(api, "POST", "/v1/jobs/plan", json=JOB)
    assert (status, plan["changed"]) == (200, True)
    assert plan["changes"] == [{"path": "secrets.db", "old": 1, "new": 2}]


async def test_job_that_references_a_missing_secret_is_rejected(api: Served) -> None:
    status, problem = await call(api, "POST", "/v1/jobs", json=JOB)
    assert (status, problem["code"]) == (409, "refused")
    assert "there is no secret db; create it with `cube secret set db`" in problem["detail"]


async def test_secret_value_in_json_can_be_text_or_base64(api: Served) -> None:
    for name, body in (
        ("text", {"value": "päss"}),
        ("data", {"data": base64.b64encode("päss".encode()).decode()}),
    ):
        status, _ = await call(api, "POST", "/v1/secrets", json={"name": name, **body})
        assert status == 201
        status, created = await call(api, "PUT", f"/v1/secrets/{name}", json=body)
        assert (status, created["changed"]) == (200, False)
    sizes = [item.newest.size_bytes for item in api.world.state.stored.values()]
    assert sizes == [5, 5]


async def test_a_config_is_read_back_byte_for_byte(api: Served) -> None:
    for value in (b"one\n", b"\x00two"):
        _ = await call(api, "PUT", "/v1/configs/app.toml", data=value)
    assert await call(api, "GET", "/v1/configs/app.toml/value") == (200, b"\x00two")
    assert await call(api, "GET", "/v1/configs/app.toml/value?version=1") == (200, b"one\n")
    status, problem = await call(api, "GET", "/v1/configs/app.toml/value?version=7")
    assert status == 404
    assert "available: 1, 2" in problem["detail"]
    status, _ = await call(api, "PUT", "/v1/configs/empty", data=b"")
    assert status == 201
    assert (await call(api, "GET", "/v1/secrets"))[1]["items"] == []
    assert (await call(api, "GET", "/v1/secrets/app.toml"))[0] == 404


async def test_secret_update_honours_if_match_and_if_none_match(api: Served) -> None:
    path = "/v1/secrets/db"
    status, _ = await call(api, "PUT", path, data=b"1", If_None_Match="*")
    assert status == 201
    status, _ = await call(api, "PUT", path, data=b"2", If_None_Match="*")
    assert status == 412
    status, _ = await call(api, "PUT", path, data=b"2", If_Match='"1"')
    assert status == 200


async def test_secret_write_is_idempotent_and_stores_no_guessable_hash(api: Served) -> None:
    path, key = "/v1/secrets/db", {"Idempotency_Key": "k"}
    first = await call(api, "PUT", path, data=b"1234", **key)
    _ = await call(api, "PUT", path, data=b"5678")
    assert await call(api, "PUT", path, data=b"1234", **key) == first
    status, problem = await call(api, "PUT", path, data=b"9999", **key)
    assert (status, problem["code"]) == (409, "key_reused")
    digests = {kept.digest for kept in api.world.state.outcomes.values()}
    from cube.api.call import _hash

    assert _hash(b"1234") not in digests


@pytest.mark.parametrize(
    ("method", "path", "sent", "status", "words"),
    [
        ("PUT", "/v1/secrets/a%2Fb", {"data": b"canary"}, 422, "letters, digits"),
        ("PUT", "/v1/secrets/x", {"data": b""}, 422, "empty"),
        ("PUT", "/v1/secrets/x", {"data": bytes(SECRET_BYTES_MAX + 1)}, 422, "limit is 65536"),
        ("PUT", "/v1/configs/x", {"data": bytes(CONFIG_BYTES_MAX + 1)}, 422, "limit is 524288"),
        ("PUT", "/v1/secrets/x", {"data": b"canary", "Content_Type": "text/plain"}, 415, "octet"),
        ("PUT", "/v1/secrets/x", {"json": {}}, 422, "either value"),
        ("PUT", "/v1/secrets/x", {"json": {"value": "canary", "data": ""}}, 422, "either value"),
        ("PUT", "/v1/secrets/x", {"json": {"data": "canary!"}}, 422, "data"),
        ("PUT", "/v1/secrets/x", {"json": {"vaule": "canary"}}, 422, "value"),
        ("POST", "/v1/secrets", {"json": {"value": "canary"}}, 422, "name"),
        ("POST", "/v1/secrets", {"json": {"name": "a b", "value": "canary"}}, 422, "letters"),
        ("POST", "/v1/secrets", {"data": b'{"name": "x", "value": "canary',
                                 "Content_Type": "application/json"}, 400, "JSON"),
        ("GET", "/v1/secrets/x", {}, 404, "no such secret"),
        ("GET", "/v1/secrets/x/value", {}, 404, ""),
        ("DELETE", "/v1/configs/x", {}, 404, "no such config"),
    ],
)  # fmt: skip
async def test_invalid_secret_or_config_request_is_rejected_without_echoing_the_value(
    api: Served, method: str, path: str, sent: dict[str, Any], status: int, words: str
) -> None:
    found, problem = await call(api, method, path, **sent)
    assert found == status, problem
    assert words in problem["detail"] + problem["hint"]
    assert "canary" not in str(problem)
    assert not api.world.state.stored


def test_secrets_and_configs_require_deployer_role_to_write_and_viewer_to_read() -> None:
    roles = {
        (route.method, route.path): route.role
        for route in ROUTES
        if route.path.startswith(("/v1/secrets", "/v1/configs"))
    }
    assert {key: role for key, role in roles.items() if key[0] == "GET"} == dict.fromkeys(
        (key for key in roles if key[0] == "GET"), Role.VIEWER
    )
    assert {role for key, role in roles.items() if key[0] != "GET"} == {Role.DEPLOYER}
    assert ("GET", "/v1/configs/{name}/value") in roles
    assert not any("secrets" in path and "value" in path for _, path in roles)
