"""Ask every node for something that each keeps for itself."""

import asyncio
from collections.abc import Awaitable, Callable

import aiohttp
import msgspec

from cube.api import forwarding
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.lookup import nodes_in_order
from cube.asyncutil.timeouts import within
from cube.model.cluster import Node
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus

ASKED_AT_ONCE_MAX = 16
ALL_ANSWERS_FACTOR = 1.5  # how much longer all nodes may take than one
SILENT = "the node is not responding"


async def ask_every_node[T](
    call: Call,
    path: str,
    shape: type[T],
    local: Callable[[], Awaitable[T]],
    *,
    since_ms: int,
    timeout_s: float,
) -> tuple[dict[NodeId, T], dict[NodeId, str]]:
    """Return the nodes' answers to a GET request, and why other nodes could not be asked.

    `local` gives this node's answer, and may raise Unavailable. Nodes that went down before
    `since_ms`, or that answer with status 404, are ignored.
    """
    answers: dict[NodeId, T] = {}
    missing: dict[NodeId, str] = {}
    waiting: list[Node] = []
    here = call.api.cluster.node_id()
    for node in nodes_in_order(call.state.nodes):
        if node.status in (NodeStatus.DOWN, NodeStatus.LEFT) and node.id != here:
            if node.status_at_ms >= since_ms:
                missing[node.id] = "the node is down"
        else:
            missing[node.id] = SILENT
            waiting.append(node)

    async def ask_next() -> None:
        while waiting:
            node = waiting.pop()
            try:
                asking = local() if node.id == here else _ask(call, node, path, shape, timeout_s)
                answer = await asking
            except Unavailable as error:
                missing[node.id] = str(error)
                continue
            del missing[node.id]
            if answer is not None:
                answers[node.id] = answer

    everyone = asyncio.gather(*(ask_next() for _ in range(ASKED_AT_ONCE_MAX)))
    await within(ALL_ANSWERS_FACTOR * timeout_s, everyone)
    return answers, missing


async def _ask[T](call: Call, node: Node, path: str, shape: type[T], timeout_s: float) -> T | None:
    try:
        async with asyncio.timeout(timeout_s), forwarding.opened(call, node, path) as upstream:
            if upstream.status == 404:
                return None
            if upstream.status != 200:
                raise Unavailable(f"the node returned HTTP status {upstream.status}")
            return msgspec.json.decode(await forwarding.read_short(upstream), type=shape)
    except TimeoutError, Problem, aiohttp.ClientError, msgspec.DecodeError:
        raise Unavailable(SILENT) from None
