"""The API's error codes, and the mapping from internal errors to them.

Handlers raise a Problem, which cube.api.boundary turns into application/problem+json. No other code
builds error responses.
"""

import re
from collections.abc import Iterable, Mapping
from urllib.parse import quote, unquote

import msgspec
from aiohttp import web

from cube.model.errors import BadConfig, CubeError, DriverFailed, OutcomeUnknown, Unavailable
from cube.model.outcome import Rejected, RejectReason
from cube.model.parsing.tree_reader import closest_name
from cube.model.spelling import JOB_FILE, Spelling
from cube.model.views.answers import ProblemError, ProblemView
from cube.ports.blob_parts import DiskFailed

RETRY_AFTER_S = 1  # longer than an election takes, so that a client finds a leader when it retries

# Maps each code to (status, title). The codes are part of the API, because scripts branch on them.
CODES: Mapping[str, tuple[int, str]] = {
    "bad_request": (400, "Malformed request"),
    "unknown_parameter": (400, "Unknown query parameter"),
    "bad_parameter": (400, "Invalid query parameter"),
    "bad_body": (400, "Unreadable body"),
    "unauthenticated": (401, "Authentication required"),
    "forbidden": (403, "Permission denied"),
    "node_removed": (403, "Node removed from the cluster"),
    "foreign_origin": (403, "Cross-site request"),
    "not_found": (404, "Not found"),
    "no_route": (404, "Unknown route"),
    "method_not_allowed": (405, "Method not allowed"),
    "body_timeout": (408, "Timed out while reading the body"),
    "refused": (409, "Conflict with the cluster's state"),
    "ambiguous": (409, "Ambiguous name"),
    "key_reused": (409, "Idempotency key already used for another request"),
    "limit": (409, "Cluster limit reached"),
    "not_leader": (409, "This node is not the leader"),
    "conflict": (412, "Version does not match"),
    "too_large": (413, "Body too large"),
    "unsupported_media_type": (415, "Unsupported content type"),
    "unsupported_encoding": (415, "Compressed bodies are not supported"),
    "misdirected": (421, "Request for a different host"),
    "invalid": (422, "Invalid request"),
    "invalid_job": (422, "Invalid job"),
    "too_many_streams": (429, "Too many open streams and blocking queries"),
    "internal": (500, "Internal error"),
    "not_built": (501, "Not implemented yet"),
    "driver_failed": (502, "The node's driver failed"),
    "unavailable": (503, "Temporarily unavailable; nothing was changed"),
    "not_joined": (503, "This node has not joined a cluster yet"),
    "not_ready": (503, "This node is not ready"),
    "behind": (503, "This node has not reached the requested index"),
    "overloaded": (503, "This node is overloaded"),
    "node_unreachable": (503, "The node is not responding"),
    "repository_slow": (503, "The list of backups is still being read"),
    "disk_failed": (507, "The node's disk is full or failed"),
    "outcome_unknown": (504, "Outcome unknown: the change may or may not have been made"),
}

_CODE_BY_REJECT_REASON: Mapping[RejectReason, str] = {
    RejectReason.NOT_FOUND: "not_found",
    RejectReason.CONFLICT: "conflict",
    RejectReason.KEY_REUSED: "key_reused",
    RejectReason.REFUSED: "refused",
    RejectReason.INVALID: "invalid",
    RejectReason.LIMIT: "limit",
    RejectReason.STALE_TERM: "unavailable",
    RejectReason.FORBIDDEN: "forbidden",
    RejectReason.INTERNAL: "internal",
}

_BY_STATUS = {
    400: "bad_request",
    404: "no_route",
    405: "method_not_allowed",
    413: "too_large",
    415: "unsupported_media_type",
}


