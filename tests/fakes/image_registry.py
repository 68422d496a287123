"""An in-memory stand-in for the cluster's /v2/ registry that can reject or abort pushes."""

import contextlib
import hashlib
import re
import threading
import urllib.parse
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_MANIFEST = re.compile(r"/v2/(.+)/manifests/([^/]+)")
_BLOB = re.compile(r"/v2/(.+)/blobs/(sha256:[0-9a-f]+)")
_UPLOAD = re.compile(r"/v2/(.+)/blobs/uploads/([0-9]*)")


class ImageRegistry(ThreadingHTTPServer):
    """An HTTP server that accepts image pushes and can inject failures.

    If `refuse` is set, every write fails with that status and message. `broken` is the number of
    uploads to abort. While `gate` is cleared, uploads block and set `is_waiting`.
    """

    daemon_threads = True
    block_on_close = False

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.lock = threading.Lock()
        self.blobs: dict[str, bytes] = {}
        # Each value is a (media type, body) tuple.
        self.manifests: dict[tuple[str, str], tuple[str, bytes]] = {}
        self.uploads: dict[str, bytearray] = {}
        self.tokens: set[str] = set()
        self.warning = ""
        self.refuse: tuple[int, str] | None = None
        self.broken = 0
        self.received_bytes = 0
        self.gate, self.is_waiting = threading.Event(), threading.Event()
        self.gate.set()

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore errors caused by clients that disconnect."""


@contextlib.contextmanager
def image_registry() -> Iterator[ImageRegistry]:
    registry = ImageRegistry()
    thread = threading.Thread(target=registry.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield registry
    finally:
        registry.shutdown()
        registry.server_close()


def digest_of(data: bytes | bytearray) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # containerd tries TLS first, and falls back only if the error begins with a status line.
    default_request_version = "HTTP/1.1"
    server: ImageRegistry

    def log_message(self, *_: object) -> None:
        pass

    def _serve(self) -> None:
        parts = urllib.parse.urlsplit(self.path)
        query = dict(urllib.parse.parse_qsl(parts.query))
        self.server.tokens.add(self.headers.get("Authorization", ""))
        upload = _UPLOAD.fullmatch(parts.path)
        is_write = self.command in ("POST", "PATCH", "PUT")
        # The containerd store sends a layer with the final PUT, and the old store with PATCH.
        has_data = self.command in ("PATCH", "PUT") and self.headers.get("Content-Length") != "0"
        if upload and has_data and not self.server.gate.is_set():
            self.server.is_waiting.set()
            self.server.gate.wait()
        if upload and has_data and self.server.broken:
            self.server.broken -= 1
            self.rfile.read(1000)
            self.close_connection = True
            self.connection.close()
            return
        data = self._body()
        if is_write and self.server.refuse is not None:
            status, message = self.server.refuse
            self._answer(
                status, b'{"errors": [{"code": "DENIED", "message": "%s"}]}' % message.encode()
            )
        elif upload:
            self._upload(upload[1], upload[2], query, data)
        elif found := _BLOB.fullmatch(parts.path):
            blob = self.server.blobs.get(found[2])
            self._answer(404 if blob is None else 200, blob or b"")
        elif found := _MANIFEST.fullmatch(parts.path):
            self._manifest(found[1], found[2], data)
        else:
            self._answer(200 if parts.path == "/v2/" else 404, b"{}")

    do_GET = do_HEAD = do_POST = do_PATCH = do_PUT = do_DELETE = _serve  # noqa: N815

    def _body(self) -> bytes:
        if "chunked" not in self.headers.get("Transfer-Encoding", ""):
            return self.rfile.read(int(self.headers.get("Content-Length") or 0))
        data = bytearray()
        while size := int(self.rfile.readline(), 16):
            data += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return bytes(data)

    def _upload(self, repository: str, name: str, query: dict[str, str], data: bytes) -> None:
        server = self.server
        if self.command == "POST":
            with server.lock:
                name = str(len(server.uploads) + 1)
                server.uploads[name] = bytearray()
        elif name not in server.uploads:
            self._answer(404, b'{"errors": [{"code": "BLOB_UPLOAD_UNKNOWN"}]}')
            return
        whole = server.uploads[name]
        whole += data
        server.received_bytes += len(data)
        location = f"{server.address}/v2/{repository}/blobs/uploads/{name}?state=x"
        if self.command == "PUT":
            is_right = digest_of(whole) == query["digest"]
            if is_right:
                server.blobs[query["digest"]] = bytes(whole)
            headers = {"Docker-Content-Digest": digest_of(whole)}
            self._answer(201 if is_right else 400, b"", headers)
        else:
            self._answer(202, b"", {"Location": location, "Range": f"0-{max(len(whole) - 1, 0)}"})

    def _manifest(self, repository: str, reference: str, data: bytes) -> None:
        server = self.server
        if self.command == "PUT":
            kind = self.headers["Content-Type"]
            for name in (reference, digest_of(data)):
                server.manifests[repository, name] = kind, data
            more = {"Warning": f'299 - "{server.warning}"'} if server.warning else {}
            self._answer(201, b"", {"Docker-Content-Digest": digest_of(data), **more})
            return
        kind, found = server.manifests.get((repository, reference), ("", b""))
        headers = {"Content-Type": kind, "Docker-Content-Digest": digest_of(found)}
        self._answer(200 if found else 404, found, headers)

    def _answer(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)
