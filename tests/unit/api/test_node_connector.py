"""Tests that a forwarded request is sent only to the intended node."""

from pathlib import Path

import aiohttp
import pytest

from cube.api.node_connector import NodeConnector
from cube.model.ids import NodeId
from cube.trust.adapters.tls import NodeTls
from tests.support.cluster.http_join import responding_with, served
from tests.support.trust.node_tls import CLUSTER, Authority


async def get(here: NodeTls, address: str, expected: dict[str, set[NodeId]]) -> str:
    def nodes_at(target: str) -> set[NodeId]:
        return expected.get(target, set())

    connector = NodeConnector(here.client, here.peer, nodes_at, limit=10)
    async with aiohttp.ClientSession(connector=connector) as session:
        bodies = []
        for _ in range(2):  # the second request reuses the connection
            async with session.get(
                f"https://{address}/v1/internal/ca", headers={"Authorization": "Bearer secret"}
            ) as answer:
                bodies.append(await answer.text())
        return " ".join(bodies)


async def test_request_is_not_sent_when_a_different_node_answers_at_the_address(
    tmp_path: Path,
) -> None:
    ca = Authority()
    a, b = (NodeTls(ca.node(tmp_path / name, name), CLUSTER) for name in "ab")
    auth_headers: list[str] = []
    answer = responding_with("hello")

    async def remember(request: aiohttp.web.Request) -> aiohttp.web.StreamResponse:
        auth_headers.append(request.headers.get("Authorization", ""))
        return await answer(request)

    async with served(b.server, remember, remember) as address:
        assert await get(a, address, {address: {NodeId("b")}}) == "hello hello"
        assert auth_headers == ["Bearer secret", "Bearer secret"]
        for wrong in ({address: {NodeId("c")}}, {"127.0.0.1:1": {NodeId("b")}}, {}):
            with pytest.raises(aiohttp.ClientConnectionError, match="node b responded at"):
                await get(a, address, wrong)
    assert len(auth_headers) == 2
