"""How much of what a node answers at once one token may take."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.api.limits.shares import Lane, Shares
from cube.model.security.trust import TokenRole
from tests.fakes.served import SETTINGS, Served, served
from tests.support.builders import World, job_spec
from tests.unit.api.passing import create_token, passed_on_access
from tests.unit.api.test_api_auth import IDS, bearer

PLACES = 16  # of which 8 for one token, and the last for operators
OTHER = "0000001a"  # a second viewer


def shares() -> Shares:
    return Shares(dict.fromkeys(Lane, PLACES))


def test_one_token_gets_half() -> None:
    made = shares()
    for _ in range(PLACES // 2):
        assert made.take(Lane.LOGS, "a", is_operator=False) is None
    assert made.take(Lane.LOGS, "a", is_operator=False) == (
        "this token already has 8 open log streams on this node"
    )
    assert made.take(Lane.LOGS, "b", is_operator=False) is None
    assert made.take(Lane.EVENTS, "a", is_operator=False) is None  # each kind has its own
    made.give_back(Lane.LOGS, "a")
    assert made.take(Lane.LOGS, "a", is_operator=False) is None


def test_the_last_places_are_for_operators() -> None:
    made = shares()
    taken = [made.take(Lane.WAITS, name, is_operator=False) for name in "abc" * 5]
    assert taken == [None] * 15
    assert made.take(Lane.WAITS, "d", is_operator=False) == (
        "this node already has 15 open blocking queries"
    )
    assert made.take(Lane.WAITS, "o", is_operator=True) is None
    assert made.take(Lane.WAITS, "o", is_operator=True) is not None


@pytest.fixture
async def nodes() -> AsyncIterator[tuple[Served, Served]]:
    """Two, with tokens; the second has few places."""
    world = World()
    few = msgspec.structs.replace(SETTINGS, streams_max=4, requests_max=4)
    access = passed_on_access()
    async with (
        served(world, "n1", access=access) as first,
        served(world, "n2", settings=few, access=access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        world.do(create_token(TokenRole.VIEWER, id_=OTHER))
        yield first, second


async def test_one_viewer_leaves_event_streams_to_others(nodes: tuple[Served, Served]) -> None:
    _, node = nodes
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            stream = node.client.get("/v1/events", headers=bearer(IDS["viewer"]))
            assert (await stack.enter_async_context(stream)).status == 200
        problem = await node.problem("GET", "/v1/events", 429, headers=bearer(IDS["viewer"]))
        assert problem["code"] == "too_many_streams"
        assert "this token already has 2 open event streams" in str(problem["detail"])
        for id_ in (OTHER, IDS["operator"]):
            stream = node.client.get("/v1/events", headers=bearer(id_))
            assert (await stack.enter_async_context(stream)).status == 200
        [task] = node.world.running(job_spec(), "n2")
        path = f"/v1/tasks/{task.id}/logs"
        async with node.client.get(path, headers=bearer(IDS["viewer"])) as response:
            assert response.status == 200


async def test_who_asks_through_another_node_is_counted_as_who_they_are(
    nodes: tuple[Served, Served],
) -> None:
    """Or one viewer would have a share of each node, and all who ask through one node together one."""
    first, second = nodes
    [task] = first.world.running(job_spec(), "n2")
    path = f"/v1/tasks/{task.id}/logs?follow=1"
    async with contextlib.AsyncExitStack() as stack:
        for node in (first, second):
            stream = node.client.get(path, headers=bearer(IDS["viewer"]))
            assert (await stack.enter_async_context(stream)).status == 200
        problem = await first.problem("GET", path, 429, headers=bearer(IDS["viewer"]))
        assert "this token already has 2 open log streams" in str(problem["detail"])
        stream = first.client.get(path, headers=bearer(OTHER))
        assert (await stack.enter_async_context(stream)).status == 200
