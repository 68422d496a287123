"""/ui/: the dashboard. All its pages are one document, whose script reads the address.

Files are read once, when the agent starts; nothing that a request says becomes a path. The document names
them below a folder that is called like their content, so a browser keeps them for ever and never mixes two
releases.
"""

from __future__ import annotations

import functools
import gzip
import hashlib
import re
from pathlib import Path

from aiohttp import hdrs, web

from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.security.browsers import connect_sources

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
# No modules of the first page: those come when somebody opens a chart or a terminal.
_LATER = re.compile(r"vendor/(uplot|xterm)|boot")
_IN_RELEASE = re.compile(r"(@[0-9a-f]{16})/(.+)")
_FOR_EVER = "public, max-age=31536000, immutable"


def _release() -> str:
    """@ and a hash of all files."""
    content = hashlib.sha256()
    for name, (body, _) in _FILES.items():
        content.update(f"{name}\0{len(body)}\0".encode() + body)
    return f"@{content.hexdigest()[:16]}"


_RELEASE = _release()


def _document() -> bytes:
    """index.html with the folder's name, and all modules that the first page needs: the browser asks for
    them at once, and not for each after it has read the one before."""
    modules = (name for name in _FILES if name.endswith(".js") and not _LATER.match(name))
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
    """A file of a release, or the page of a job, task, node …, whatever it is called."""
    asked = _IN_RELEASE.fullmatch(call.path("path"))
    if asked is None:
        return await show_page(call)
    release, name = asked.groups()
    if name not in _FILES:
        raise Problem("not_found", "unknown file of the dashboard")
    body, content_type = _FILES[name]
    # A page that was opened before an upgrade may ask for a file late: it gets today's.
    return _answer(call, body, content_type, _FOR_EVER if release == _RELEASE else "no-cache")


def _answer(call: Call, body: bytes, content_type: str, keep: str) -> web.Response:
    others = call.api.pages.others(call.api.cluster.node_id())
    headers = {
        "Content-Type": content_type,
        "Content-Security-Policy": CONTENT_SECURITY_POLICY.format(connect=connect_sources(others)),
        "Referrer-Policy": "no-referrer",
        "Cache-Control": keep,
        "Vary": "Accept-Encoding",
    }
    if "gzip" in call.request.headers.get(hdrs.ACCEPT_ENCODING, ""):
        headers["Content-Encoding"] = "gzip"
        body = _packed(body)
    return web.Response(body=body, headers=headers)


@functools.lru_cache(maxsize=len(_FILES) + 1)
def _packed(body: bytes) -> bytes:
    return gzip.compress(body, mtime=0)
