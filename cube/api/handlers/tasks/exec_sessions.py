"""The handler for /v1/tasks/{task}/exec, which runs a command in a task over a WebSocket, via any node.

The client's first message specifies the command (see cube.model.sessions), and the server sends
nothing before it. Both directions apply backpressure, so a slow terminal blocks the command instead
of growing a buffer. TCP keepalive detects dead hosts. WebSocket pings are not used, because a
client blocked on a pager would appear dead.
"""

import asyncio
import contextlib

import aiohttp
import msgspec
from aiohttp import WSMsgType, web

from cube.api import forwarding
from cube.api.call import Call
from cube.api.errors import Problem, problem_of
from cube.api.handlers.tasks.one_offs import check_one_server
from cube.api.security.browsers import EXEC_PROTOCOL, protocols_of
from cube.api.streams import access_problem, client_is_gone, is_still_authorised
from cube.api.websockets import CLOSE_TIMEOUT_S, Socket, accept, connect, receive, until_one_ends
from cube.model.cluster import Node
from cube.model.errors import CubeError
from cube.model.lifecycle import NodeStatus
from cube.model.sessions import (
    STREAM_BYTES,
    ExecCaller,
    ExecOrder,
    FromCommand,
    ToCommand,
)
from cube.model.task import Task
from cube.ports.session import Session

_ORDER = msgspec.json.Decoder(ExecOrder)
_FROM_COMMAND = msgspec.json.Decoder(FromCommand)
_TO_COMMAND = msgspec.json.Decoder(ToCommand)


async def open_exec(call: Call) -> web.StreamResponse:
    """Run a command in a task, over a WebSocket.

    Send an ExecOrder as a text message, then send input as binary messages. To resize the terminal
    or end the input, send a ToCommand as a text message. Output arrives as binary messages, whose
    first byte is 1 for stdout or 2 for stderr. FromCommand text messages report that the command
    has started and how it exited. A command that was interrupted ends with a problem instead of an
    exit code.
    """
    if call.request.headers.get("Upgrade", "").lower() != "websocket":
        raise Problem(
            "bad_request", "this route requires WebSocket", hint="cube exec TASK -- COMMAND"
        )
    offered = protocols_of(call.request.headers)
    if (
        offered and EXEC_PROTOCOL not in offered
    ):  # otherwise aiohttp would log the offered WebSocket protocols, which contain the token
        raise Problem(
            "bad_request", f"this route requires the WebSocket subprotocol {EXEC_PROTOCOL}"
        )
    try:
        task = forwarding.find_live_task(call, call.path("task"))
        call.job = task.job
        node = forwarding.other_node(call, task)
        path = f"/v1/tasks/{task.id}/exec"
        upstream = None if node is None else await connect(call, node, path)
    except (Problem, CubeError) as error:
        if not offered:
            raise
        # Browsers hide the response to a failed handshake from the page, so send the error over the
        # socket.
        socket = await accept(call, EXEC_PROTOCOL)
        await _send_problem(
            call, socket, error if isinstance(error, Problem) else problem_of(error)
        )
        await _close(call, socket, has_ended=True)
        return socket
    if node is not None and upstream is not None:
        return await _forward(call, node, upstream)
    socket = await accept(call, EXEC_PROTOCOL)
    await until_one_ends(
        lambda: client_is_gone(call) or not is_still_authorised(call),
        call,
        _serve(call, task, socket),
    )
    await _close(call, socket)
    return socket


async def _close(call: Call, socket: web.WebSocketResponse, *, has_ended: bool = False) -> None:
    """Close the socket.

    If the client is no longer authorised and the final message has not been sent yet, notify the
    client before closing.
    """
    problem = None if has_ended else access_problem(call)
    if problem is not None and not client_is_gone(call):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):  # the client may have stopped reading
                await _send_problem(call, socket, problem)
    with contextlib.suppress(ConnectionError, RuntimeError):
        await socket.close()


async def _serve(call: Call, task: Task, socket: web.WebSocketResponse) -> None:
    """Run the exec session until either side finishes. Send any error as the final message."""
    try:
        order = await _read_order(call, socket)
        if order is None:
            return
        state = call.api.cluster.state()
        if order.attach and (group := state.group_of(task)):
            check_one_server(state, task.job, task.group, group, task.node_id, order.argv)
        async with call.api.cluster.local_tasks.exec(task, order, _caller(call)) as session:
            await _send(socket, FromCommand(started=True))
            await until_one_ends(
                lambda: False,
                call,
                _pump_input(socket, session),
                _pump_output(call, task, socket, session, is_attached=order.attach),
            )
    except Problem as problem:
        await _send_problem(call, socket, problem)
    except CubeError as error:
        await _send_problem(call, socket, problem_of(error))
    except ConnectionError:
        pass  # the client disconnected


