"""Build the OpenAPI 3.1 document from the routes and their handlers' types and docstrings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

import msgspec

import cube
from cube.api.boundary import PROBLEM_JSON
from cube.api.call import JSON, PAGE_PARAMETERS, READ_PARAMETERS, Kind, Reply, Route
from cube.api.errors import CODES
from cube.api.handlers.events import TOPICS
from cube.api.openapi.parameters import ANSWER_HEADERS, HEADERS, PATHS, path_key, query_parameter
from cube.api.openapi.schemas import REF, Schema, schemas_of
from cube.api.security.auth import Role
from cube.model.views.answers import ProblemView

ABOUT = """\
Every node answers every request. Times are RFC 3339 in UTC, sizes bytes, durations seconds; in requests, \
`10m` and `64MiB` work too. Later releases may add keys, words and codes: ignore those that you do not know.

**Access.** Send an API token as `Authorization: Bearer TOKEN`. Each operation names the role that it \
requires. Deployers may also do what viewers may, and operators everything. A cluster that runs with \
`--insecure` has no tokens.

**Errors** are `application/problem+json` (RFC 9457), and their `code` is for programs.

**Not described here:** `/v1/internal/`, which only nodes use and which changes with any release; `/ui/`, \
the dashboard; `/v2/`, the image registry, which follows the OCI distribution specification. `/tasks`, \
`/nodes` and `/stats` are the API of the book on Cube, in its spelling.
"""
EXAMPLES = Path(__file__).parent / "examples.json"  # written by scripts/tools/api-examples
_UNDOCUMENTED_PREFIXES = ("/v1/internal/", "/v2/", "/ui", "/.well-known/")
EVENTS = "text/event-stream"
_RESET: Schema = {
    "description": "of `reset`: earlier events are forgotten, so read the state again",
    "type": "object",
    "properties": {"index": {"type": "integer"}},
    "required": ["index"],
    "additionalProperties": False,
}
# The schema of one event, in the form that tools with Server-Sent Events support expect.
_SSE: Schema = {
    "type": "object",
    "properties": {
        "id": {"type": "string"},
        "event": {"type": "string", "enum": [*TOPICS, "reset"]},
        "data": {
            "type": "string",
            "contentMediaType": JSON,
            "contentSchema": {"anyOf": [{"$ref": f"{REF}Event"}, _RESET]},
        },
    },
}
_BOOK = "book"
_TAGS = {
    "jobs": "Submit, plan, scale, restart, roll back",
    "deployments": "Rollouts of job versions",
    "tasks": "State, output, resource usage, commands",
    "nodes": "Drain, cordon, labels, disks",
    "services": "Where healthy tasks can be reached",
    "volumes": "Which task has which, and where",
    "images": "What the cluster stores itself",
    "secrets": "Values that are never shown again",
    "configs": "Files and values for tasks",
    "tokens": "Access to this API",
    "apps": "Access to this API",
    "cluster": "Status, events, settings, keys, Raft, gossip",
    _BOOK: "The API of the book on Cube",
}
# Error statuses that each kind of route can return, in addition to those common to all routes.
_READ = frozenset({429, 503})
_ERROR_STATUSES = {
    Kind.PLAIN: frozenset({503}),
    Kind.READ: _READ,
    Kind.PAGE: _READ,
    Kind.STREAM: _READ,
    Kind.WRITE: frozenset({409, 503, 504}),
}
_FORWARDED_ROUTES = re.compile(
    r"/v1/(tasks|nodes)/{\w+}/(logs|stats|exec|signal|volumes.*|gc|debug)|/v1/jobs/{job}/tags"
)


def described(routes: Iterable[Route]) -> list[Route]:
    """Return the routes that belong to the public API."""
    return [
        route
        for route in routes
        if route.path != "/" and not route.path.startswith(_UNDOCUMENTED_PREFIXES)
    ]


def document(routes: Iterable[Route]) -> Schema:
    """Build the OpenAPI document. Raise TypeError if a route lacks a required declaration."""
    public_routes = described(routes)
    shapes: list[object] = [ProblemView]
    for route in public_routes:
        shapes += [*request_body_types(route).values(), *response_types(route)]
    schemas, components = schemas_of(shapes)
    examples = msgspec.json.decode(EXAMPLES.read_bytes()) if EXAMPLES.exists() else {}
    remaining = iter(schemas[1:])
    paths: dict[str, Schema] = {}
    for route in public_routes:
        path = re.sub(r":[^}]+}", "}", route.path)
        paths.setdefault(path, {})[route.method.lower()] = _operation(route, remaining, examples)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Cube",
            "version": cube.__version__,
            "description": ABOUT,
            "license": {"name": "MIT"},
        },
        "servers": [{"url": "/", "description": "The node that returned this document"}],
        "tags": [{"name": name, "description": text} for name, text in _TAGS.items()],
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": {
                str(status): _error_response(status)
                for status in sorted({s for s, _ in CODES.values()})
            },
            "headers": {
                name: {"description": text, "schema": schema}
                for name, (text, schema) in ANSWER_HEADERS.items()
            },
            "parameters": _shared_parameters(),
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer", "description": "An API token"}
            },
        },
    }


# Handler declarations


def name_of(route: Route) -> str:
    return str(getattr(route.answer, "__name__", ""))


def response_types(route: Route) -> list[object]:
    """Return the JSON response types of a route. Raise TypeError if it declares no response."""
    return_type = get_type_hints(route.answer)["return"]
    options = (return_type,) if get_origin(return_type) is Reply else get_args(return_type)
    body_types = [get_args(option)[0] for option in options if get_origin(option) is Reply]
    if not body_types and not route.media and 204 not in route.statuses:
        raise TypeError(
            f"{route.method} {route.path}: let {name_of(route)} return Reply[…], with the type of its "
            "JSON, or give the route media=, the media type of its answer"
        )
    return body_types


def request_body_types(route: Route) -> dict[str, object]:
    """Return a route's request body types, by media type."""
    if route.body is None or isinstance(route.body, dict):
        return dict(route.body or {})
    return {JSON: route.body}


