"""Helpers for unit/api/test_request_forwarding.py, which other tests use too."""

import contextlib
from collections.abc import AsyncIterator

from multidict import CIMultiDictProxy

from cube.model.security.trust import TokenRole
from tests.fakes.served import Served, served
from tests.support.builders import World
from tests.unit.api.passing import create_token, forwarding_access

Headers = CIMultiDictProxy[str]


@contextlib.asynccontextmanager
async def two_guarded() -> AsyncIterator[tuple[Served, Served, list[Headers]]]:
    """Yield two nodes that require tokens, and the request headers that the second node receives."""
    world, received = World(), list[Headers]()
    async with (
        served(world, "n1", access=forwarding_access()) as first,
        served(world, "n2", access=forwarding_access(received.append)) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        for node in (first, second):
            node.clock.wall_ms = world.state.now_ms
        yield first, second, received
