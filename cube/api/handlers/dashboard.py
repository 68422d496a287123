"""Serve the dashboard at /ui/. All pages share one HTML document, whose script routes by URL.

Files are read once at startup, so request data never becomes a file system path. Asset URLs contain
a hash of the content, so browsers can cache them forever and never mix two releases.
"""

import functools
import gzip
import hashlib
import re
from pathlib import Path

from aiohttp import hdrs, web

from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.security.browsers import connect_sources
from cube.model.network.ingress import DASHBOARD_HEADER

_FOLDER = Path(__file__).parents[1] / "web"
_TYPES = {
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
}
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src {connect}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_FILES = {
    path.relative_to(_FOLDER).as_posix(): (path.read_bytes(), _TYPES[path.suffix])
    for path in sorted(_FOLDER.rglob("*"))
    if path.suffix in _TYPES
}
# These modules are not preloaded. The chart and terminal libraries load on demand.
_NOT_PRELOADED = re.compile(r"vendor/(uplot|xterm)|boot")
_ASSET_PATH = re.compile(r"(@[0-9a-f]{16})/(.+)")
_CACHE_FOREVER = "public, max-age=31536000, immutable"


def _release() -> str:
    """Return "@" followed by a hash of all dashboard files."""
    content = hashlib.sha256()
    for name, (body, _) in _FILES.items():
        content.update(f"{name}\0{len(body)}\0".encode() + body)
    return f"@{content.hexdigest()[:16]}"


_RELEASE = _release()


def _document() -> bytes:
    """Return index.html with the release hash and preload links filled in.

    Preloading lets the browser fetch the first page's modules in parallel instead of one after
    another.
    """
    modules = (name for name in _FILES if name.endswith(".js") and not _NOT_PRELOADED.match(name))
    links = "\n".join(
        f'<link rel="modulepreload" href="/ui/{_RELEASE}/{name}">' for name in modules
    )
    text = (_FOLDER / "index.html").read_text()
    return text.replace("/ui/@/", f"/ui/{_RELEASE}/").replace("<!--modules-->", links).encode()


_DOCUMENT = _document()


async def go_to_dashboard(call: Call) -> web.StreamResponse:
    return web.Response(status=302, headers={"Location": "/ui/"})


async def show_page(call: Call) -> web.StreamResponse:
    return _answer(call, _DOCUMENT, "text/html; charset=utf-8", "no-cache")


async def show_file(call: Call) -> web.StreamResponse:
    """Serve a dashboard file, or the HTML document for any other path, such as a job's page."""
    match = _ASSET_PATH.fullmatch(call.path("path"))
    if match is None:
        return await show_page(call)
    release, name = match.groups()
    if name not in _FILES:
        raise Problem("not_found", "unknown dashboard file")
    body, content_type = _FILES[name]
    # A page opened before an upgrade may request an old file. Serve the current version, uncached.
    return _answer(call, body, content_type, _CACHE_FOREVER if release == _RELEASE else "no-cache")


def _answer(call: Call, body: bytes, content_type: str, cache_control: str) -> web.Response:
    # The site's visitors are not told the nodes' addresses. Its name leads to another node instead.
    is_site = DASHBOARD_HEADER in call.request.headers
    others = () if is_site else call.api.pages.others(call.api.cluster.node_id())
    headers = {
        "Content-Type": content_type,
        "Content-Security-Policy": CONTENT_SECURITY_POLICY.format(connect=connect_sources(others)),
        "Referrer-Policy": "no-referrer",
        "Cache-Control": cache_control,
        "Vary": "Accept-Encoding",
    }
    if "gzip" in call.request.headers.get(hdrs.ACCEPT_ENCODING, ""):
        headers["Content-Encoding"] = "gzip"
        body = _gzipped(body)
    return web.Response(body=body, headers=headers)


@functools.lru_cache(maxsize=len(_FILES) + 1)
def _gzipped(body: bytes) -> bytes:
    return gzip.compress(body, mtime=0)