def _caller(call: Call) -> ExecCaller:
    identity = call.identity
    state = call.api.cluster.state()
    token = state.trust.tokens.get(identity.token_id)
    by = state.nodes.get(identity.node_id)
    return ExecCaller(
        actor=identity.actor,
        role=identity.kind.value if identity.token_id else "",
        name="" if token is None else token.description,
        remote=call.remote,
        through="" if by is None else by.name,
    )


async def _read_order(call: Call, socket: web.WebSocketResponse) -> ExecOrder | None:
    """Read the first message, which specifies the command, or return None if the client disconnected.

    Raise Problem if the message is late or invalid.
    """
    try:
        async with asyncio.timeout(call.api.settings.body_timeout_ms / 1000):
            message = await receive(socket)
    except TimeoutError:
        raise Problem(
            "body_timeout",
            "timed out waiting for the first message, which names the command to run",
        ) from None
    if message.type is not WSMsgType.TEXT:
        if message.type is WSMsgType.BINARY:
            raise Problem("bad_body", "the first message must be text that specifies the command")
        return None
    try:
        order = _ORDER.decode(message.data)
    except msgspec.MsgspecError as error:
        raise Problem("invalid", f"invalid exec request: {error}") from None
    if problem := order.validation_error():
        raise Problem("invalid", problem)
    return order


async def _pump_input(socket: Socket, session: Session) -> None:
    """Pass the client's input to the command until the client disconnects. May raise Problem."""
    while True:
        message = await receive(socket)
        match message.type:
            case WSMsgType.BINARY:
                await session.write(message.data)
            case WSMsgType.TEXT:
                try:
                    control = _TO_COMMAND.decode(message.data)
                except msgspec.MsgspecError as error:
                    raise Problem("invalid", f"invalid message: {error}") from None
                if control.resize is not None:
                    await session.resize(*control.resize)
                if control.end_input:
                    await session.end_input()
            case _:
                return


async def _pump_output(
    call: Call, task: Task, socket: Socket, session: Session, *, is_attached: bool
) -> None:
    """Send the command's output to the client, followed by its exit code."""
    async for piece in session.output():
        await socket.send_bytes(STREAM_BYTES[piece.stream] + piece.data)
        await asyncio.sleep(0)  # nothing else suspends if the command and the client are both fast
    code = await session.exit_code()
    now = call.api.cluster.state().tasks.get(task.id)
    is_over = now is None or now.ended or now.attempt != task.attempt
    reason = "the task has finished" if code is None or (is_over and not is_attached) else ""
    await _send(socket, FromCommand(ended=True, exit_code=code, reason=reason))


async def _send(socket: Socket, message: FromCommand) -> None:
    await socket.send_str(msgspec.json.encode(message).decode())


async def _send_problem(call: Call, socket: Socket, problem: Problem) -> None:
    view = msgspec.to_builtins(problem.view(call.request.headers.get("X-Request-Id", "")))
    with contextlib.suppress(ConnectionError):
        await _send(socket, FromCommand(problem=view))


async def _forward(
    call: Call, node: Node, upstream: aiohttp.ClientWebSocketResponse
) -> web.StreamResponse:
    async with upstream:
        socket = await accept(call, EXEC_PROTOCOL)

        def is_gone() -> bool:
            now = call.api.cluster.state().nodes.get(node.id)
            is_down = now is None or now.status is NodeStatus.DOWN
            return is_down or client_is_gone(call) or not is_still_authorised(call)

        with contextlib.suppress(ConnectionError):
            back = _Relay(upstream, socket)
            await until_one_ends(is_gone, call, _Relay(socket, upstream).run(), back.run())
        await _close(call, socket, has_ended=back.has_ended)
    return socket


class _Relay:
    """A one-way relay between two WebSockets.

    `has_ended` becomes True once the command's final message has been relayed.
    """

    def __init__(self, source: Socket, sink: Socket) -> None:
        self._source = source
        self._sink = sink
        self.has_ended = False

    async def run(self) -> None:
        while True:
            message = await receive(self._source)
            if message.type is WSMsgType.BINARY:
                await self._sink.send_bytes(message.data)
            elif message.type is WSMsgType.TEXT:
                self.has_ended = self.has_ended or _is_last(message.data)
                await self._sink.send_str(message.data)
            else:
                return


def _is_last(text: str) -> bool:
    try:
        control = _FROM_COMMAND.decode(text)
    except msgspec.MsgspecError:  # relay unknown messages without validating them
        return False
    return control.ended or control.problem is not None
