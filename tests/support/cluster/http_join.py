"""Helpers for contract/test_http_join.py, which other tests use too."""

import contextlib
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable

from aiohttp import web

from cube.trust.adapters.http_join import CA_PATH, ENROL_PATH

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@contextlib.asynccontextmanager
async def served(context: ssl.SSLContext | None, ca: Handler, enrol: Handler) -> AsyncIterator[str]:
    app = web.Application()
    app.router.add_get(CA_PATH, ca)
    app.router.add_post(ENROL_PATH, enrol)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context)
    await site.start()
    try:
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def responding_with(body: bytes | str, status: int = 200) -> Handler:
    async def answer(request: web.Request) -> web.StreamResponse:
        data = body.encode() if isinstance(body, str) else body
        return web.Response(body=data, status=status)

    return answer
