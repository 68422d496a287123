"""Serve /.well-known/acme-challenge/, which an ACME CA fetches before issuing a site's certificate.

The cluster's proxy normally serves this path on port 80. If another program is using that port, the
program can forward the path to this handler.
"""

from aiohttp import web

from cube.api.call import Call
from cube.api.errors import Problem


async def answer_challenge(call: Call) -> web.Response:
    found = call.state.acme_challenges.get(call.path("token"))
    if found is None or found.until_ms <= call.api.now_ms():
        raise Problem("not_found", "unknown challenge")
    return web.Response(text=found.answer)
