"""Tests that /v1/openapi.json is valid and complete, and that its examples are real responses.

Responses are checked against the document in every API test (tests/fakes/document.py) and in
tests/e2e/test_api_document.py.
"""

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
PATH_PARAMETER_PATTERN = r"/([\w-]+)/{(\w+)"
# These operations have no examples, because their responses are binary, empty, release-specific or
# the OpenAPI document itself.
OPERATIONS_WITHOUT_EXAMPLES = {
    "save_state",
    "export_volume",
    "forward_port",
    "open_exec",
    "show_config_value",
    "remove_book_task",
    "show_document",
    "show_metrics",
    "show_debug",
}


def operations() -> list[tuple[str, str, dict[str, Any]]]:
    paths = api_document()["paths"].items()
    return [
        (path, method, operation)
        for path, methods in paths
        for method, operation in methods.items()
    ]


def test_openapi_document_is_valid() -> None:
    found = api_document()
    assert [error.message for error in OPENAPI_31_VALIDATOR.iter_errors(found)] == []
    for name, schema in found["components"]["schemas"].items():
        assert jsonschema_rs.meta.is_valid(schema), name
    text = msgspec.json.encode(found).decode()
    for reference in set(re.findall(r'"\$ref":"#/([^"]+)"', text)):
        place: Any = found
        for part in reference.split("/"):
            place = place[part]


def test_openapi_document_lists_exactly_the_public_routes() -> None:
    documented = {f"{method.upper()} {path}" for path, method, _ in operations()}
    plain = {f"{one.method} {re.sub(r':[^}]+}', '}', one.path)}" for one in described(ROUTES)}
    assert documented == plain
    left_out = {route.path.split("/")[1] for route in ROUTES} - {
        path.split("/")[1] for path in api_document()["paths"]
    }
    assert left_out == {"", ".well-known", "ui", "v2"}
    names = [name_of(route) for route in described(ROUTES)]
    assert len(names) == len(set(names))


def test_openapi_security_requirements_match_route_roles() -> None:
    roles = {name_of(route): route.role for route in described(ROUTES)}
    for _, _, operation in operations():
        role = roles[operation["operationId"]]
        assert operation["security"] == ([] if role is Role.OPEN else [{"token": [role.value]}])


@pytest.mark.parametrize(
    ("path", "method", "operation"), operations(), ids=lambda one: str(one)[:40]
)
def test_every_openapi_operation_has_a_short_summary(
    path: str, method: str, operation: dict[str, Any]
) -> None:
    summary = operation["summary"]
    assert re.fullmatch(r"[A-Z][a-z]+ .*[^.]", summary), summary
    assert len(summary) <= SUMMARY_CHARS_MAX, summary


def test_openapi_parameter_descriptions_match_the_parameters_that_routes_accept() -> None:
    """Describe new parameters in cube/api/openapi/parameters.py."""
    used = set()
    for route in described(ROUTES):
        noun = next(part for part in reversed(route.path.split("/")) if "{" not in part)
        for name in route.parameters:
            assert query_parameter(noun, name), f"{route.path}: {name}"
            used.add(f"{noun}.{name}" if f"{noun}.{name}" in QUERIES else name)
    assert used == set(QUERIES)
    places = [
        one for route in described(ROUTES) for one in re.findall(PATH_PARAMETER_PATTERN, route.path)
    ]
    assert {path_key(*one) for one in places} == set(PATHS)
    shared = api_document()["components"]["parameters"]
    assert all(name in shared for name in HEADERS)
    # The API page uses the examples to build a curl command.
    assert all(shared[f"path.{name}"]["schema"]["examples"] for name in PATHS)


def test_openapi_document_lists_a_502_response_for_get_routes_that_may_be_forwarded() -> None:
    """Any GET request for a resource under a node or task may be forwarded to another node."""
    for route in described(ROUTES):
        if route.method == "GET" and re.search(r"/{(node|task)}/", route.path):
            responses = api_document()["paths"][route.path]["get"]["responses"]
            assert "502" in responses, route.path


async def test_handler_without_docstring_or_reply_type_raises_type_error() -> None:
    async def untold(call: Call) -> Reply[ReadyView]:
        return call.json(ReadyView("x"))

    async def untyped(call: Call) -> web.Response:
        """Return an empty response."""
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
def test_every_openapi_example_matches_its_schema(
    path: str, method: str, operation: dict[str, Any]
) -> None:
    place = f"/paths/{escaped(path)}/{method}"
    contents = [(f"{place}/requestBody", operation.get("requestBody", {}).get("content", {}))]
    contents += [
        (f"{place}/responses/{status}", answer.get("content", {}))
        for status, answer in operation["responses"].items()
    ]
    count = 0  # the number of examples found so far
    for pointer, content in contents:
        for media, media_type in content.items():
            if "example" in media_type:
                count += 1
                assert (
                    faults(f"{pointer}/content/{escaped(media)}/schema", media_type["example"])
                    == []
                )
    assert count or operation["operationId"] in OPERATIONS_WITHOUT_EXAMPLES


async def test_openapi_examples_match_real_api_responses() -> None:
    """Run `scripts/tools/api-examples` to regenerate the examples."""
    actual = await story.run_steps()
    recorded = msgspec.json.decode(EXAMPLES.read_bytes())
    assert actual == recorded, "scripts/tools/api-examples writes them anew"


async def test_openapi_document_is_public_cacheable_and_compressed() -> None:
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
