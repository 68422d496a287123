"""A registry's port on loopback, for the Docker Engine of this machine.

Engines take 127.0.0.0/8 for a registry that needs no TLS. Each request is passed on to the cluster with
the user's token, and what has passed is counted.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import socket
import threading
import urllib.parse
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import msgspec

from cube.client.client import Client
from cube.client.errors import ApiProblem, NoAgent
from cube.client.registry import (
    PIECE_BYTES,
    TEXT_BYTES_MAX,
    in_pieces,
    may_pass,
    path_of,
    refusal,
    warning_of,
)
from cube.client.transport import Address, Request
from cube.model.images.manifests import MANIFEST_BYTES_MAX

CHUNK_LINE_BYTES_MAX = 64  # a size in hex and its extensions, which nobody sends
TLS_HANDSHAKE = b"\x16"  # what its first record begins with (RFC 8446, 5.1)
_BLOB = re.compile(r"/v2/(.+)/blobs/(sha256:[0-9a-f]{64})")
_MANIFEST = re.compile(r"/v2/(.+)/manifests/[^/]+")
_UPLOAD = re.compile(r"/v2/(.+)/blobs/uploads/[^?]*")
_ASKED = ("Accept", "Content-Type", "Content-Length", "Content-Range", "Range", "User-Agent")
_TOLD = (
    "Content-Type", "Content-Length", "Content-Range", "Range", "Docker-Content-Digest",
    "Docker-Distribution-Api-Version", "Docker-Upload-Uuid", "Link", "Warning", "Retry-After",
    "OCI-Chunk-Min-Length", "OCI-Subject",
)  # fmt: skip


class Passed(msgspec.Struct):
    """What has passed for one image, so far."""

    asked: int = 0  # requests
    sent_bytes: int = 0
    sent: set[str] = msgspec.field(default_factory=set)  # digests of blobs
    there: set[str] = msgspec.field(default_factory=set)  # that the cluster had
    manifest: bytes = b""  # the last one
    warning: str = ""
    refused: ApiProblem | NoAgent | None = None  # the last one
    is_final: bool = False  # trying again does not help

    @property
    def layers(self) -> dict[str, int]:
        """Size by digest, as the manifest says; empty for an index."""
        try:
            found = json.loads(self.manifest).get("layers", ())
            return {str(layer["digest"]): int(layer["size"]) for layer in found}
        except (ValueError, TypeError, KeyError, AttributeError):
            return {}


class RegistryPort:
    """Open from start to end of `with`. `make_client`: one for each connection of the engine."""

    def __init__(self, make_client: Callable[[], Client]) -> None:
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.make_client = make_client
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.05,), daemon=True
        )

    @property
    def port(self) -> int:
        return int(self._server.server_address[1])

    def begin(self) -> Passed:
        """What passes from now on is counted there."""
        self._server.passed = Passed()
        return self._server.passed

    def __enter__(self) -> RegistryPort:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False  # the engine keeps its connections open
    make_client: Callable[[], Client]

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.passed = Passed()
        self.lock = threading.Lock()
        self.homes: dict[str, Address] = {}  # path of an upload: the agent that has it

    def verify_request(self, request: object, client_address: object) -> bool:
        """The port lends the user's token: other users of this machine get nothing of it."""
        assert isinstance(client_address, tuple)
        return is_trusted(int(client_address[1]), self.server_address[1])

    def handle_error(self, request: object, client_address: object) -> None:
        """A connection that broke off is the engine's to begin again."""


