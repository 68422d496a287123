"""Reading request bodies: bounded in bytes and time, of a declared type, decoded strictly."""

from __future__ import annotations

import asyncio
import enum
import re
from collections.abc import Callable
from typing import Annotated, TypeVar, get_args, get_type_hints

import msgspec
from aiohttp import web

from cube.api.call import JSON, Call, Kind
from cube.api.errors import Problem, did_you_mean, job_problem
from cube.api.security.auth import Role
from cube.model.errors import BadConfig
from cube.model.views.answers import ProblemError

T = TypeVar("T")


def within(lowest: int, highest: int | None = None) -> msgspec.Meta:
    """Of a number, for cube.api.openapi.document: the handler checks it, in a sentence."""
    top = {} if highest is None else {"maximum": highest}
    return msgspec.Meta(extra_json_schema={"minimum": lowest, **top})


# `10m`, or seconds.
Duration = Annotated[
    str | int | float, msgspec.Meta(extra_json_schema={"$ref": "#/components/schemas/Duration"})
]

_AT = re.compile(r"^(?P<what>.*?)(?: - at `\$(?P<where>[^`]*)`)?$", re.DOTALL)
_UNKNOWN_FIELD = re.compile(r"unknown field `(?P<field>.*)`")
_WHERE_PART = re.compile(r"\.([A-Za-z0-9_-]+)|\[(\d+|\.\.\.)\]")
DETAIL_CHARS_MAX = 300
# Of routes that ask for no token: a request for a certificate with all names of a host has 6 KiB.
OPEN_BODY_BYTES_MAX = 16 << 10


def media_type(call: Call) -> str:
    """Of the body; "" when the client did not say."""
    header = call.request.headers.get("Content-Type", "")
    return header.partition(";")[0].strip().lower()


def check_media_type(call: Call, *accepted: str) -> str:
    found = media_type(call)
    if found not in accepted:
        raise Problem(
            "unsupported_media_type",
            f"this route does not accept {found[:64]!r}"
            if found
            else "the body has no Content-Type",
            hint=f"send Content-Type: {' or '.join(accepted)}",
        )
    return found


async def read_body(call: Call, bytes_max: int | None = None) -> bytes:
    """The whole body. Raises Problem: compressed, too large, too slow, cut off."""
    request, settings = call.request, call.api.settings
    limit = settings.body_bytes_max if bytes_max is None else bytes_max
    if call.route.role is Role.OPEN:
        limit = min(limit, OPEN_BODY_BYTES_MAX)
    encoding = request.headers.get("Content-Encoding", "identity").strip().lower()
    if encoding != "identity":
        raise Problem(
            "unsupported_encoding", f"Content-Encoding {encoding[:32]!r} is not supported"
        )
    too_large = Problem("too_large", f"the body is larger than {limit} bytes")
    if request.content_length is not None and request.content_length > limit:
        raise too_large
    try:
        async with asyncio.timeout(settings.body_timeout_ms / 1000):
            data = await _received(request, limit)
    except TimeoutError:
        raise Problem(
            "body_timeout",
            f"the body was incomplete after {settings.body_timeout_ms / 1000:g}s",
            headers={"Connection": "close"},
        ) from None
    except web.RequestPayloadError as error:
        raise Problem("bad_body", f"the body is incomplete or malformed: {error}") from None
    if data is None:
        raise too_large
    return data


async def _received(request: web.Request, bytes_max: int) -> bytes | None:
    """None as soon as it is longer, whatever it says of its length."""
    data = bytearray()
    async for piece in request.content.iter_any():
        data += piece
        if len(data) > bytes_max:
            return None
    return bytes(data)


async def read_nothing(call: Call) -> bytes:
    """For routes whose body says nothing: empty, or an empty JSON object."""
    data = await read_body(call)
    if data.strip() not in (b"", b"{}", b"null"):
        raise Problem("invalid", "this route does not accept a body")
    return data


async def read_json(call: Call, shape: type[T]) -> tuple[T, bytes]:
    """The body as a value of `shape`, and its bytes. Where all keys have defaults, nothing is a body too.
    Raises Problem."""
    route = call.route
    assert route.kind is Kind.PEER or route.body == shape, f"say body={shape} in cube/api/routes.py"
    if not route.may_lack_body:
        check_media_type(call, JSON)
    data = await read_body(call)
    if route.may_lack_body:
        if not data.strip():
            return shape(), data
        check_media_type(call, JSON)
    return decode_json(data, shape), data


def tree_of(data: bytes, parse: Callable[[bytes], object]) -> object:
    """The tree of a text. Raises Problem: it is none."""
    try:
        return parse(data)
    except BadConfig as error:
        raise job_problem(error, "bad_body") from None


def decode_json(data: bytes, shape: type[T]) -> T:
    try:
        return msgspec.json.decode(data, type=shape)
    except msgspec.ValidationError as error:
        raise _invalid(str(error), shape) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        text = str(error)[:DETAIL_CHARS_MAX]
        raise Problem("bad_body", f"invalid JSON: {text}") from None


def _invalid(message: str, shape: object) -> Problem:
    """msgspec's sentence as a pointer and a sentence."""
    match = _AT.match(message[:DETAIL_CHARS_MAX])
    assert match is not None
    what = match["what"].replace("`", "'")
    pointer = ""
    for key, index in _WHERE_PART.findall(match["where"] or ""):
        pointer += f"/{key or index}"
    hint = ""
    unknown = _UNKNOWN_FIELD.search(match["what"])
    if unknown is not None:
        field = unknown["field"]
        pointer = f"{pointer}/{field.replace('~', '~0').replace('/', '~1')}"
        known = getattr(shape, "__struct_fields__", ())
        hint = did_you_mean(field, known) or f"expected one of: {', '.join(known)}"
        what = f"unknown key {field!r}"
    elif "enum value" in what:
        hint = _choices(shape, pointer[1:])
    path = pointer[1:].replace("/", ".")
    return Problem(
        "invalid", f"{path}: {what}" if path else what, hint=hint,
        errors=(ProblemError(pointer, what, path, hint),),
    )  # fmt: skip


def _choices(shape: object, key: str) -> str:
    """The values that this field of `shape` may have."""
    type_ = get_type_hints(shape).get(key) if isinstance(shape, type) else None
    for one in (type_, *get_args(type_)):
        if isinstance(one, type) and issubclass(one, enum.Enum):
            return f"expected one of: {', '.join(str(choice.value) for choice in one)}"
    return ""
