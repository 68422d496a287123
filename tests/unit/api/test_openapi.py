"""/v1/openapi.json: valid, complete, with examples that the API really gives. Whether answers are as it
says is seen in every test of the API (tests/fakes/document.py), and by tests/e2e/test_api_document.py."""

from __future__ import annotations

import gzip
import re
from typing import Any

import jsonschema_rs
import msgspec
import pytest
from aiohttp import web
from schemathesis.specs.openapi.definitions import OPENAPI_31_VALIDATOR

from cube.api.call import Call, Kind, Reply, Route
from cube.api.openapi.document import EXAMPLES, described, document, name_of
from cube.api.openapi.parameters import HEADERS, PATHS, QUERIES, path_key, query_parameter
from cube.api.routes import ROUTES
from cube.api.security.auth import Access, Role
from cube.model.views.cluster import ReadyView
from tests.fakes.document import api_document, escaped, faults
from tests.fakes.served import served
from tests.unit.api import story

SUMMARY_CHARS_MAX = 90
PLACE = r"/([\w-]+)/{(\w+)"
# Operations that return bytes, nothing, this document, or what each release changes.
WITHOUT = {
    "save_state",
    "open_exec",
    "show_config_value",
    "remove_book_task",
    "show_document",
    "show_metrics",
    "show_debug",
}


def operations() -> list[tuple[str, str, dict[str, Any]]]:
    paths = api_document()["paths"].items()
    return [(path, method, told) for path, methods in paths for method, told in methods.items()]


def test_it_is_valid() -> None:
    found = api_document()
    assert [error.message for error in OPENAPI_31_VALIDATOR.iter_errors(found)] == []
    for name, schema in found["components"]["schemas"].items():
        assert jsonschema_rs.meta.is_valid(schema), name
    text = msgspec.json.encode(found).decode()
    for reference in set(re.findall(r'"\$ref":"#/([^"]+)"', text)):
        place: Any = found
        for part in reference.split("/"):
            place = place[part]


def test_it_has_every_route_that_users_have_and_no_other() -> None:
    told = {f"{method.upper()} {path}" for path, method, _ in operations()}
    plain = {f"{one.method} {re.sub(r':[^}]+}', '}', one.path)}" for one in described(ROUTES)}
    assert told == plain
    left_out = {route.path.split("/")[1] for route in ROUTES} - {
        path.split("/")[1] for path in api_document()["paths"]
    }
    assert left_out == {"", ".well-known", "ui", "v2"}
    names = [name_of(route) for route in described(ROUTES)]
    assert len(names) == len(set(names))


def test_roles_are_those_of_the_routes() -> None:
    told = {name_of(route): route.role for route in described(ROUTES)}
    for _, _, operation in operations():
        role = told[operation["operationId"]]
        assert operation["security"] == ([] if role is Role.OPEN else [{"token": [role.value]}])


@pytest.mark.parametrize(
    ("path", "method", "operation"), operations(), ids=lambda one: str(one)[:40]
)
def test_every_operation_says_in_a_sentence_what_it_does(
    path: str, method: str, operation: dict[str, Any]
) -> None:
    summary = operation["summary"]
    assert re.fullmatch(r"[A-Z][a-z]+ .*[^.]", summary), summary
    assert len(summary) <= SUMMARY_CHARS_MAX, summary


def test_every_parameter_is_explained_and_none_is_left_over() -> None:
    """A new one comes into cube/api/openapi/parameters.py."""
    used = set()
    for route in described(ROUTES):
        noun = next(part for part in reversed(route.path.split("/")) if "{" not in part)
        for name in route.parameters:
            assert query_parameter(noun, name), f"{route.path}: {name}"
            used.add(f"{noun}.{name}" if f"{noun}.{name}" in QUERIES else name)
    assert used == set(QUERIES)
    places = [one for route in described(ROUTES) for one in re.findall(PLACE, route.path)]
    assert {path_key(*one) for one in places} == set(PATHS)
    shared = api_document()["components"]["parameters"]
    assert all(name in shared for name in HEADERS)
    # The page writes a curl line with them.
    assert all(shared[f"path.{name}"]["schema"]["examples"] for name in PATHS)


def test_what_only_another_node_knows_may_be_out_of_reach() -> None:
    """Every GET below a node or task that its handler passes on."""
    for route in described(ROUTES):
        if route.method == "GET" and re.search(r"/{(node|task)}/", route.path):
            told = api_document()["paths"][route.path]["get"]["responses"]
            assert "502" in told, route.path


async def test_a_route_that_lacks_something_is_told_what() -> None:
    async def untold(call: Call) -> Reply[ReadyView]:
        return call.json(ReadyView("x"))

    async def untyped(call: Call) -> web.Response:
        """Say nothing."""
        return web.Response()

    for answer, wanted in (
        (untold, "GET /v1/x: give untold a docstring"),
        (untyped, "return Reply"),
    ):
        with pytest.raises(TypeError, match=wanted):
            document([Route("GET", "/v1/x", Role.VIEWER, Kind.READ, answer)])


@pytest.mark.parametrize(
    ("path", "method", "operation"), operations(), ids=lambda one: str(one)[:40]
)
def test_every_example_is_valid(path: str, method: str, operation: dict[str, Any]) -> None:
    place = f"/paths/{escaped(path)}/{method}"
    contents = [(f"{place}/requestBody", operation.get("requestBody", {}).get("content", {}))]
    contents += [
        (f"{place}/responses/{status}", answer.get("content", {}))
        for status, answer in operation["responses"].items()
    ]
    count = 0  # of examples
    for pointer, content in contents:
        for media, told in content.items():
            if "example" in told:
                count += 1
                assert faults(f"{pointer}/content/{escaped(media)}/schema", told["example"]) == []
    assert count or operation["operationId"] in WITHOUT


async def test_the_examples_are_what_the_api_answers() -> None:
    """`scripts/tools/api-examples` writes them anew."""
    told = await story.tell()
    kept = msgspec.json.decode(EXAMPLES.read_bytes())
    assert told == kept, "scripts/tools/api-examples writes them anew"


async def test_it_is_for_everybody_and_sent_once() -> None:
    async with (
        served(access=Access(tokens=True)) as api,
        api.client.get("/v1/openapi.json") as response,
    ):
        assert response.status == 200
        found = msgspec.json.decode(await response.read())
        assert found == api_document()
        tag = response.headers["ETag"]
        async with api.client.get("/v1/openapi.json", headers={"If-None-Match": tag}) as again:
            assert (again.status, await again.read()) == (304, b"")
        headers = {"Accept-Encoding": "gzip"}
        async with api.client.get("/v1/openapi.json", headers=headers) as small:
            assert small.headers["Content-Encoding"] == "gzip"
            data = await small.read()
            plain = gzip.decompress(data) if data[:1] != b"{" else data
            assert msgspec.json.decode(plain) == found