def is_trusted(port: int, own_port: int) -> bool:
    """The other end is root's, as the engine is, or this user's. True where the system does not say."""
    lines: list[str] = []
    for table in ("tcp", "tcp6"):  # sockets of IPv6 reach ports of IPv4 too
        with contextlib.suppress(OSError):
            lines += Path("/proc/net", table).read_text().splitlines()[1:]
    ends = (f"0100007F:{port:04X}", f"0100007F:{own_port:04X}")
    for words in map(str.split, lines):
        if words[1].endswith(ends[0]) and words[2].endswith(ends[1]):
            owner, inode = int(words[7]), int(words[9])
            # Without an inode its program has gone, and the owner is 0 whoever it was.
            return inode != 0 and owner in (0, os.getuid())
    return not lines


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
        """Engines with containerd's image store try TLS first, and go on without it when they are answered
        in HTTP. Source: containerd, core/remotes/docker, NewHTTPFallback."""
        if self.rfile.peek(1)[:1] == TLS_HANDSHAKE:  # type: ignore[attr-defined]
            self.close_connection = True
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
            return
        super().handle_one_request()

    def log_message(self, *_: object) -> None:
        """Nothing: the user sees what has passed."""

    def _serve(self) -> None:
        if not self.path.startswith("/v2/") or self._is_from_page():
            self.close_connection = True
            self._answer(403, b"")
            return
        passed = self.server.passed
        with self.server.lock:
            passed.asked += 1
        path = urllib.parse.urlsplit(self.path).path
        body = _Body(self, passed, is_manifest=_MANIFEST.fullmatch(path) is not None)
        headers = {
            name: ", ".join(found) for name in _ASKED if (found := self.headers.get_all(name))
        }
        request = Request(
            self.command, self.path, {}, iter(body) if body.is_there else None, headers, fresh=False
        )
        try:
            at, connection, response = self._transport.pass_on(request, self.server.homes.get(path))
        except (OSError, http.client.HTTPException, NoAgent) as error:
            # The engine begins the layer again, through another agent then.
            self.server.homes.pop(path, None)
            where = str(self._client.address)
            passed.refused = error if isinstance(error, NoAgent) else NoAgent([(where, str(error))])
            self.close_connection = True
            self._answer(503, b"")
            return
        try:
            self.close_connection = self.close_connection or not body.is_whole
            self._tell(path, at, response, body)
        finally:
            connection.close()

    def _is_from_page(self) -> bool:
        """Of any site, in a browser of this user: see cube.api.security.browsers.check_browser.
        No engine is one."""
        is_other = self.headers.get("Host") != f"127.0.0.1:{self.server.server_address[1]}"
        return is_other or "Origin" in self.headers or "Sec-Fetch-Site" in self.headers

    def _tell(
        self, path: str, at: Address, response: http.client.HTTPResponse, body: _Body
    ) -> None:
        status = response.status
        if status >= 400 and self.command != "HEAD" and status != 404:
            self._refuse(status, response.read(TEXT_BYTES_MAX))
            return
        location = path_of(response.headers.get("Location", ""))
        if status == 202 and location:
            self.server.homes[urllib.parse.urlsplit(location).path] = at
        self._count(path, response, body)
        self.send_response(status)
        for name in _TOLD:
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

    def _refuse(self, status: int, text: bytes) -> None:
        """An engine that is told 401 would ask its user for a login."""
        passed = self.server.passed
        passed.refused = refusal(status, text)
        passed.is_final = not may_pass(status)
        self._answer(403 if status == 401 else status, text)

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def _count(self, path: str, response: http.client.HTTPResponse, body: _Body) -> None:
        passed, status = self.server.passed, response.status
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
    """What the engine sends with a request, passed on as it comes. `kept`: a manifest."""

    def __init__(self, handler: _Handler, passed: Passed, *, is_manifest: bool) -> None:
        self._handler, self._passed = handler, passed
        self._is_manifest = is_manifest
        self._is_chunked = "chunked" in handler.headers.get("Transfer-Encoding", "").lower()
        length = handler.headers.get("Content-Length", "0")
        self._size_bytes = int(length) if length.isdecimal() else 0
        self.is_there = self._is_chunked or self._size_bytes > 0
        self.is_whole = not self.is_there
        self.kept = bytearray()

    def __iter__(self) -> Iterator[bytes]:
        read = self._handler.rfile
        pieces = _chunks(read) if self._is_chunked else in_pieces(read.read1, self._size_bytes)
        for piece in pieces:
            if self._is_manifest and len(self.kept) < MANIFEST_BYTES_MAX:
                self.kept += piece
            yield piece
            if not self._is_manifest:
                with self._handler.server.lock:
                    self._passed.sent_bytes += len(piece)
        self.is_whole = True


def _chunks(stream: Any) -> Iterator[bytes]:
    """Of a chunked body (RFC 9112). Raises ConnectionAbortedError."""
    while True:
        line = stream.readline(CHUNK_LINE_BYTES_MAX).partition(b";")[0].strip()
        if not re.fullmatch(rb"[0-9a-fA-F]{1,15}", line):
            raise ConnectionAbortedError("ended early")
        size = int(line, 16)
        yield from in_pieces(stream.read, size)
        stream.readline(CHUNK_LINE_BYTES_MAX)
        if size == 0:
            return
