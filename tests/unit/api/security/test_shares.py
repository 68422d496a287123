"""Tests for the per-token limits on a node's concurrent requests and streams."""

import contextlib
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.api.limits.shares import Lane, Shares
from cube.model.security.trust import TokenRole
from tests.fakes.served import SETTINGS, Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import World, job_spec
from tests.unit.api.passing import create_token, forwarding_access

# Maximum number of concurrent streams. One token may use 8 of them, and the last free stream is
# reserved for operators.
CAPACITY = 16
OTHER_VIEWER_ID = "0000001a"  # a second viewer token


def shares() -> Shares:
    return Shares(dict.fromkeys(Lane, CAPACITY))


def test_one_api_token_can_open_at_most_half_of_the_allowed_streaming_responses() -> None:
    limits = shares()
    for _ in range(CAPACITY // 2):
        assert limits.take(Lane.LOGS, "a", is_operator=False) is None
    assert limits.take(Lane.LOGS, "a", is_operator=False) == (
        "this token already has 8 open log streams on this node"
    )
    assert limits.take(Lane.LOGS, "b", is_operator=False) is None
    # each kind of request has its own limit
    assert limits.take(Lane.EVENTS, "a", is_operator=False) is None
    limits.release(Lane.LOGS, "a")
    assert limits.take(Lane.LOGS, "a", is_operator=False) is None


def test_last_available_stream_is_reserved_for_operators() -> None:
    limits = shares()
    taken = [limits.take(Lane.WAITS, name, is_operator=False) for name in "abc" * 5]
    assert taken == [None] * 15
    assert limits.take(Lane.WAITS, "d", is_operator=False) == (
        "this node already has 15 open blocking queries"
    )
    assert limits.take(Lane.WAITS, "o", is_operator=True) is None
    assert limits.take(Lane.WAITS, "o", is_operator=True) is not None


@pytest.fixture
async def nodes() -> AsyncIterator[tuple[Served, Served]]:
    """Yield two nodes that require tokens. The second node has low concurrency limits."""
    world = World()
    few = msgspec.structs.replace(SETTINGS, streams_max=4, requests_max=4)
    access = forwarding_access()
    async with (
        served(world, "n1", access=access) as first,
        served(world, "n2", settings=few, access=access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        world.do(create_token(TokenRole.VIEWER, id_=OTHER_VIEWER_ID))
        yield first, second


async def test_one_viewer_cannot_use_up_all_event_streams(nodes: tuple[Served, Served]) -> None:
    _, node = nodes
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            stream = node.client.get("/v1/events", headers=bearer(IDS["viewer"]))
            assert (await stack.enter_async_context(stream)).status == 200
        problem = await node.problem("GET", "/v1/events", 429, headers=bearer(IDS["viewer"]))
        assert problem["code"] == "too_many_streams"
        assert "this token already has 2 open event streams" in str(problem["detail"])
        for id_ in (OTHER_VIEWER_ID, IDS["operator"]):
            stream = node.client.get("/v1/events", headers=bearer(id_))
            assert (await stack.enter_async_context(stream)).status == 200
        [task] = node.world.running(job_spec(), "n2")
        path = f"/v1/tasks/{task.id}/logs"
        async with node.client.get(path, headers=bearer(IDS["viewer"])) as response:
            assert response.status == 200


async def test_forwarded_stream_counts_against_the_original_callers_limit(
    nodes: tuple[Served, Served],
) -> None:
    """If streams counted against the forwarding node, a viewer could exceed the limit by going
    through several nodes. All users of one node would also have to share a single limit.
    """
    first, second = nodes
    [task] = first.world.running(job_spec(), "n2")
    path = f"/v1/tasks/{task.id}/logs?follow=1"
    async with contextlib.AsyncExitStack() as stack:
        for node in (first, second):
            stream = node.client.get(path, headers=bearer(IDS["viewer"]))
            assert (await stack.enter_async_context(stream)).status == 200
        problem = await first.problem("GET", path, 429, headers=bearer(IDS["viewer"]))
        assert "this token already has 2 open log streams" in str(problem["detail"])
        stream = first.client.get(path, headers=bearer(OTHER_VIEWER_ID))
        assert (await stack.enter_async_context(stream)).status == 200
