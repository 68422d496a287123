"""Format registry errors with the JSON and codes of the distribution specification.

The registry's routes raise ordinary Problems, which cube.api.boundary converts using this module.
See "Error Codes" in opencontainers/distribution-spec.
"""

from collections.abc import Mapping

import msgspec
from aiohttp import web

from cube.api.errors import Problem

ROOT = "/v2/"  # responses under this path follow the distribution specification
VERSION = {"Docker-Distribution-API-Version": "registry/2.0"}  # older engines require this header
BASIC = 'Basic realm="cube"'

_STATUS: Mapping[str, int] = {
    "BLOB_UNKNOWN": 404,
    "BLOB_UPLOAD_INVALID": 416,
    "BLOB_UPLOAD_UNKNOWN": 404,
    "DENIED": 403,
    "DIGEST_INVALID": 400,
    "MANIFEST_BLOB_UNKNOWN": 404,
    "MANIFEST_INVALID": 400,
    "MANIFEST_UNKNOWN": 404,
    "NAME_INVALID": 400,
    "NAME_UNKNOWN": 404,
    "SIZE_INVALID": 400,
    "UNSUPPORTED": 405,
}
# Codes for errors raised by other layers, by HTTP status. UNKNOWN and UNAVAILABLE come from Docker,
# because the specification has no codes for server errors.
_CODES = {
    401: "UNAUTHORIZED",
    403: "DENIED",
    408: "BLOB_UPLOAD_INVALID",
    409: "DENIED",
    412: "DENIED",
    413: "MANIFEST_INVALID",
    421: "DENIED",
    422: "MANIFEST_INVALID",
    429: "TOOMANYREQUESTS",
    500: "UNKNOWN",
    503: "UNAVAILABLE",
    504: "UNAVAILABLE",
    507: "UNAVAILABLE",
}


class Refusal(Problem):
    """A registry error. `word` is an error code from the distribution specification."""

    def __init__(
        self, word: str, detail: str, headers: Mapping[str, str] | None = None, status: int = 0
    ) -> None:
        super().__init__("bad_request", detail, headers=headers)
        self.word = word
        self.status = status or _STATUS[word]


class _Error(msgspec.Struct, frozen=True):
    code: str
    message: str
    detail: dict[str, str]


def is_registrys(request: web.BaseRequest) -> bool:
    return request.path.startswith(ROOT)


def answer_refusal(request: web.Request, problem: Problem) -> web.Response:
    """Return a problem as a registry error response.

    Engines show users only the message, so the login hint is appended to it.
    """
    word = (
        problem.word if isinstance(problem, Refusal) else _CODES.get(problem.status, "UNSUPPORTED")
    )
    message = problem.detail
    hint = problem.hint
    headers = {**VERSION, **problem.headers}
    if problem.status == 401:
        host = request.headers.get("Host", "")
        message += f"; try: docker login {host} with any user name and an API token as the password"
        hint = ""
        headers["WWW-Authenticate"] = BASIC
    error = _Error(word, message, {"hint": hint} if hint else {})
    return web.Response(
        status=problem.status,
        body=msgspec.json.encode({"errors": [error]}),
        content_type="application/json",
        headers=headers,
    )
