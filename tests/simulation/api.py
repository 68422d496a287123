"""Serves a simulated agent's full HTTP API within the test process, without a socket."""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING, Any, cast
from unittest.mock import Mock

import msgspec
from aiohttp import StreamReader, web, web_app
from aiohttp.test_utils import make_mocked_request

from cube.api.app import make_app
from cube.api.call import Api
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId

if TYPE_CHECKING:
    from tests.simulation.agent import Agent

# HTTP status codes after which a client should retry
RETRYABLE_STATUSES = frozenset({408, 429, 503, 504, 507})
BODY_BYTES_MAX = 1 << 20


class InProcessApi:
    """The HTTP API of one simulated agent."""

    def __init__(self, agent: Agent) -> None:
        api = Api(
            cluster=agent.view,
            peers=agent.peer_handler,
            tokens=cast("Any", None),
            seal=lambda *_: (b"", b""),
            clock=agent.time,
            new_id=agent.new_id,
        )
        self._app = make_app(api)
        self._app.on_startup.freeze()
        self._app.freeze()

    async def ask(self, method: str, path: str, body: object, key: str) -> tuple[int, bytes]:
        """Handle a request and return its status and body.

        Raise Unavailable or OutcomeUnknown if the caller should retry with the same idempotency
        key.
        """
        data = b"" if body is NO_BODY else msgspec.json.encode(body)
        content = StreamReader(Mock(_reading_paused=False), BODY_BYTES_MAX, loop=_loop())
        content.feed_data(data)
        content.feed_eof()
        headers = {"Host": "localhost", "Idempotency-Key": key, "Content-Length": str(len(data))}
        if data:
            headers["Content-Type"] = "application/json"
        request = make_mocked_request(method, path, headers, payload=content, app=self._app)
        response = await self._app._handle(request)
        assert isinstance(response, web.Response)
        response_body = cast("bytes", response.body or b"")
        if response.status == 504:
            raise OutcomeUnknown(response_body.decode())
        if response.status in RETRYABLE_STATUSES:
            raise Unavailable(response_body.decode())
        return response.status, response_body


def forget_apps() -> None:
    """Clear aiohttp's cache of recently used applications.

    The cache holds up to a thousand applications and would keep whole clusters in memory.
    """
    web_app._cached_build_middleware.cache_clear()


NO_BODY = object()  # sentinel for "no body", because None is sent as `null`


def command_id(method: str, path: str, key: str) -> CommandId:
    """Return the command id under which the state records this request (see cube.api.call)."""
    text = "\0".join(("anonymous", method, path, key))
    return CommandId(hashlib.blake2b(text.encode(), digest_size=16).hexdigest())


def _loop() -> asyncio.AbstractEventLoop:
    return asyncio.get_running_loop()
