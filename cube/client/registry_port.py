"""A loopback proxy through which the local Docker Engine pushes to the cluster's registry.

Docker Engine does not require TLS for registries in 127.0.0.0/8. The proxy forwards each request to
the cluster with the user's token and keeps statistics on the transfer.
"""

import http.client
import json
import re
import socket
import threading
import urllib.parse
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import msgspec

from cube.client.client import Client
from cube.client.errors import ApiProblem, NoAgent
from cube.client.registry import (
    PIECE_BYTES,
    TEXT_BYTES_MAX,
    is_retryable,
    path_of,
    read_chunks,
    registry_error,
    warning_of,
)
from cube.client.transport import Address, Request
from cube.local_users import is_own
from cube.model.images.manifests import MANIFEST_BYTES_MAX
from cube.model.images.repository import BUILD_HEADER, digest_of

# long enough for a hexadecimal chunk size; HTTP chunk extensions are not used in practice
CHUNK_LINE_BYTES_MAX = 64
TLS_HANDSHAKE = b"\x16"  # first byte of a TLS handshake record (RFC 8446, 5.1)
_BLOB = re.compile(r"/v2/(.+)/blobs/(sha256:[0-9a-f]{64})")
_MANIFEST = re.compile(r"/v2/(.+)/manifests/[^/]+")
_UPLOAD = re.compile(r"/v2/(.+)/blobs/uploads/[^?]*")
_REQUEST_HEADERS = (
    "Accept",
    "Content-Type",
    "Content-Length",
    "Content-Range",
    "Range",
    "User-Agent",
)
_RESPONSE_HEADERS = (
    "Content-Type",
    "Content-Length",
    "Content-Range",
    "Range",
    "Docker-Content-Digest",
    "Docker-Distribution-Api-Version",
    "Docker-Upload-Uuid",
    "Link",
    "Warning",
    "Retry-After",
    "OCI-Chunk-Min-Length",
    "OCI-Subject",
)


class Passed(msgspec.Struct):
    """Statistics for an image push that is in progress."""

    is_build: bool = False  # see PushImage
    asked: int = 0  # number of requests from the engine
    sent_bytes: int = 0
    sent: set[str] = msgspec.field(default_factory=set)  # digests of uploaded blobs
    # digests of blobs that the cluster already had
    there: set[str] = msgspec.field(default_factory=set)
    manifest: bytes = b""  # the most recently uploaded manifest
    warning: str = ""
    refused: ApiProblem | NoAgent | None = None  # the most recent error
    is_final: bool = False  # True if retrying cannot fix the error

    @property
    def digest(self) -> str:
        """Return the image's digest, once it has been pushed."""
        return digest_of(self.manifest)

    @property
    def layers(self) -> dict[str, int]:
        """Return a mapping from the digest of each layer in the manifest to its size.

        The mapping is empty for an image index.
        """
        try:
            found = json.loads(self.manifest).get("layers", ())
            return {str(layer["digest"]): int(layer["size"]) for layer in found}
        except ValueError, TypeError, KeyError, AttributeError:
            return {}


