"""Build the API as an aiohttp application.

The application opens only one resource, the client session for requests to other nodes.
"""

import logging
from collections.abc import AsyncIterator, Iterable

import aiohttp
from aiohttp import web

from cube.api import malformed_requests
from cube.api.boundary import API, ENGINE_PASSWORD, add_headers, boundary, make_handler
from cube.api.call import Api, Route
from cube.api.node_connector import NodeConnector
from cube.api.registry.routes import REGISTRY_ROUTES
from cube.api.registry_errors import ROOT
from cube.api.routes import ROUTES

KEEPALIVE_S = 60.0  # idle connection timeout; clients reconnect transparently
# Each forwarded request or stream holds one connection to another node, and ApiSettings already
# limits how many there are. A lower limit here could make a request wait until another user's `logs
# -f` ends.
NODE_CONNECTIONS_MAX = 1_024 + 1_024


def make_app(api: Api) -> web.Application:
    """Return the aiohttp application that serves a node's whole HTTP API."""
    app = _application(api, ROUTES)
    app.cleanup_ctx.append(_session)
    return app


def make_local_app(app: web.Application, engine_password: str) -> web.Application:
    """Return the image registry application for the local Docker Engine (see registry.routes).

    The registry shares its state with the API application `app`, and works only while `app` runs.
    Besides API tokens, it accepts `engine_password`, which allows reading every image.
    """
    local = _application(app[API], REGISTRY_ROUTES, malformed_requests.engines)
    local[ENGINE_PASSWORD] = engine_password
    return local


def _application(
    api: Api, routes: Iterable[Route], log: logging.Logger = malformed_requests.log
) -> web.Application:
    app = web.Application(
        middlewares=[boundary],
        client_max_size=api.settings.body_bytes_max,
        handler_args={
            # Compressed bodies are rejected based on their header. Decompressing them first would
            # allow decompression bombs.
            "auto_decompress": False,
            "keepalive_timeout": KEEPALIVE_S,
            "logger": log,
        },
    )
    app[API] = api
    for route in routes:
        path = route.path
        if path.startswith(ROOT):
            path = path.replace("{name}", "{name:.+}")
        app.router.add_route(route.method, path, make_handler(route))
    app.on_response_prepare.append(add_headers)
    app.on_shutdown.append(_end_streams)
    return app


async def _session(app: web.Application) -> AsyncIterator[None]:
    api = app[API]
    tls = api.access.node_tls
    peer = api.access.peer
    if tls is None:
        connector = aiohttp.TCPConnector(limit=NODE_CONNECTIONS_MAX)
    else:
        assert peer is not None, "who shows a certificate asks for one"
        connector = NodeConnector(tls, peer, api.nodes_at, limit=NODE_CONNECTIONS_MAX)
    async with aiohttp.ClientSession(connector=connector, auto_decompress=False) as session:
        api.session = session
        yield
        await api.forecasts.close()
        api.session = None


async def _end_streams(app: web.Application) -> None:
    """Cancel all open streams, which would otherwise outlast any shutdown timeout."""
    for task in list(app[API].long_requests):
        task.cancel()
