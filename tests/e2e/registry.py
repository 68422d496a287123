"""A test image registry. It listens on loopback, where Docker does not require TLS."""

import base64
import contextlib
import gzip
import hashlib
import http.server
import io
import json
import platform
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

_UNKNOWN = b'{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}'
_UNAUTHORIZED = b'{"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}'
_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
_CONFIG = "application/vnd.docker.container.image.v1+json"
_LAYER = "application/vnd.docker.image.rootfs.diff.tar.gzip"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
NATIVE = _ARCHITECTURES.get(platform.machine(), platform.machine())
_APPLETS = ("sh", "cat", "sleep", "echo")


class Registry:
    """An in-memory image registry.

    `address` is the prefix for image names in this registry. `pulled` lists the requested
    references in order. If `login` is set to `user:password`, requests must carry those
    credentials.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.login = ""
        self.gzip_level = 1
        self.pulled: list[str] = []
        # Maps each URL path to the media type and body of its response.
        self._responses: dict[str, tuple[str, bytes]] = {}

    def push(
        self,
        name: str,
        tag: str,
        content: str,
        user: str = "",
        architecture: str = "",
        top: bytes = b"",
    ) -> str:
        """Tag a new image whose /version file holds `content`, and return its digest.

        A different `user` yields a different image with the same layer. An `architecture` changes
        only the image's label, not its programs. `top` is the archive of a second layer.
        """
        layers = [_layer(content, self.address), *filter(None, [top])]
        config = json.dumps(
            {
                "architecture": architecture or NATIVE,
                "os": "linux",
                "config": {"Cmd": ["sh"], "Env": ["PATH=/bin"], "User": user},
                "rootfs": {"type": "layers", "diff_ids": [_digest(layer) for layer in layers]},
            }
        ).encode()
        packed = [gzip.compress(layer, self.gzip_level, mtime=0) for layer in layers]
        manifest = json.dumps(
            {
                "schemaVersion": 2,
                "mediaType": _MANIFEST,
                "config": self._blob(name, _CONFIG, config),
                "layers": [self._blob(name, _LAYER, blob) for blob in packed],
            }
        ).encode()
        for reference in (tag, _digest(manifest)):
            self._responses[f"/v2/{name}/manifests/{reference}"] = _MANIFEST, manifest
        return _digest(manifest)

    def push_variants(self, name: str, tag: str, *architectures: str) -> None:
        """Tag a new multi-platform image whose /version file holds each variant's architecture."""
        parts = []
        for one in architectures:
            digest = self.push(name, tag, one, architecture=one)
            size = len(self._responses[f"/v2/{name}/manifests/{digest}"][1])
            described = {"mediaType": _MANIFEST, "size": size, "digest": digest}
            parts.append(described | {"platform": {"os": "linux", "architecture": one}})
        index = json.dumps({"schemaVersion": 2, "mediaType": _LIST, "manifests": parts}).encode()
        for reference in (tag, _digest(index)):
            self._responses[f"/v2/{name}/manifests/{reference}"] = _LIST, index

    def forget(self, name: str, reference: str) -> None:
        """Remove a tag or digest but keep the image's other references."""
        del self._responses[f"/v2/{name}/manifests/{reference}"]

    def _blob(self, name: str, media_type: str, data: bytes) -> dict[str, Any]:
        self._responses[f"/v2/{name}/blobs/{_digest(data)}"] = "application/octet-stream", data
        return {"mediaType": media_type, "size": len(data), "digest": _digest(data)}

    def answer(self, path: str, authorization: str) -> tuple[int, str, bytes]:
        expected = f"Basic {base64.b64encode(self.login.encode()).decode()}"
        if self.login and authorization != expected:
            return 401, "application/json", _UNAUTHORIZED
        if path == "/v2/":
            return 200, "application/json", b"{}"
        if "/manifests/" in path:
            self.pulled.append(path.rpartition("/")[2])
        media_type, body = self._responses.get(path, ("", b""))
        return (200, media_type, body) if media_type else (404, "application/json", _UNKNOWN)


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def _layer(content: str, origin: str) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as tar:

        def add(name: str, data: bytes, mode: int) -> None:
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), mode
            tar.addfile(entry, io.BytesIO(data))

        add("version", content.encode(), 0o644)
        # Tests share one Docker Engine, so each registry's images and layers must be unique.
        add("origin", origin.encode(), 0o644)
        # This binary comes from the busybox-static package.
        add("bin/busybox", Path("/bin/busybox").read_bytes(), 0o755)
        for applet in _APPLETS:
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return buffer.getvalue()


@contextlib.contextmanager
def registry(same: Registry | None = None) -> Iterator[Registry]:
    """Serve a new registry, or the `same` one again in another network namespace."""
    port = int(same.address.rpartition(":")[2]) if same else 0

    class Answer(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        # containerd tries TLS first, and falls back only if the error has a status line.
        default_request_version = "HTTP/1.0"

        def do_GET(self) -> None:
            status, media_type, body = served.answer(
                self.path, self.headers.get("Authorization", "")
            )
            self.send_response(status)
            self.send_header("Content-Type", media_type)
            self.send_header("Content-Length", str(len(body)))
            if status == 401:
                self.send_header("WWW-Authenticate", 'Basic realm="test"')
            elif media_type in (_MANIFEST, _LIST):
                self.send_header("Docker-Content-Digest", _digest(body))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        do_HEAD = do_GET  # noqa: N815 - the name that http.server looks for

        def log_message(self, *_: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", port), Answer) as server:
        server.daemon_threads = True
        served = same or Registry(f"127.0.0.1:{server.server_port}")
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield served
        # Shut the server down, or its thread would busy-loop on a closed socket for the rest of the
        # test run.
        finally:
            server.shutdown()
            thread.join()


@contextlib.contextmanager
def empty_registry() -> Iterator[str]:
    """Run an empty registry and yield its address, for use as an image name prefix."""
    with registry() as served:
        yield served.address