class RegistryPort:
    """A context manager that runs the registry proxy.

    `make_client` is called once for each connection from the engine.
    """

    def __init__(self, make_client: Callable[[], Client]) -> None:
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.make_client = make_client
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.05,), daemon=True
        )

    @property
    def port(self) -> int:
        return int(self._server.server_address[1])

    def begin(self, *, is_build: bool = False) -> Passed:
        """Start collecting statistics for a new push, and return the statistics object."""
        self._server.passed = Passed(is_build)
        return self._server.passed

    def __enter__(self) -> RegistryPort:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    # do not wait for handler threads on close, because the Docker Engine keeps its connections open
    block_on_close = False
    make_client: Callable[[], Client]

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.passed = Passed()
        self.lock = threading.Lock()
        # maps each upload path to the agent that holds the upload
        self.homes: dict[str, Address] = {}

    def verify_request(self, request: object, client_address: object) -> bool:
        """Accept connections only from this user and root, because the proxy uses the user's token."""
        assert isinstance(request, socket.socket)
        return is_own(request)

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore broken connections, since the Docker Engine retries the affected requests."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Server

    def setup(self) -> None:
        super().setup()
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._client = self.server.make_client()
        self._transport = self._client.registry().transport

    def finish(self) -> None:
        self._client.close()
        super().finish()

    def handle_one_request(self) -> None:
        """Answer a TLS handshake with an HTTP error, and handle other requests normally.

        Engines with containerd's image store try TLS first, and fall back to HTTP if they get an
        HTTP response. Source: containerd, core/remotes/docker, NewHTTPFallback.
        """
        if self.rfile.peek(1)[:1] == TLS_HANDSHAKE:  # type: ignore[attr-defined]
            self.close_connection = True
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
            return
        super().handle_one_request()

    def log_message(self, *_: object) -> None:
        """Suppress request logging, since the user sees a progress display instead."""

    def _serve(self) -> None:
        if not self.path.startswith("/v2/") or self._is_from_page():
            self.close_connection = True
            self._respond(403, b"")
            return
        passed = self.server.passed
        with self.server.lock:
            passed.asked += 1
        path = urllib.parse.urlsplit(self.path).path
        is_manifest = _MANIFEST.fullmatch(path) is not None
        if is_manifest and self.command == "HEAD":
            # Some engines would skip a manifest that exists, but each push has to be recorded.
            self._respond(404, b"")
            return
        body = _Body(self, passed, is_manifest=is_manifest)
        headers = {
            name: ", ".join(found)
            for name in _REQUEST_HEADERS
            if (found := self.headers.get_all(name))
        }
        if passed.is_build:
            headers[BUILD_HEADER] = "1"
        request = Request(
            self.command, self.path, {}, iter(body) if body.is_there else None, headers, fresh=False
        )
        try:
            at, connection, response = self._transport.forward(request, self.server.homes.get(path))
        except (OSError, http.client.HTTPException, NoAgent) as error:
            # The Docker Engine will retry the layer upload, and the retry is sent to another agent.
            self.server.homes.pop(path, None)
            where = str(self._client.address)
            passed.refused = error if isinstance(error, NoAgent) else NoAgent([(where, str(error))])
            self.close_connection = True
            self._respond(503, b"")
            return
        try:
            self.close_connection = self.close_connection or not body.is_whole
            self._forward_response(path, at, response, body)
        finally:
            connection.close()

    def _is_from_page(self) -> bool:
        """Return True if the request comes from a web page rather than from a Docker Engine.

        See cube.api.security.browsers.check_browser.
        """
        is_other = self.headers.get("Host") != f"127.0.0.1:{self.server.server_address[1]}"
        return is_other or "Origin" in self.headers or "Sec-Fetch-Site" in self.headers

    def _forward_response(
        self, path: str, at: Address, response: http.client.HTTPResponse, body: _Body
    ) -> None:
        status = response.status
        if status >= 400 and self.command != "HEAD" and status != 404:
            self._forward_error(status, response.read(TEXT_BYTES_MAX))
            return
        location = path_of(response.headers.get("Location", ""))
        if status == 202 and location:
            self.server.homes[urllib.parse.urlsplit(location).path] = at
        self._count(path, response, body)
        self.send_response(status)
        for name in _RESPONSE_HEADERS:
            if (value := response.headers.get(name)) is not None:
                self.send_header(name, value)
        if location:
            self.send_header("Location", location)
        is_empty = self.command == "HEAD" or status in (204, 304)
        if response.headers.get("Content-Length") is None and not is_empty:
            self.close_connection = True
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        while not is_empty and (piece := response.read(PIECE_BYTES)):
            self.wfile.write(piece)

    def _forward_error(self, status: int, text: bytes) -> None:
        """Record an error and forward it to the engine.

        Status 401 is changed to 403, so that the engine does not ask the user to log in.
        """
        passed = self.server.passed
        passed.refused = registry_error(status, text)
        passed.is_final = not is_retryable(status)
        self._respond(403 if status == 401 else status, text)

    def _respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def _count(self, path: str, response: http.client.HTTPResponse, body: _Body) -> None:
        passed = self.server.passed
        status = response.status
        query = urllib.parse.parse_qs(urllib.parse.urlsplit(self.path).query)
        with self.server.lock:
            if status == 200 and (blob := _BLOB.fullmatch(path)):
                passed.there.add(blob[2])
            elif status == 201 and _UPLOAD.fullmatch(path):
                self.server.homes.pop(path, None)
                if "mount" in query:
                    passed.there.add(query["mount"][0])
                elif "digest" in query:
                    passed.sent.add(query["digest"][0])
            elif status == 201 and body.kept:
                passed.manifest = bytes(body.kept)
                passed.warning = warning_of(response.headers)


for _method in ("GET", "HEAD", "POST", "PATCH", "PUT", "DELETE"):
    setattr(_Handler, f"do_{_method}", _Handler._serve)


class _Body:
    """A request body that is streamed from the Docker Engine.

    If the body is a manifest, a copy is saved in `kept`.
    """

    def __init__(self, handler: _Handler, passed: Passed, *, is_manifest: bool) -> None:
        self._handler = handler
        self._passed = passed
        self._is_manifest = is_manifest
        self._is_chunked = "chunked" in handler.headers.get("Transfer-Encoding", "").lower()
        length = handler.headers.get("Content-Length", "0")
        self._size_bytes = int(length) if length.isdecimal() else 0
        self.is_there = self._is_chunked or self._size_bytes > 0
        self.is_whole = not self.is_there
        self.kept = bytearray()

    def __iter__(self) -> Iterator[bytes]:
        read = self._handler.rfile
        pieces = _chunks(read) if self._is_chunked else read_chunks(read.read1, self._size_bytes)
        for piece in pieces:
            if self._is_manifest and len(self.kept) < MANIFEST_BYTES_MAX:
                self.kept += piece
            yield piece
            if not self._is_manifest:
                with self._handler.server.lock:
                    self._passed.sent_bytes += len(piece)
        self.is_whole = True


def _chunks(stream: Any) -> Iterator[bytes]:
    """Yield the data of a chunked body (RFC 9112). Raise ConnectionAbortedError if it is truncated."""
    while True:
        line = stream.readline(CHUNK_LINE_BYTES_MAX).partition(b";")[0].strip()
        if not re.fullmatch(rb"[0-9a-fA-F]{1,15}", line):
            raise ConnectionAbortedError("unexpected end of data")
        size = int(line, 16)
        yield from read_chunks(stream.read, size)
        stream.readline(CHUNK_LINE_BYTES_MAX)
        if size == 0:
            return
