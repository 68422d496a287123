"""Forward requests about a task to the node that runs it, with at most one hop.

The user's token is never forwarded. For actions that a node's own role does not allow, the
receiving node accepts a ticket signed with the token (see cube.api.security.tickets).
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from http import HTTPStatus
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from cube.api.call import Call, Kind, Reply
from cube.api.errors import Problem
from cube.api.lookup import find_task, shown
from cube.api.node_connector import WrongNode
from cube.api.security.auth import (
    ASKED_BY,
    FORWARDED,
    MAY_USE,
    CallerKind,
    authorization_of,
    token_of,
)
from cube.api.security.tickets import TICKET, Ticket, write_ticket
from cube.api.slots import Unplaced
from cube.api.tracing import REQUEST
from cube.model.cluster import Node
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.model.views.answers import ProblemView

# non-streaming responses are buffered; usage data for 10,000 tasks is 4 MB
ANSWER_BYTES_MAX = 16 << 20


def find_live_task(call: Call, name: str) -> Task:
    """Return the named task. Raise Problem if it is unknown, is not placed yet or has ended."""
    row = find_task(call.state, call.api.slots, name)
    if isinstance(row, Unplaced):
        raise Problem(
            "refused",
            f"{row.name} is not assigned to a node yet, so it is not running",
            hint=f"cube why {row.job.name}",
        )
    if row.ended:
        why = f": {row.message}" if row.message else ""
        raise Problem(
            "refused",
            f"{row.name} is not running ({row.state.value}){why}",
            hint=f"cube logs {row.name}\ncube task show {row.name}",
        )
    return row


def other_node(call: Call, task: Task) -> Node | None:
    """Return the node that runs the task, or None if it runs on this node. May raise Problem."""
    if task.node_id == call.api.cluster.node_id():
        return None
    check_not_forwarded(call, f"task {task.name} is on node {task.node_id}")
    node = call.state.nodes.get(task.node_id)
    if node is None:
        raise Problem(
            "node_unreachable", f"node {task.node_id}, which ran {task.name}, has been removed"
        )
    return node


def is_here(call: Call, node: Node) -> bool:
    """Return True if `node` is this node. Raise Problem if it is an unreachable remote node."""
    if node.id == call.api.cluster.node_id():
        return True
    check_not_forwarded(call, f"this is not node {node.name}")
    if node.status in (NodeStatus.DOWN, NodeStatus.LEFT) and not _is_alive_in_gossip(call, node):
        raise Problem(
            "node_unreachable",
            f"node {node.name} is {node.status.value}: its volumes are not available",
            hint=f"cube node show {node.name}",
        )
    return False


def _is_alive_in_gossip(call: Call, node: Node) -> bool:
    """Return True if the gossip protocol reports the node as alive.

    A node with a full disk is marked as down in the cluster, but still responds to requests.
    """
    return any(
        member.node_id == node.id and member.state == "alive"
        for member in call.api.cluster.members()
    )


def check_not_forwarded(call: Call, where: str) -> None:
    """Raise Problem if the request has already been forwarded once."""
    forwarder = call.request.headers.get(FORWARDED)
    if forwarder is not None:
        raise Problem(
            "unavailable",
            f"{where}, not here; node {shown(forwarder)} forwarded the request to the wrong node",
        )


async def ask(
    call: Call,
    node: Node,
    path: str,
    method: str = "GET",
    *,
    data: bytes | None = None,
    parameters: Mapping[str, str] | None = None,
    action: str = "",
) -> Reply[Any]:
    """Send a non-streaming request to another node and return its response. May raise Problem.

    `action` describes the change that the request makes, if any, for use in error messages.
    """
    try:
        async with opened(call, node, path, method, data=data, parameters=parameters) as upstream:
            return await relay_response(upstream)
    except aiohttp.ClientError as error:
        if not action:
            raise unreachable(node, error) from None
        raise Problem(
            "outcome_unknown", f"node {node.name} did not respond to the request to {action}"
        ) from None


async def read_from[View](
    call: Call,
    node: Node,
    path: str,
    shape: type[View],
    limit_s: float,
    parameters: Mapping[str, str] | None = None,
    passes: tuple[str, ...] = (),
) -> View:
    """Read a view from another node. Raise Problem if that fails or takes too long.

    The node's own problem keeps its code only if that is in `passes`.
    """
    try:
        async with (
            asyncio.timeout(limit_s),
            opened(call, node, path, parameters=parameters, only_views=True) as upstream,
        ):
            status, body = upstream.status, await read_short(upstream)
        if status == HTTPStatus.OK:
            return msgspec.json.decode(body, type=shape)
        problem = msgspec.json.decode(body, type=ProblemView)
    except (aiohttp.ClientError, TimeoutError, msgspec.MsgspecError) as error:
        raise unreachable(node, error) from None
    code = problem.code if problem.code in passes else "driver_failed"
    raise Problem(code, problem.detail, hint=problem.hint)


@contextlib.asynccontextmanager
async def opened(
    call: Call,
    node: Node,
    path: str,
    method: str = "GET",
    *,
    data: bytes | AsyncIterator[bytes] | None = None,
    parameters: Mapping[str, str] | None = None,
    lasts: bool = False,
    only_views: bool = False,
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Send a request to another node, and yield the response once its headers have arrived.

    `lasts` disables the read timeout. `only_views` marks a read that viewers may make, even if `call`
    is a write. Raise Problem if the node is unreachable, and ClientError if the connection breaks
    after the request was sent.
    """
    query = dict(parameters or {})
    if only_views or call.route.kind is not Kind.WRITE:
        query["min_index"] = str(call.state.index)
    read_ms = None if lasts else call.api.settings.stream_write_ms
    target_url = url(call, node, path)
    try:
        async with session(call).request(
            method,
            target_url,
            params=query,
            data=data,
            headers=await headers(call, node, method, target_url, only_views=only_views),
            timeout=timeout(call, read_ms),
        ) as upstream:
            yield upstream
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, WrongNode) as error:
        raise unreachable(node, error) from None
    except TimeoutError as error:
        raise aiohttp.ServerTimeoutError(str(error)) from error


