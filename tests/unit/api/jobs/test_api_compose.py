"""Tests for submitting Compose files to the job routes, including warnings and errors."""

import json
from importlib.resources import files
from typing import Any

import pytest

from tests.fakes.served import Served, read, served

Json = Any

EXAMPLE = (
    (files("cube") / "examples" / "compose.yaml")
    .read_bytes()
    .replace(b"${GREETING:-hello}", b"hello")
)
BUILT = EXAMPLE.replace(b"  web:\n", b"  web:\n    cpu_shares: 2\n")
YAML = {"Content-Type": "application/yaml; charset=utf-8"}


async def post(api: Served, path: str, status: int, data: bytes) -> Json:
    async with api.client.post(path, data=data, headers=YAML) as response:
        return await read(response, status)


async def test_submitting_a_compose_file_creates_a_regular_job() -> None:
    async with served() as api:
        created = await post(api, "/v1/jobs", 201, BUILT)
        assert (created["name"], created["version"]) == ("blog", 1)
        assert any(
            warning.startswith("services.web.cpu_shares: ") for warning in created["warnings"]
        )
        assert (await post(api, "/v1/jobs", 200, EXAMPLE))["changed"] is False
        shown: Json = await api.get("/v1/jobs/blog")
        async with api.client.post("/v1/jobs", json=shown["spec"]) as response:
            same: Json = await read(response, 200)
        assert same["changed"] is False


async def test_plan_of_a_compose_file_names_the_compose_key_of_each_change() -> None:
    file = b"{name: shop, services: {my_web: {image: nginx, deploy: {replicas: %d}}}}"
    async with served() as api:
        await post(api, "/v1/jobs", 201, file % 2)
        plan = await post(api, "/v1/jobs/plan", 200, file % 3)
    assert [(change["path"], change["compose_key"]) for change in plan["changes"]] == [
        ("groups.my-web.count", "services.my_web.deploy.replicas")
    ]


async def test_validating_or_planning_a_compose_file_does_not_change_the_state() -> None:
    async with served() as api:
        before = api.world.state
        found = await post(api, "/v1/jobs/validate", 200, BUILT)
        assert found["spec"]["groups"]["web"]["count"] == 2
        assert found["warnings"]
        planned = await post(api, "/v1/jobs/plan", 200, BUILT)
        assert planned["warnings"] == found["warnings"]
        assert set(planned["groups"]) == {"db", "web"}
        assert api.world.state is before


async def post_project(api: Served, path: str, status: int, **body: object) -> Json:
    headers = {"Content-Type": "application/vnd.cube.compose+json"}
    async with api.client.post(path, data=json.dumps(body), headers=headers) as response:
        return await read(response, status)


def panel(keys: str) -> str:
    return f"name: panel\nservices:\n  db: {{image: db}}\n  web: {{image: web, {keys}}}\n"


@pytest.mark.promise("P1")
@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ("command: ['${A:-admin}']", "A"),
        ("command: ['${A-admin}']", "A"),
        ("labels: ['login=${A:-}']", "A"),
        ("command: [run, '${A:+--login}']", "A"),
        ("command: [run, '${A+--login}']", "A"),
        ("command: ['${A:-${B:-admin}}']", "A B"),
        ("post_start: [{command: x, environment: [A]}]", "A"),
        ("profiles: [web]", "COMPOSE_PROFILES"),
    ],
)
async def test_variable_without_a_value_needs_a_confirmation(keys: str, names: str) -> None:
    text, values = panel(keys), dict.fromkeys(names.split(), "web")
    async with served() as api:
        plan = await post(api, "/v1/jobs/plan", 200, text.encode())
        assert (
            list(plan["unset_variables"])
            == [line.split()[0] for line in plan["losses"]]
            == list(values)
        )
        assert ", ".join(values) in (await post(api, "/v1/jobs", 409, text.encode()))["detail"]
        await post_project(api, "/v1/jobs", 409, compose=text)
        assert api.world.state.job_named("panel") is None
        await post(api, "/v1/jobs?accept_defaults=true", 201, text.encode())
        assert (await post_project(api, "/v1/jobs", 200, compose=text, variables=values))["changed"]


@pytest.mark.parametrize(
    ("keys", "dotenv", "status"),
    [
        ("environment: [A]", "", 409),
        ("command: [run, 'x$A']", "", 409),
        ("command: ['${A:-admin}']", "A=", 409),
        ("command: [run, 'x${A:-}']", "A=", 201),
        ("command: ['$A']", "A=${B:-admin}", 409),
        ("env_file: .env", "A", 409),
        ("command: ['$${A:-admin}']", "", 201),
        ("command: ['${A:?}']", "", 422),
        ("env_file: [{path: .env, required: false}]", "", 422),
        ("env_file: [{path: other.env, required: false}]", "A=1", 422),
        ("env_file: /etc/passwd", "A=1", 422),
        ("command: ['$A']", "not an assignment", 422),
    ],
)
async def test_file_with_variables_is_accepted_only_if_nothing_is_missing(
    keys: str, dotenv: str, status: int
) -> None:
    async with served() as api:
        await post_project(api, "/v1/jobs", status, compose=panel(keys), dotenv=dotenv)


