"""A client for the cluster's image registry, which every agent serves under /v2/.

Source: opencontainers/distribution-spec, "Pushing".
"""

import contextlib
import http.client
import urllib.parse
from collections.abc import Callable, Iterator, Mapping

import msgspec

from cube.client.errors import ApiProblem, ClientError, NoAgent
from cube.client.transport import Address, Request, Transport
from cube.model.images.repository import BUILD_HEADER
from cube.model.views.answers import ProblemView

PIECE_BYTES = 1 << 20
TEXT_BYTES_MAX = 64 * 1024  # maximum bytes read from an error response; only one line is shown
ATTEMPTS = 3  # number of upload attempts per blob, in case the receiving node stops responding
# the same error codes as in the rest of the API
_CODES = {401: "unauthenticated", 403: "forbidden"}
# HTTP status codes that justify a retry, possibly on another node. 404 means that the node has no
# record of the upload.
_RETRYABLE_STATUSES = frozenset({404, 408, 416, 429, 500, 502, 503, 504})


class Answered(msgspec.Struct, frozen=True):
    """A response from the image registry.

    `at` is the agent that responded. If the request started an upload, that agent holds the upload.
    """

    at: Address
    status: int
    headers: http.client.HTTPMessage
    body: bytes  # truncated to TEXT_BYTES_MAX

    def problem(self) -> ApiProblem:
        return registry_error(self.status, self.body)


class _Error(msgspec.Struct, frozen=True):
    code: str = ""
    message: str = ""


class _Errors(msgspec.Struct, frozen=True):
    errors: tuple[_Error, ...]


def registry_error(status: int, body: bytes) -> ApiProblem:
    """Convert a registry error response to an ApiProblem."""
    with contextlib.suppress(msgspec.MsgspecError):
        return ApiProblem(msgspec.json.decode(body, type=ProblemView))
    detail = f"the cluster responded with HTTP status {status}"
    code = _CODES.get(status, "registry")
    with contextlib.suppress(msgspec.MsgspecError):
        if found := msgspec.json.decode(body, type=_Errors).errors:
            detail = found[0].message or found[0].code or detail
    return _problem(status, detail, code)


def _problem(status: int, detail: str, code: str = "registry") -> ApiProblem:
    view = ProblemView(type="about:blank", title="Refused", status=status, detail=detail, code=code)
    return ApiProblem(view)


def is_retryable(status: int) -> bool:
    return status in _RETRYABLE_STATUSES


def read_chunks(read: Callable[[int], bytes], size_bytes: int) -> Iterator[bytes]:
    """Yield `size_bytes` bytes in chunks. Raise ConnectionAbortedError if the input ends early."""
    while size_bytes:
        piece = read(min(size_bytes, PIECE_BYTES))
        if not piece:
            raise ConnectionAbortedError("unexpected end of data")
        size_bytes -= len(piece)
        yield piece


def path_of(location: str) -> str:
    """Return the path and query of a Location header.

    The host is dropped, because the client may reach the agent at a different address.
    """
    parts = urllib.parse.urlsplit(location)
    return urllib.parse.urlunsplit(("", "", parts.path, parts.query, ""))


class ClusterRegistry:
    """A registry client that is not thread-safe. All methods may raise ApiProblem or NoAgent."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport

    def check(self) -> None:
        """Check that the user may access the registry."""
        reply = self._ask("GET", "/v2/")
        if reply.status >= 400:
            raise reply.problem()

    def check_push(self, repository: str) -> None:
        """Check that the user may push, by starting an upload and cancelling it."""
        upload = self._ask("POST", f"/v2/{repository}/blobs/uploads/")
        if upload.status != 202:
            raise upload.problem()
        self._ask("DELETE", path_of(upload.headers.get("Location", "")), at=upload.at)

    def has_image(self, repository: str, reference: str) -> bool:
        return self._has(f"/v2/{repository}/manifests/{reference}")

    def digest_at(self, repository: str, tag: str) -> str:
        """Return the digest that a tag has, or "" if the cluster does not show one."""
        reply = self._ask("HEAD", f"/v2/{repository}/manifests/{tag}", headers={"Accept": "*/*"})
        return reply.headers.get("Docker-Content-Digest", "") if reply.status == 200 else ""

    def get(self, path: str, bytes_max: int) -> bytes:
        """Return the first `bytes_max` bytes of a manifest or a blob."""
        reply = self._ask("GET", path, headers={"Accept": "*/*"}, bytes_max=bytes_max)
        if reply.status != 200:
            raise reply.problem()
        return reply.body

    def has_blob(self, repository: str, digest: str) -> bool:
        return self._has(f"/v2/{repository}/blobs/{digest}")

    def _has(self, path: str) -> bool:
        reply = self._ask("HEAD", path, headers={"Accept": "*/*"})
        if reply.status not in (200, 404):
            raise reply.problem()
        return reply.status == 200

    def put_blob(
        self, repository: str, digest: str, size_bytes: int, pieces: Callable[[], Iterator[bytes]]
    ) -> None:
        """Upload a blob with retries. `pieces` is called once per attempt to get the data."""
        for attempt in range(1, ATTEMPTS + 1):
            try:
                upload = self._ask("POST", f"/v2/{repository}/blobs/uploads/")
                if upload.status != 202:
                    raise upload.problem()
                target = path_of(upload.headers.get("Location", ""))
                target += f"{'&' if '?' in target else '?'}digest={digest}"
                headers = {
                    "Content-Type": "application/octet-stream",
                    "Content-Length": str(size_bytes),
                }
                reply = self._ask("PUT", target, pieces(), headers, upload.at)
                if reply.status == 201:
                    return
                raise reply.problem()
            except ApiProblem as problem:
                if attempt == ATTEMPTS or not is_retryable(problem.status):
                    raise
            except ClientError:
                if attempt == ATTEMPTS:
                    raise

    def put_manifest(
        self,
        repository: str,
        reference: str,
        media_type: str,
        data: bytes,
        *,
        is_build: bool = False,
    ) -> str:
        """Upload a manifest and return the cluster's warning, or "" if there is none."""
        headers = {"Content-Type": media_type, "Content-Length": str(len(data))}
        if is_build:
            headers[BUILD_HEADER] = "1"
        path = f"/v2/{repository}/manifests/{reference}"
        reply = self._ask("PUT", path, iter([data]), headers)
        if reply.status != 201:
            raise reply.problem()
        return warning_of(reply.headers)

    def _ask(
        self,
        method: str,
        path: str,
        body: Iterator[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
        at: Address | None = None,
        bytes_max: int = TEXT_BYTES_MAX,
    ) -> Answered:
        request = Request(method, path, {}, body, dict(headers or {}), fresh=False)
        try:
            where, connection, response = self.transport.forward(request, at)
            try:
                return Answered(where, response.status, response.headers, response.read(bytes_max))
            finally:
                connection.close()
        except (OSError, http.client.HTTPException) as error:
            address = str(at or self.transport.first)
            raise NoAgent([(address, f"the connection was lost ({error})")]) from None


def warning_of(headers: http.client.HTTPMessage) -> str:
    """Return the text of a `Warning: 299 - "text"` header (RFC 7234), or "" if there is none."""
    _, _, text = headers.get("Warning", "").partition('"')
    return text.rpartition('"')[0].replace('\\"', '"')
