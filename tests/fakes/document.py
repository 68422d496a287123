"""Checks that every API response in a test conforms to /v1/openapi.json."""

import functools
from typing import Any
from urllib.parse import quote

import jsonschema_rs
import msgspec
from aiohttp import web

from cube.api.openapi.document import document
from cube.api.routes import ROUTES

_GZIP = b"\x1f\x8b"
_NAME = "urn:cube:api"


@functools.cache
def api_document() -> dict[str, Any]:
    """Return the OpenAPI document as a client would receive it."""
    decoded: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(document(ROUTES)))
    return decoded


@functools.cache
def validator(pointer: str) -> jsonschema_rs.Validator:
    """Return a validator for the schema at this JSON pointer in the OpenAPI document."""
    return jsonschema_rs.Draft202012Validator(
        {"$ref": f"{_NAME}#{quote(pointer)}"}, registry=_registry(), validate_formats=True
    )


@functools.cache
def _registry() -> jsonschema_rs.Registry:
    """Return a schema registry for the OpenAPI document, cached so that it is parsed only once."""
    return jsonschema_rs.Registry([(_NAME, api_document())], draft=jsonschema_rs.Draft202012)


def faults(pointer: str, value: object) -> list[str]:
    return [
        f"{error.instance_path}: {error.message[:300]}"
        for error in validator(pointer).iter_errors(value)
    ]


def escaped(path: str) -> str:
    return path.replace("~", "~0").replace("/", "~1")


def response_violations(method: str, path: str, status: int, media: str, body: bytes) -> list[str]:
    """Return the ways in which a response violates the OpenAPI document.

    `path` is the path template as it appears in the document.
    """
    responses = api_document()["paths"][path][method.lower()]["responses"]
    if str(status) not in responses:
        return [f"{status} is not among {', '.join(responses)}: {body[:300]!r}"]
    place = f"/paths/{escaped(path)}/{method.lower()}/responses/{status}"
    answer = responses[str(status)]
    if "$ref" in answer:
        place, answer = (
            f"/components/responses/{status}",
            api_document()["components"]["responses"][str(status)],
        )
    content = answer.get("content", {})
    if not content:
        return [f"{status} has a body: {body[:300]!r}"] if body else []
    if media not in content:
        return [f"{media} is not among {', '.join(content)}"]
    if not media.endswith(("/json", "+json")):
        return []
    return faults(f"{place}/content/{escaped(media)}/schema", msgspec.json.decode(body))


async def check_response(request: web.Request, response: web.StreamResponse) -> None:
    """Record any ways in which the response violates the OpenAPI document.

    The violations are stored in the aiohttp application. This function is an on_response_prepare
    handler.
    """
    if request.transport is None or request.transport.is_closing():
        return  # the client has disconnected
    resource = request.match_info.route.resource
    path = "" if resource is None else resource.canonical
    if (
        request.method.lower() not in api_document()["paths"].get(path, {})
        or response.status == 304
    ):
        return
    body = response.body if isinstance(response, web.Response) else b""
    # Compression happens after this point, so the body is still uncompressed. The exception is the
    # OpenAPI document, which is compressed in advance.
    if isinstance(body, bytes | None) and not (body or b"").startswith(_GZIP):
        found = response_violations(
            request.method, path, response.status, response.content_type, body or b""
        )
        request.app[FAULTS].extend(
            f"{request.method} {request.path_qs}: {fault}" for fault in found
        )


FAULTS = web.AppKey("faults", list[str])
