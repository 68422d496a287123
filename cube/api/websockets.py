"""Accept WebSockets, and open them to other nodes, for exec sessions and forwarded ports."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping

import aiohttp
from aiohttp import WSMsgType, web

from cube.api import forwarding
from cube.api.call import Call
from cube.api.errors import PROBLEM_HEADER, decode_problem_header
from cube.api.limits.connection_guard import guard_of
from cube.model.cluster import Node
from cube.model.sessions import MESSAGE_BYTES_MAX
from cube.sockets import enlarge_receive_buffer, keep_alive

CLOSE_TIMEOUT_S = 2.0  # how long to wait for the peer to complete the closing handshake
Upstream = aiohttp.ClientWebSocketResponse
Socket = web.WebSocketResponse | Upstream


async def accept(
    call: Call, *protocols: str, headers: Mapping[str, str] | None = None
) -> web.WebSocketResponse:
    """Complete the handshake of a WebSocket that speaks one of `protocols`, or none."""
    socket = web.WebSocketResponse(
        timeout=CLOSE_TIMEOUT_S,
        max_msg_size=MESSAGE_BYTES_MAX,
        compress=False,
        autoping=False,  # see receive()
        protocols=protocols,
    )
    socket.headers.update(headers or {})
    await socket.prepare(call.request)
    if (guard := guard_of(call.request)) is not None:
        guard.on_upgraded()
    keep_alive(call.request.transport)
    enlarge_receive_buffer(call.request.transport)
    return socket


async def receive(socket: Socket) -> aiohttp.WSMessage:
    """Return the next message other than a ping or pong, and answer pings.

    aiohttp does not suspend while messages are buffered, so a flood would block the event loop.
    """
    while True:
        await asyncio.sleep(0)
        message = await socket.receive()
        if message.type is WSMsgType.PING:
            await socket.pong(message.data)
        elif message.type is not WSMsgType.PONG:
            return message


async def connect(call: Call, node: Node, path: str) -> Upstream:
    """Open a WebSocket to a route on another node. May raise Problem."""
    url = forwarding.url(call, node, path)
    connecting = forwarding.session(call).ws_connect(
        url,
        params={"min_index": str(call.state.index)},
        headers=await forwarding.headers(call, node, "GET", url),
        timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_TIMEOUT_S),
        max_msg_size=MESSAGE_BYTES_MAX,
    )
    try:
        async with asyncio.timeout(
            (call.api.settings.connect_timeout_ms + call.api.settings.min_index_timeout_ms) / 1000
        ):
            upstream = await connecting
    except aiohttp.WSServerHandshakeError as error:
        header = error.headers.get(PROBLEM_HEADER, "") if error.headers is not None else ""
        raise decode_problem_header(header) or forwarding.unreachable(node, error) from None
    except (aiohttp.ClientError, TimeoutError) as error:
        raise forwarding.unreachable(node, error) from None
    keep_alive(upstream.get_extra_info("socket"))
    return upstream


async def until_one_ends(
    is_gone: Callable[[], bool], call: Call, *coroutines: Coroutine[object, object, None]
) -> None:
    """Run the coroutines until one finishes or `is_gone` returns True, then cancel the rest.

    Polling `is_gone` is necessary because a blocked writer does not notice a disconnected reader.
    An exception from a coroutine is re-raised.
    """
    tasks = {asyncio.create_task(work) for work in coroutines}
    poll_s = call.api.settings.stream_poll_ms / 1000
    done: set[asyncio.Task[None]] = set()
    try:
        while not done and not is_gone():
            done, _ = await asyncio.wait(tasks, timeout=poll_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        failed = [task.exception() for task in tasks if not task.cancelled()]
    for error in failed:
        if error is not None:
            raise error
