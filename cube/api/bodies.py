"""Read request bodies with size and time limits, check their media type, and decode them strictly."""

import asyncio
import enum
import re
from collections.abc import Callable
from typing import Annotated, get_args, get_type_hints

import msgspec
from aiohttp import web

from cube.api.call import JSON, Call, Kind
from cube.api.errors import Problem, did_you_mean, job_problem
from cube.api.security.auth import Role
from cube.model.errors import BadConfig
from cube.model.views.answers import ProblemError


def within(lowest: int, highest: int | None = None) -> msgspec.Meta:
    """Return metadata that documents a number's range in the OpenAPI document.

    The range is not enforced here. The handler checks it, to give a readable error message.
    """
    top = {} if highest is None else {"maximum": highest}
    return msgspec.Meta(extra_json_schema={"minimum": lowest, **top})


# A duration string such as `10m`, or a number of seconds.
Duration = Annotated[
    str | int | float, msgspec.Meta(extra_json_schema={"$ref": "#/components/schemas/Duration"})
]

_AT = re.compile(r"^(?P<what>.*?)(?: - at `\$(?P<where>[^`]*)`)?$", re.DOTALL)
_UNKNOWN_FIELD = re.compile(r"unknown field `(?P<field>.*)`")
_WHERE_PART = re.compile(r"\.([A-Za-z0-9_-]+)|\[(\d+|\.\.\.)\]")
DETAIL_CHARS_MAX = 300
# Body size limit for unauthenticated routes. A certificate request that lists all of a host's names
# takes 6 KiB.
OPEN_BODY_BYTES_MAX = 16 << 10


def media_type(call: Call) -> str:
    """Return the body's media type, or "" if the client did not send one."""
    header = call.request.headers.get("Content-Type", "")
    return header.partition(";")[0].strip().lower()


def check_media_type(call: Call, *accepted: str) -> str:
    actual = media_type(call)
    if actual not in accepted:
        raise Problem(
            "unsupported_media_type",
            f"this route does not accept {actual[:64]!r}"
            if actual
            else "the body has no Content-Type",
            hint=f"send Content-Type: {' or '.join(accepted)}",
        )
    return actual


async def read_body(call: Call, bytes_max: int | None = None) -> bytes:
    """Read the whole body. Raise Problem if it is compressed, too large, too slow or truncated."""
    request = call.request
    settings = call.api.settings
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
            data = await _read_limited(request, limit)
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


async def _read_limited(request: web.Request, bytes_max: int) -> bytes | None:
    """Read the body, or return None as soon as it exceeds `bytes_max`. The declared length is ignored."""
    data = bytearray()
    async for piece in request.content.iter_any():
        data += piece
        if len(data) > bytes_max:
            return None
    return bytes(data)


async def read_empty_body(call: Call) -> bytes:
    """Read a body that must be empty, `{}` or `null`, for routes that take no input."""
    data = await read_body(call)
    if data.strip() not in (b"", b"{}", b"null"):
        raise Problem("invalid", "this route does not accept a body")
    return data


async def read_json[T](call: Call, shape: type[T]) -> tuple[T, bytes]:
    """Return the JSON body decoded as `shape`, along with its raw bytes. May raise Problem.

    An empty body is accepted if every field has a default.
    """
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
    """Parse `data` into plain Python objects. Raise Problem if it is malformed."""
    try:
        return parse(data)
    except BadConfig as error:
        raise job_problem(error, "bad_body") from None


def decode_json[T](data: bytes, shape: type[T]) -> T:
    try:
        return msgspec.json.decode(data, type=shape)
    except msgspec.ValidationError as error:
        raise _validation_problem(str(error), shape) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        text = str(error)[:DETAIL_CHARS_MAX]
        raise Problem("bad_body", f"invalid JSON: {text}") from None


def _validation_problem(message: str, shape: object) -> Problem:
    """Convert a msgspec validation error into a Problem with a JSON pointer and a readable message."""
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
        "invalid",
        f"{path}: {what}" if path else what,
        hint=hint,
        errors=(ProblemError(pointer, what, path, hint),),
    )


def _choices(shape: object, key: str) -> str:
    """Return a hint listing the allowed values of the field `key` in `shape`.

    Return "" if the field is not an enum.
    """
    type_ = get_type_hints(shape).get(key) if isinstance(shape, type) else None
    for candidate in (type_, *get_args(type_)):
        if isinstance(candidate, type) and issubclass(candidate, enum.Enum):
            return f"expected one of: {', '.join(str(choice.value) for choice in candidate)}"
    return ""