class Problem(Exception):
    """An error response. `code` is a key of CODES, and `actor` is the rejected caller, if known."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        hint: str = "",
        errors: tuple[ProblemError, ...] = (),
        leader: str | None = None,
        candidates: tuple[str, ...] = (),
        headers: Mapping[str, str] | None = None,
        actor: str = "",
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.status, self.title = CODES[code]
        self.detail = detail
        self.hint = hint
        self.errors = errors
        self.leader = leader
        self.candidates = candidates
        self.actor = actor
        self.headers = dict(headers or {})
        if self.status == 503 and "Retry-After" not in self.headers:
            self.headers["Retry-After"] = str(RETRY_AFTER_S)

    def view(self, request_id: str) -> ProblemView:
        return ProblemView(
            type=f"urn:cube:problem:{self.code}",
            title=self.title,
            status=self.status,
            detail=self.detail,
            code=self.code,
            hint=self.hint,
            errors=self.errors,
            request_id=request_id,
            leader=msgspec.UNSET if self.leader is None else self.leader,
            candidates=self.candidates or msgspec.UNSET,
        )


# Neither aiohttp nor browsers can read the body of a rejected WebSocket handshake, so the problem
# is also sent in this header.
PROBLEM_HEADER = "X-Cube-Problem"
# length limit for each message before URL quoting, because headers must be small
_SHORT_CHARS_MAX = 1_000


class _ProblemSummary(msgspec.Struct, frozen=True):
    code: str
    detail: str
    hint: str = ""


def encode_problem_header(problem: Problem) -> str:
    """Encode a problem as the value of the `PROBLEM_HEADER` header."""
    detail, hint = problem.detail[:_SHORT_CHARS_MAX], problem.hint[:_SHORT_CHARS_MAX]
    return quote(msgspec.json.encode(_ProblemSummary(problem.code, detail, hint)))


def decode_problem_header(text: str) -> Problem | None:
    """Decode a problem from the X-Cube-Problem header, or return None if the value is invalid."""
    try:
        short = msgspec.json.decode(unquote(text), type=_ProblemSummary)
        return Problem(short.code, short.detail, hint=short.hint)
    except msgspec.MsgspecError, KeyError, RecursionError:
        return None


def problem_of(error: CubeError | web.HTTPException) -> Problem:
    """Convert an expected error into the Problem that the API responds with."""
    match error:
        case DiskFailed():  # the error is permanent, so do not suggest a retry
            return Problem("disk_failed", _error_message(error))
        case Unavailable():
            hint = "wait a few seconds and try again (cube status shows the quorum)"
            return Problem("unavailable", _error_message(error), hint=hint)
        case OutcomeUnknown():
            return Problem(
                "outcome_unknown",
                _error_message(error),
                hint="send it again with the same Idempotency-Key, to any node; it is applied only once",
            )
        case DriverFailed(code="too_many_sessions"):
            return Problem("too_many_streams", error.message, headers={"Retry-After": "5"})
        # the task is frozen, or it has exited but the state does not show it yet
        case DriverFailed(code="not_running" | "paused"):
            return Problem("refused", error.message)
        case DriverFailed(code="no_such_file"):
            return Problem("not_found", error.message)
        case DriverFailed():
            return Problem("driver_failed", error.message)
        case BadConfig():
            return job_problem(error)
        case web.HTTPException():
            return _http_problem(error)
        case _:
            return Problem("bad_request", str(error))


def _error_message(error: Exception) -> str:
    return str(error) or "the node gave no reason"


def _http_problem(error: web.HTTPException) -> Problem:
    code = _BY_STATUS.get(error.status, "bad_request" if error.status < 500 else "internal")
    detail = error.text or error.reason
    headers: dict[str, str] = {}
    hint = ""
    if isinstance(error, web.HTTPMethodNotAllowed):
        allowed = ", ".join(sorted(error.allowed_methods))
        headers["Allow"] = allowed
        detail = f"this route does not support {error.method}"
        hint = f"use {allowed}"
    elif error.status == 404:
        detail = "unknown path"
        hint = "GET /v1/status, or see docs/reference/api.md for all routes"
    elif error.status == 413:
        detail = "the body is too large for this route"
    return Problem(code, detail, hint=hint, headers=headers)


def refused(rejected: Rejected) -> Problem:
    """Return the Problem for a command that the state machine rejected."""
    code = _CODE_BY_REJECT_REASON[rejected.reason]
    # Do not pass on the original message. It describes a bug, and the node that applied the command
    # has already logged it.
    if code == "internal":
        return Problem(
            "internal", "the command failed because of a bug in Cube; nothing was changed"
        )
    return Problem(code, rejected.message)


def job_problem(
    error: BadConfig, code: str = "invalid_job", spelling: Spelling = JOB_FILE
) -> Problem:
    """Return one Problem that lists all of a job's validation errors."""
    errors = tuple(
        ProblemError(pointer_of(item.path), item.problem, spelling.path(item.path), item.hint)
        for item in error.errors
    )
    first = errors[0]
    more = f" (and {len(errors) - 1} more)" if len(errors) > 1 else ""
    return Problem(code, f"{first.path}: {first.detail}{more}", hint=first.hint, errors=errors)


def invalid(key: str, problem: str) -> Problem:
    """Return the Problem for an invalid value of the body's field `key`."""
    return Problem("invalid", f"{key}: {problem}", errors=(ProblemError(f"/{key}", problem, key),))


_PATH_PART = re.compile(r'"((?:\\.|[^"\\])*)"|\[(\d+)\]|([^.\[\]"]+)')


def pointer_of(path: str) -> str:
    """Convert a path such as `groups.web.checks[0].prt` into a JSON pointer (RFC 6901).

    The pointer to the whole document is "".
    """
    if path.startswith("("):  # a pseudo-path such as "(file)"
        return ""
    parts = (quoted or index or bare for quoted, index, bare in _PATH_PART.findall(path))
    return "".join("/" + part.replace("~", "~0").replace("/", "~1") for part in parts)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a hint that suggests a similar known name, or "" if there is none."""
    near = closest_name(word, known)
    return f"did you mean {near}?" if near else ""