async def test_variables_override_dotenv_which_also_serves_as_an_env_file() -> None:
    text = panel("env_file: ./.env, command: ['$A', '$B'], environment: [C]")
    async with served() as api:
        sent = {"variables": {"B": "b2", "C": "c$"}, "dotenv": "A='a $1'\nB=b1"}
        found = await post_project(api, "/v1/jobs/validate", 200, compose=text, **sent)
        web = found["spec"]["groups"]["web"]
        assert (web["command"], web["env"]) == (["a $1", "b2"], {"A": "a $1", "B": "b1", "C": "c$"})


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/validate", "/v1/jobs/plan"])
async def test_validation_errors_point_to_their_location_in_the_compose_file(path: str) -> None:
    text = b"""
name: shop
services:
  web:
    image: nginx:${TAG}
    env_file: .env
    deploy: { replicas: many, resources: { limits: { memory: 1m } } }
    use_api_socket: true
"""
    async with served() as api:
        before = api.world.state
        found = await post(api, path, 422, text)
        assert found["code"] == "invalid_job"
        assert {error["pointer"] for error in found["errors"]} == {
            "/services/web/image",
            "/services/web/env_file",
            "/services/web/deploy/replicas",
            "/services/web/deploy/resources/limits/memory",
            "/services/web/use_api_socket",
        }
        assert all(error["path"].startswith("services.web.") for error in found["errors"])
        assert api.world.state is before


SHARING = b"""
name: shop
services:
  my_web: {image: nginx, deploy: {replicas: 2}, volumes: ["files:/a"]}
  worker: {image: nginx, volumes: ["files:/a"]}
volumes: {files: {}}
"""


@pytest.mark.parametrize(
    ("path", "status"), [("/v1/jobs", 201), ("/v1/jobs/plan", 200), ("/v1/jobs/validate", 200)]
)
async def test_warnings_about_a_compose_file_use_its_keys(path: str, status: int) -> None:
    async with served() as api:
        warnings = "\n".join((await post(api, path, status, SHARING))["warnings"])
        assert "services.my_web." in warnings
        assert "groups." not in warnings


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/plan"])
async def test_rejection_of_a_compose_file_uses_its_keys(path: str) -> None:
    file = b"{name: %s, services: {my_web: {image: nginx, ports: ['8080:80']}}}"
    async with served() as api:
        await post(api, "/v1/jobs", 201, file % b"shop")
        problem = await post(api, path, 409, file % b"blog")
    assert problem["detail"].startswith("services.my_web.ports: port 8080/tcp ")


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/plan"])
async def test_errors_in_an_edit_of_a_compose_job_use_its_keys(path: str) -> None:
    async with served() as api:
        await post(api, "/v1/jobs", 201, SHARING)
        shown: Json = await api.get("/v1/jobs/shop")
        shown["spec"]["groups"]["my-web"]["resources"] |= {"cpu": 2, "cpu_max": 1}
        async with api.client.post(f"{path}?edit=true", json=shown["spec"]) as response:
            problem: Json = await read(response, 422)
    [error] = problem["errors"]
    assert error["pointer"] == "/groups/my-web/resources/cpu_max"
    assert error["path"] == "services.my_web.deploy.resources.limits.cpus"
    assert error["detail"] == "1 is less than deploy.resources.reservations.cpus: 2"


async def test_warnings_about_an_edit_of_a_compose_job_use_its_keys() -> None:
    async with served() as api:
        await post(api, "/v1/jobs", 201, SHARING)
        shown: Json = await api.get("/v1/jobs/shop")
        shown["spec"]["groups"]["my-web"]["count"] = 3
        async with api.client.post("/v1/jobs?edit=true", json=shown["spec"]) as response:
            changed: Json = await read(response, 200)
    assert any(one.startswith("services.my_web.volumes: ") for one in changed["warnings"])


async def test_notices_about_a_rollback_of_a_compose_job_use_its_keys() -> None:
    file = b"{name: shop, services: {web: {image: nginx, ports: [%s]}}}"
    async with served() as api:
        await post(api, "/v1/jobs", 201, file % b"'8080:80'")
        await post(api, "/v1/jobs", 200, file % b"")
        versions: Json = await api.get("/v1/jobs/shop/versions")
        async with api.client.post("/v1/jobs/shop/rollback", json={"version": 1}) as response:
            changed: Json = await read(response, 200)
    [notice] = changed["warnings"]
    assert notice.startswith("services.web.ports: ")
    assert [text for one in versions["items"] for text in one["exposes"]] == [notice]


async def test_checkout_is_recorded_without_a_new_version_and_survives_an_edit() -> None:
    file = "{name: shop, services: {db: {image: postgres, environment: {PASSWORD: $PW}}}}"
    async with served() as api:
        await post_project(api, "/v1/jobs", 201, compose=file, variables={"PW": "hunter2"})
        shown: Json = await api.get("/v1/jobs/shop")
        spec = shown["spec"]
        checkout = {"variables": ["PW"], "untracked": {"shop.data": ["key"]}}
        async with api.client.post("/v1/jobs", json=spec | {"checkout": checkout}) as response:
            await read(response, 200)
        async with api.client.post("/v1/jobs?edit=1", json=spec | {"priority": 7}) as response:
            await read(response, 200)
        shown = await api.get("/v1/jobs/shop")
        assert (shown["version"], shown["checkout"]["untracked"]) == (2, checkout["untracked"])
        async with api.client.post("/v1/jobs", json=spec | {"checkout": 1}) as response:
            await read(response, 422)
        for path in ("/v1/jobs/prepare", "/v1/jobs/plan"):
            found = await post_project(api, path, 200, compose=file)
            assert (
                "PW is not set, so the project would lose values that it has now" in found["losses"]
            )
