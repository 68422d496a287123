"""Tests for the API's cross-origin rules.

A dashboard served by one node may fail over to other nodes. Pages from any other origin are
rejected.
"""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.api.lookup import NodesAt
from cube.api.security.auth import FORWARDED, Access
from cube.api.security.browsers import (
    DEAD_NODE_ORIGIN_GRACE_MS,
    PAGE_NODES_MAX,
    NodePages,
    connect_sources,
)
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from tests.fakes.served import Served, served
from tests.support.api.auth import node_of
from tests.support.builders import TERM, World, node_facts

GUARDED = Access(tokens=True, node_of=node_of)
PREFLIGHT = {
    "Access-Control-Request-Method": "GET",
    "Access-Control-Request-Headers": "authorization",
}


def pages(
    world: World, *, tokens: bool = True, scheme: str = "http", later_ms: int = 0
) -> NodePages:
    return NodePages(
        lambda: world.state,
        NodesAt(lambda: world.state),
        scheme,
        lambda: world.state.now_ms + later_ms,
        tokens=tokens,
    )


async def request_from(
    api: Served, origin: str, method: str = "GET", **more: str
) -> tuple[int, str | None]:
    """Send a request from `origin` and return the status and Access-Control-Allow-Origin header."""
    headers = {"Origin": origin, "Sec-Fetch-Site": "same-site", **more}
    async with api.client.request(method, "/v1/nodes", headers=headers) as response:
        assert "Access-Control-Allow-Credentials" not in response.headers
        return response.status, response.headers.get("Access-Control-Allow-Origin")


async def test_dashboard_served_by_another_node_may_make_cross_origin_requests() -> None:
    async with served() as api:
        other = "http://127.0.0.1:7702"
        assert await request_from(api, other) == (200, other)
        # a same-origin request needs no CORS header
        assert await request_from(api, f"http://{api.address}") == (200, None)
        headers = {"Origin": other, **PREFLIGHT}
        async with api.client.options("/v1/jobs/shop/scale", headers=headers) as response:
            assert response.status == 204
            assert response.headers["Access-Control-Allow-Origin"] == other
            allowed = response.headers["Access-Control-Allow-Headers"].lower()
            for name in ("authorization", "last-event-id", "idempotency-key", "if-match"):
                assert name in allowed
        async with api.client.get("/v1/status", headers={"Origin": other}) as response:
            exposed = response.headers["Access-Control-Expose-Headers"].split(", ")
            assert {one for one in response.headers if one.startswith("X-Cube-")} <= set(exposed)


async def test_cross_origin_dashboard_needs_a_token_and_can_read_the_401_response() -> None:
    async with served(access=GUARDED) as api:
        other = "http://127.0.0.1:7702"
        assert await request_from(api, other) == (401, other)
        assert await request_from(api, other, "OPTIONS", **PREFLIGHT) == (204, other)


@pytest.mark.parametrize(
    "origin",
    [
        "null", "", "http://127.0.0.1:7799", "http://127.0.0.1", "https://127.0.0.1:7702",
        "http://localhost:7702", "http://127.0.0.2:7702", "http://evil.example:7702", "//127.0.0.1:7702",
        "http://127.0.0.1:7702.evil.example", "http://127.0.0.1:7702@evil.example", "file://127.0.0.1:7702",
        "http://127.0.0.1:7702/", "http://127.0.0.1:77020", f"http://127.0.0.1:{'7' * 5000}", "http://[::ffff:127.0.0.1]:7702",
    ],
)  # fmt: skip
async def test_foreign_origins_are_rejected_without_cors_headers(origin: str) -> None:
    for access in (GUARDED, None):
        async with served(access=access) as api:
            assert await request_from(api, origin) == (403, None)
            assert await request_from(api, origin, "OPTIONS", **PREFLIGHT) == (403, None)


def test_cors_origin_is_trusted_only_while_it_is_the_address_of_a_cluster_node() -> None:
    world = World()
    origin, other = "http://127.0.0.1:7702", world.state.node_names["n2"]
    guarded = pages(world, later_ms=DEAD_NODE_ORIGIN_GRACE_MS)
    world.do(c.SetNodeStatus(TERM, other, NodeStatus.DOWN))
    # A dashboard served by a dead node must be able to fail over to other nodes, so its origin
    # stays trusted. If tokens are disabled, this trust must expire, because another program may
    # later listen at that address.
    assert guarded.has(origin) and pages(world, tokens=False).has(origin)
    assert not pages(world, tokens=False, later_ms=DEAD_NODE_ORIGIN_GRACE_MS).has(origin)
    world.do(c.RemoveNode(other))
    assert not guarded.has(origin)
    first = world.state.nodes[world.state.node_names["n1"]].facts
    world.do(c.RegisterNode(msgspec.structs.replace(first, http_address="127.0.0.1:9000")))
    assert not guarded.has("http://127.0.0.1:7701") and guarded.has("http://127.0.0.1:9000")


def test_origin_without_a_port_matches_the_default_port() -> None:
    world = World(
        node_facts("a", 1, http_address="n1.example:443"),
        node_facts("b", 2, http_address="[::1]:7700"),
    )
    tls = pages(world, scheme="https")
    assert tls.has("https://n1.example") and tls.has("https://[::1]:7700")
    assert not tls.has("http://n1.example") and not tls.has("https://n1.example:7700")
    # Browsers ignore IPv6 addresses in a content security policy and log a warning.
    assert tls.others(NodeId("")) == ("https://n1.example:443",)


async def test_content_security_policy_allows_connections_to_other_nodes() -> None:
    async with served() as api, api.client.get("/ui/") as response:
        policy = dict(
            part.strip().split(" ", 1)
            for part in response.headers["Content-Security-Policy"].split(";")
        )
        assert policy["connect-src"] == "'self' http://127.0.0.1:7702 ws://127.0.0.1:7702"
        assert policy["script-src"] == "'self'"
        assert "Access-Control-Allow-Origin" not in response.headers


def test_content_security_policy_of_a_large_cluster_lists_only_a_sample_of_the_nodes() -> None:
    world = World(*(node_facts(f"n{number:03}", number) for number in range(1, 201)))
    found = pages(world).others(world.state.node_names["n001"])
    assert 8 <= len(found) <= PAGE_NODES_MAX
    assert found[0] == "http://127.0.0.1:7702" and int(found[-1].rpartition(":")[2]) > 7880


@given(st.text(max_size=40))
def test_node_address_cannot_inject_content_security_policy_directives(address: str) -> None:
    world = World(node_facts("n1", 1), node_facts("n2", 2, http_address=address))
    others = pages(world).others(world.state.node_names["n1"])
    text = connect_sources(others)
    assert not set(text) & set(";,\r\n*") and len(text.split()) == 1 + 2 * len(others)


async def test_long_responses_are_compressed_for_browsers_but_not_for_nodes() -> None:
    async with served(World(*(node_facts(f"n{number}", number) for number in range(1, 60)))) as api:
        identity = {"Accept-Encoding": "identity"}
        async with api.client.get("/v1/nodes", headers=identity) as response:
            assert "Content-Encoding" not in response.headers
            plain = await response.json()
        async with api.client.get("/v1/nodes") as response:
            assert response.headers["Content-Encoding"] == "gzip"
            assert int(response.headers["Content-Length"]) < 10_000
            assert await response.json() == plain
        async with api.client.get("/v1/nodes", headers={FORWARDED: "n2"}) as response:
            assert "Content-Encoding" not in response.headers
        async with api.client.get("/v1/nodes/n1") as response:
            assert "Content-Encoding" not in response.headers