def sentences_of(route: Route) -> tuple[str, str]:
    """Split the handler's docstring into its first sentence and the rest.

    Raise TypeError if the handler has no docstring.
    """
    text = inspect.getdoc(route.answer)
    if not text:
        raise TypeError(
            f"{route.method} {route.path}: give {name_of(route)} a docstring; its first sentence tells "
            "users what the operation does, such as: List jobs."
        )
    first, _, rest = text.replace("\n", " ").partition(". ")
    return first.removesuffix("."), rest.strip()


# Parts of the document


def _operation(route: Route, schemas: Iterator[Schema], examples: dict[str, Any]) -> Schema:
    """Build a route's operation object, consuming its schemas from the front of `schemas`."""
    summary, more = sentences_of(route)
    example = examples.get(name_of(route), {})
    bodies = {media: {"schema": next(schemas)} for media in request_body_types(route)}
    answers = [next(schemas) for _ in response_types(route)]
    is_open = route.role is Role.OPEN
    operation: Schema = {
        "operationId": name_of(route),
        "summary": summary,
        "description": " ".join(
            filter(None, (more, "" if is_open else f"Requires role {route.role}."))
        ),
        "tags": [_tag(route)],
        "security": [] if is_open else [{"token": [route.role.value]}],
        "parameters": list(_parameters(route)),
    }
    if bodies:
        if "body" in example:
            bodies[example.get("media", JSON)]["example"] = example["body"]
        operation["requestBody"] = {"required": not route.may_lack_body, "content": bodies}
    operation["responses"] = {
        str(status): _success(route, status, answers, example) for status in route.statuses
    }
    operation["responses"] |= {
        str(status): {"$ref": f"#/components/responses/{status}"}
        for status in sorted(_error_statuses(route))
    }
    return {key: value for key, value in operation.items() if value or key == "security"}


