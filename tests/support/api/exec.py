"""Helpers for unit/api/tasks/test_api_exec.py, which other tests use too."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

from aiohttp import ClientWebSocketResponse, WSMsgType

from tests.fakes.served import Served

TIMEOUT_S = 10


@contextlib.asynccontextmanager
async def command(
    api: Served, task: str, *argv: str, headers: dict[str, str] | None = None, **order: object
) -> AsyncIterator[ClientWebSocketResponse]:
    async with api.client.ws_connect(f"/v1/tasks/{task}/exec", headers=headers) as socket:
        await socket.send_str(json.dumps({"argv": argv, **order}))
        async with asyncio.timeout(TIMEOUT_S):
            yield socket


async def receive_all(socket: ClientWebSocketResponse) -> list[Any]:
    """Return all messages until the socket closes, with text messages decoded as JSON."""
    return [
        message.data if message.type is WSMsgType.BINARY else json.loads(message.data)
        async for message in socket
    ]
