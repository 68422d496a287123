"""The handler for GET /v1/openapi.json. The generator is imported on first use, to keep startup fast."""

import asyncio
import functools
import gzip
import hashlib
from collections.abc import Callable, Iterable

import msgspec

from cube.api.call import JSON, Answer, Call, Reply, Route


def document_of(routes: Callable[[], Iterable[Route]]) -> Answer:
    """Return the handler that serves the OpenAPI document for `routes` and for the handler's own route."""

    @functools.cache
    def encoded() -> tuple[bytes, bytes, str]:
        """Return the document, its gzipped form and its ETag. All three are constant within a release."""
        from cube.api.openapi.document import document

        plain = msgspec.json.encode(document(routes()))
        return plain, gzip.compress(plain, mtime=0), f'"{hashlib.sha256(plain).hexdigest()[:16]}"'

    async def show_document(call: Call) -> Reply[dict[str, object]]:
        """Return this OpenAPI document."""
        plain, compressed, tag = await asyncio.to_thread(encoded)
        headers = {"ETag": tag, "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}
        if tag in call.request.headers.get("If-None-Match", ""):
            return Reply(status=304, headers=headers)
        if "gzip" in call.request.headers.get("Accept-Encoding", ""):
            packed = {"Content-Encoding": "gzip"}
            return Reply(body=compressed, content_type=JSON, headers=headers | packed)
        return Reply(body=plain, content_type=JSON, headers=headers)

    return show_document