def _tag(route: Route) -> str:
    if not route.path.startswith("/v1/") and route.path != "/metrics":
        return _BOOK
    noun = route.path.split("/")[2] if route.path.startswith("/v1/") else ""
    return noun if noun in _TAGS else "cluster"


def _parameters(route: Route) -> Iterator[Schema]:
    for noun, name in re.findall(r"/([\w-]+)/{(\w+)", route.path):
        yield {"$ref": f"#/components/parameters/path.{path_key(noun, name)}"}
    noun = next(part for part in reversed(route.path.split("/")) if not part.startswith("{"))
    for name in sorted(route.query):
        yield _parameter("query", name, *query_parameter(noun, name))
    for name in sorted(route.parameters - route.query):
        yield {"$ref": f"#/components/parameters/{name}"}
    headers = ["Idempotency-Key"] if route.kind is Kind.WRITE else []
    headers += ["If-Match", "If-None-Match"] if route.versioned else []
    headers += ["Last-Event-ID"] if route.media == EVENTS else []
    for name in headers:
        yield {"$ref": f"#/components/parameters/{name}"}


def _parameter(place: str, name: str, text: str, schema: Schema) -> Schema:
    result: Schema = {"name": name, "in": place, "description": text, "schema": schema}
    if place == "path":
        result["required"] = True
    if schema.get("type") == "array":
        result |= {"style": "form", "explode": False}
    return result


def _shared_parameters() -> Schema:
    shared = {
        name: _parameter("query", name, *query_parameter("", name))
        for name in READ_PARAMETERS | PAGE_PARAMETERS
    }
    shared |= {
        name: _parameter("header", name, *definition) for name, definition in HEADERS.items()
    }
    for key, definition in PATHS.items():
        shared[f"path.{key}"] = _parameter("path", key.rpartition(".")[2], *definition)
    return dict(sorted(shared.items()))


def _success(route: Route, status: int, answers: list[Schema], example: dict[str, Any]) -> Schema:
    response: Schema = {
        "description": HTTPStatus(status).phrase,
        "headers": {name: {"$ref": f"#/components/headers/{name}"} for name in ANSWER_HEADERS},
    }
    content: Schema = {}
    if status == HTTPStatus.NOT_MODIFIED:
        pass
    elif route.media:
        content = {"schema": _SSE if route.media == EVENTS else {"type": "string"}}
    elif answers:
        content = {"schema": answers[0] if len(answers) == 1 else {"anyOf": answers}}
    if content and example.get("status") == status:
        content["example"] = example["answer"]
    if content:
        response["content"] = dict.fromkeys((route.media or JSON).split(" or "), content)
    return response


def _error_statuses(route: Route) -> set[int]:
    statuses = {400, 403, 421, 500, *_ERROR_STATUSES[route.kind]}
    if route.role is not Role.OPEN:
        statuses.add(401)
    if "{" in route.path or route.query or route.body:  # the request may refer to a resource
        statuses |= {404, 409}
    if route.versioned:
        statuses.add(412)
    if route.method != "GET":  # an invalid body, or a body where none is expected
        statuses |= {408, 413, 415, 422}
    if _FORWARDED_ROUTES.fullmatch(route.path):
        statuses.add(502)
    return statuses


def _error_response(status: int) -> Schema:
    codes = {code: title for code, (code_status, title) in CODES.items() if code_status == status}
    schema = {
        "allOf": [{"$ref": f"{REF}ProblemView"}, {"properties": {"code": {"enum": sorted(codes)}}}]
    }
    response: Schema = {
        "description": "\n".join(f"- `{code}`: {title}" for code, title in codes.items()),
        "content": {PROBLEM_JSON: {"schema": schema}},
    }
    if status in (429, 503):
        response["headers"] = {
            "Retry-After": {"description": "Seconds", "schema": {"type": "integer"}}
        }
    return response
