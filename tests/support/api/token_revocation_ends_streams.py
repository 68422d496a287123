"""Helpers for unit/api/security/test_token_revocation_ends_streams.py, which other tests use too."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec
from aiohttp import ClientPayloadError, ClientResponse

from cube.model.security.trust import TokenRole
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS
from tests.support.builders import Machine
from tests.unit.api.passing import create_token, forwarding_access

TIMEOUT_S = 10


@contextlib.asynccontextmanager
async def guarded(node: str = "n1", world: Machine | None = None) -> AsyncIterator[Served]:
    async with served(world, node, access=forwarding_access()) as api:
        if IDS["operator"] not in api.world.state.trust.tokens:
            command = create_token(TokenRole.OPERATOR)
            api.world.do(msgspec.structs.replace(command, lifetime_ms=5_000_000))
        api.clock.wall_ms = api.world.state.now_ms
        yield api


async def rest_of(response: ClientResponse) -> tuple[bytes, bool]:
    """Return the rest of the body, and whether the response ended cleanly."""
    body = b""
    async with asyncio.timeout(TIMEOUT_S):
        try:
            async for piece in response.content.iter_any():
                body += piece
        except ClientPayloadError:
            return body, False
    return body, True