def url(call: Call, node: Node, path: str) -> URL:
    return URL(f"{call.api.scheme}://{node.facts.http_address}{path}")


async def headers(
    call: Call, node: Node, method: str, target_url: URL, *, only_views: bool = False
) -> dict[str, str]:
    """Return the headers for a request that is forwarded to another node. May raise Problem."""
    sent: dict[str, str] = {FORWARDED: call.api.cluster.node_id()}
    if (context := REQUEST.get()) is not None:
        sent |= context.headers()
    if (value := call.request.headers.get("Content-Type")) is not None:
        sent["Content-Type"] = value
    if (
        call.identity.token_id
        and not only_views
        and CallerKind.NODE not in MAY_USE[call.route.role]
    ):
        sent[TICKET] = await _ticket(call, node, method, target_url)
    elif call.identity.token_id:
        sent[ASKED_BY] = call.identity.token_id
    return sent


async def _ticket(call: Call, node: Node, method: str, target_url: URL) -> str:
    """Return a signed ticket that authorises the user on the other node. May raise Problem."""
    token = token_of(authorization_of(call.request) or "")
    signer = call.api.access.signer
    assert signer is not None, "who asks for tokens can sign with them"
    ticket = Ticket(
        token=token.id,
        by=call.api.cluster.node_id(),
        to=node.id,
        method=method,
        path=target_url.raw_path,
        made_at_ms=call.api.now_ms(),
        remote=call.remote,
    )
    return write_ticket(signer, token.secret, ticket)


def timeout(call: Call, read_ms: int | None) -> aiohttp.ClientTimeout:
    """Return the timeouts for a forwarded request. `read_ms` is the idle timeout, or None for no limit."""
    return aiohttp.ClientTimeout(
        total=None,
        sock_connect=call.api.settings.connect_timeout_ms / 1000,
        sock_read=None if read_ms is None else read_ms / 1000,
    )


def session(call: Call) -> aiohttp.ClientSession:
    found = call.api.session
    assert found is not None, "the app is running"
    return found


def unreachable(node: Node, error: Exception) -> Problem:
    what = str(error) or type(error).__name__
    return Problem(
        "node_unreachable",
        f"node {node.name} ({node.facts.http_address}) is not responding: {what}",
        hint=f"cube node show {node.name}",
    )


async def relay_response(upstream: aiohttp.ClientResponse) -> Reply[Any]:
    """Return the other node's non-streaming response unchanged."""
    body = await read_short(upstream)
    sent = {"Content-Type": upstream.headers.get("Content-Type", "application/problem+json")}
    if "Retry-After" in upstream.headers:
        sent["Retry-After"] = upstream.headers["Retry-After"]
    return Reply(status=upstream.status, body=body, headers=sent)


async def read_short(upstream: aiohttp.ClientResponse) -> bytes:
    """Read the whole response body. Raise Problem if it is too long."""
    body = bytearray()
    async for piece in upstream.content.iter_any():
        body += piece
        if len(body) > ANSWER_BYTES_MAX:
            raise Problem("node_unreachable", "the node's response is too large")
    return bytes(body)
