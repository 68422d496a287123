"""An S3 server with just enough for restic and pgBackRest, which counts and delays requests.

It checks no signature. Like S3, it lists at most 1,000 keys in one answer.
"""

import asyncio
import bisect
import collections
import contextlib
import hashlib
import json
import os
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from aiohttp import web

PAGE_KEYS = 1_000
_MODIFIED = {"ETag": '"0"', "Last-Modified": "Fri, 01 Jan 2027 00:00:00 GMT"}
_NO_KEY = (
    "<Error><Code>NoSuchKey</Code><Message>The specified key does not exist.</Message></Error>"
)


class Bucket:
    """A handle on a running server, whose repository is in `directory`."""

    def __init__(self, home: Path, host: str, port: int) -> None:
        self.address = f"s3:http://{host}:{port}/backups"
        self.directory = home / "backups"
        self.port = port
        self._home = home

    def delay(self, seconds: float) -> None:
        (self._home / "delay.new").write_text(str(seconds))
        (self._home / "delay.new").rename(self._home / "delay")

    @contextlib.contextmanager
    def counting(self) -> Iterator[collections.Counter[str]]:
        """Yield a counter that gets the block's requests, such as `GET index`, when it ends."""
        counts: collections.Counter[str] = collections.Counter()
        with (self._home / "requests").open() as log:
            log.seek(0, os.SEEK_END)
            yield counts
            counts.update(log.read().splitlines())


@contextlib.contextmanager
def counting_bucket(home: Path, host: str = "127.0.0.1", pem: bytes = b"") -> Iterator[Bucket]:
    """Run the server in a process of its own, with its files in the new directory `home`.

    With `pem`, which holds a certificate and its key, the server speaks TLS.
    """
    (home / "backups").mkdir(parents=True)
    if pem:
        (home / "tls.pem").write_bytes(pem)
    (home / "requests").touch()
    with socket.create_server((host, 0)) as listener:
        bucket = Bucket(home, host, listener.getsockname()[1])
        bucket.delay(0)
        argv = sys.executable, "-P", __file__, json.dumps([str(home), listener.fileno()])
        with subprocess.Popen(argv, pass_fds=[listener.fileno()]) as server:
            try:
                yield bucket
            finally:
                server.kill()


def _unchunked(body: bytes) -> bytes:
    """Decode the aws-chunked encoding: SIZE;SIGNATURE, and the data, each ended by CR LF."""
    pieces, at = [], 0
    while True:
        end = body.index(b"\r\n", at)
        if not (size := int(body[at:end].partition(b";")[0], 16)):
            return b"".join(pieces)
        pieces.append(body[end + 2 : end + 2 + size])
        at = end + size + 4


class _Server:
    def __init__(self, home: Path) -> None:
        self._home = home
        self._root = home / "backups"
        self._log = (home / "requests").open("a", buffering=1)
        self._keys: dict[str, list[str]] = {}  # by prefix, as of a listing's first page

    async def answer(self, request: web.Request) -> web.StreamResponse:
        key = request.match_info["key"].removeprefix("/")
        is_listing = not key and request.method == "GET" and "location" not in request.query
        kind = (request.query.get("prefix", "") if is_listing else key).partition("/")[0]
        self._log.write(f"{'LIST' if is_listing else request.method} {kind}\n")
        body = await request.read()
        await asyncio.sleep(float((self._home / "delay").read_text()))
        if is_listing:
            return self._list(request)
        if not key:
            return web.Response(text="<LocationConstraint></LocationConstraint>")
        return self._file(request, self._root / key, body)

    def _file(self, request: web.Request, path: Path, body: bytes) -> web.Response:
        if request.method == "PUT":
            if request.headers.get("x-amz-content-sha256", "").startswith("STREAMING"):
                body = _unchunked(body)
            path.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=self._home, delete=False) as file:
                file.write(body)
            os.rename(file.name, path)
            return web.Response(headers={"ETag": f'"{hashlib.md5(body).hexdigest()}"'})
        if request.method == "DELETE":
            path.unlink(missing_ok=True)
            return web.Response(status=204)
        if not path.is_file():
            return web.Response(status=404, text=_NO_KEY)
        data = path.read_bytes()
        if "Range" not in request.headers:
            return web.Response(body=data, headers=_MODIFIED)
        part, first = data[request.http_range], request.http_range.start
        extent = {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(data)}"}
        return web.Response(status=206, body=part, headers=_MODIFIED | extent)

    def _list(self, request: web.Request) -> web.Response:
        prefix = request.query.get("prefix", "")
        after = request.query.get("continuation-token", "")
        if not after:
            self._keys[prefix] = self._find(prefix, request.query.get("delimiter", ""))
        first = bisect.bisect(self._keys[prefix], after)
        page = self._keys[prefix][first : first + PAGE_KEYS]
        text = "<ListBucketResult><Name>backups</Name>"
        is_truncated = first + PAGE_KEYS < len(self._keys[prefix])
        text += f"<IsTruncated>{json.dumps(is_truncated)}</IsTruncated>"
        if is_truncated:
            text += f"<NextContinuationToken>{page[-1]}</NextContinuationToken>"
        for key in page:
            with contextlib.suppress(FileNotFoundError):
                text += self._entry(key)
        return web.Response(text=text + "</ListBucketResult>")

    def _find(self, prefix: str, delimiter: str) -> list[str]:
        """Return the keys with this prefix. The only delimiter that works is a slash."""
        folder = prefix[: prefix.rfind("/") + 1]
        keys = []
        for top, directories, files in (self._root / folder).walk():
            parent = f"{top}/".removeprefix(f"{self._root}/")
            keys += (parent + name for name in files)
            if delimiter:
                keys += (f"{parent}{name}/" for name in directories)
                break
        return sorted(key for key in keys if key.startswith(prefix))

    def _entry(self, key: str) -> str:
        if key.endswith("/"):
            return f"<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"
        size = os.stat(f"{self._root}/{key}").st_size
        modified = "<LastModified>2027-01-01T00:00:00.000Z</LastModified>"
        return f"<Contents><Key>{key}</Key><Size>{size}</Size>{modified}</Contents>"


if __name__ == "__main__":
    directory, descriptor = json.loads(sys.argv[1])
    application = web.Application(client_max_size=1 << 30)
    application.router.add_route("*", "/backups{key:.*}", _Server(Path(directory)).answer)
    tls = None
    if (pem_file := Path(directory, "tls.pem")).exists():
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(pem_file)
    listener = socket.socket(fileno=descriptor)
    web.run_app(application, sock=listener, ssl_context=tls, print=None, access_log=None)
