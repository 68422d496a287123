"""The handler that forwards one TCP connection to a task over a WebSocket, via any node.

See cube.model.tunnels for the protocol. Each direction reads only after its last write has been
accepted, so a slow reader slows the writer down instead of filling the agent's memory.
"""

import asyncio
import contextlib
import logging
from collections.abc import Coroutine

import msgspec
from aiohttp import WSMsgType, web

from cube.api import forwarding, websockets
from cube.api.call import Call
from cube.api.errors import Problem, did_you_mean
from cube.api.lookup import find_job, shown
from cube.api.query import flag
from cube.api.security import audit
from cube.api.streams import access_problem, client_is_gone
from cube.api.websockets import Socket
from cube.asyncutil.timeouts import within
from cube.model.cluster import Node
from cube.model.errors import DriverFailed
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.parsing.addresses import PORT_MAX
from cube.model.security.audit import AuditNote
from cube.model.task import Task
from cube.model.tunnels import (
    DATA_BYTES_MAX,
    PORT_HEADER,
    TASK_HEADER,
    TunnelControl,
    listening_port,
    preferred_task,
)
from cube.ports.task_sockets import Endpoint
from cube.statemachine.handlers.audit import DONE, REFUSED

log = logging.getLogger(__name__)

_CONTROL = msgspec.json.Decoder(TunnelControl)


async def forward_port(call: Call) -> web.StreamResponse:
    """Forward one TCP connection to a port of a task, over a WebSocket.

    `task` may also be JOB.GROUP, for one of the group's running tasks. `port` is a number or the name
    of a port. The headers X-Cube-Task and X-Cube-Port report the choice. Binary messages carry the
    data. Each side ends its data with the text message {"eof": true}. Close the WebSocket after the
    node has sent {"done": true} or {"problem": ...}.
    """
    # aiohttp would log any subprotocols, and a browser sends its token as one
    has_protocols = "Sec-WebSocket-Protocol" in call.request.headers
    if has_protocols or not web.WebSocketResponse().can_prepare(call.request):
        raise Problem(
            "bad_request",
            "this route requires WebSocket, without a subprotocol",
            hint="cube port-forward JOB/GROUP PORT",
        )
    is_dry_run = flag(call.query, "dry_run")
    task = _find_task(call, call.path("task"))
    port = _find_port(task, call.path("port"))
    call.job = task.job
    chosen = {TASK_HEADER: task.name, PORT_HEADER: str(port)}
    if is_dry_run:
        client = await websockets.accept(call, headers=chosen)
        await client.close()
        return client
    node = forwarding.other_node(call, task)
    if node is not None:
        path = f"/v1/tasks/{task.id}/ports/{call.path('port')}"
        upstream = await websockets.connect(call, node, path)
        try:
            client = await websockets.accept(call, headers=chosen)
            await _run(call, client, node, _relay(client, upstream), _relay(upstream, client))
        finally:
            await within(websockets.CLOSE_TIMEOUT_S, upstream.close())  # it may not be reading
        return client
    with contextlib.closing(await _connect_to_task(call, task, port)) as target:
        client = await websockets.accept(call, headers=chosen)
        tunnel = _Tunnel(client, target)
        await _run(call, client, None, tunnel.upload(), tunnel.download())
    return client


def _find_task(call: Call, name: str) -> Task:
    """Return the running task that the name of a task or a group refers to. May raise Problem."""
    if name.count(".") != 1:
        task = forwarding.find_live_task(call, name)
        if task.state is not TaskState.RUNNING:
            why = f"{task.name} is not running ({task.state.value})"
            raise Problem("refused", why, hint=f"cube why {task.job}")
        return task
    job_name, _, group = name.partition(".")
    job = find_job(call.state, job_name)
    if group not in job.spec.groups:
        hint = did_you_mean(group, job.spec.groups)
        raise Problem("not_found", f"{job.name} has no group {shown(group)}", hint=hint)
    state = call.state
    tasks = state.tasks_of_job(job.id) if job.cron is None else state.tasks_under(job)
    found = preferred_task(task for task in tasks if task.group == group and not task.one_off)
    if found is None:
        why = f"{job.name}/{group} has no running task"
        raise Problem("refused", why, hint=f"cube why {job.name}")
    return found


def _find_port(task: Task, wanted: str) -> int:
    port = listening_port(task, wanted)
    if port is None:
        choices = [f"a number from 1 to {PORT_MAX}", *(port.name for port in task.ports)]
        why = f"{task.name} has no TCP port {shown(wanted)}"
        raise Problem("not_found", why, hint=", or ".join(choices))
    return port


async def _connect_to_task(call: Call, task: Task, port: int) -> Endpoint:
    """Connect to a port of a task on this node, and audit the outcome. May raise DriverFailed."""
    try:
        target = await call.api.cluster.local_tasks.connect(task, port)
    except DriverFailed as failure:
        _audit(call, task, port, REFUSED, failure.code)
        raise
    _audit(call, task, port, DONE, "")
    return target


def _audit(call: Call, task: Task, port: int, outcome: str, code: str) -> None:
    api = call.api
    target = f"{task.name}:{port}"
    kind = (call.actor, call.remote, task.id, port, outcome)
    if not api.tunnels.is_due(kind, api.clock.monotonic_ms()):
        return
    log.info(
        "port_forwarded actor=%s from=%s target=%s task_id=%s outcome=%s",
        call.actor,
        call.remote,
        target,
        task.id,
        outcome,
    )
    note = AuditNote(
        action="forward port",
        target=target,
        remote=call.remote,
        node_id=call.identity.node_id or api.cluster.node_id(),
        request_id=audit.request_id(),
        actor=call.actor,
        outcome=outcome,
        reason=code,
    )
    api.note(note)


async def _run(
    call: Call,
    client: web.WebSocketResponse,
    node: Node | None,
    *pumps: Coroutine[object, object, None],
) -> None:
    """Run the pumps until one ends, the client loses its access, or `node` is down."""

    def is_gone() -> bool:
        now = None if node is None else call.api.cluster.state().nodes.get(node.id)
        is_down = node is not None and (now is None or now.status is NodeStatus.DOWN)
        return is_down or client_is_gone(call) or access_problem(call) is not None

    problem = None
    try:
        await websockets.until_one_ends(is_gone, call, *pumps)
    except Problem as error:
        problem = error
    except ConnectionError:
        pass  # the client or the other node has disconnected
    problem = problem or access_problem(call)
    try:
        async with asyncio.timeout(websockets.CLOSE_TIMEOUT_S):
            if problem is not None:
                await _send_problem(client, problem)
            await client.close()
    except TimeoutError, ConnectionError:
        if call.request.transport is not None:  # the client may have stopped reading
            call.request.transport.abort()


async def _relay(source: Socket, sink: Socket) -> None:
    while True:
        message = await websockets.receive(source)
        if message.type is WSMsgType.BINARY:
            await sink.send_bytes(message.data)
        elif message.type is WSMsgType.TEXT:
            await sink.send_str(message.data)
        else:
            return


class _Tunnel:
    """The two directions between a WebSocket and a task's socket.

    The tunnel lasts until the client closes the WebSocket. Closing it here could discard data that a
    slow client has not read yet.
    """

    def __init__(self, client: Socket, target: Endpoint) -> None:
        self._client = client
        self._target = target
        self._upload_ended = asyncio.Event()
        self._failure: OSError | None = None

    async def upload(self) -> None:
        """Pass the client's data to the task until the client disconnects. May raise Problem."""
        while True:
            message = await websockets.receive(self._client)
            if message.type not in (WSMsgType.BINARY, WSMsgType.TEXT):
                return
            if self._upload_ended.is_set():
                continue
            try:
                if message.type is WSMsgType.BINARY:
                    await self._target.send(message.data)
                elif _control(message.data).eof:
                    self._upload_ended.set()
                    with contextlib.suppress(OSError):  # download() reports a reset
                        self._target.finish_sending()
            except OSError as error:
                # The task's last words, such as an error response, are still delivered.
                self._failure = error
                self._upload_ended.set()

    async def download(self) -> None:
        """Pass the task's data to the client, report the outcome, and wait to be cancelled."""
        while data := await self._read():
            await self._client.send_bytes(data)
            await asyncio.sleep(0)  # nothing else suspends if the task and the client are both fast
        if self._failure is None:
            await _send(self._client, TunnelControl(eof=True))
            await self._upload_ended.wait()
        if self._failure is None:
            await _send(self._client, TunnelControl(done=True))
        else:
            why = f"the task closed the connection: {self._failure.strerror}"
            await _send_problem(self._client, Problem("driver_failed", why))
        await asyncio.Event().wait()

    async def _read(self) -> bytes:
        try:
            return await self._target.receive(DATA_BYTES_MAX)
        except OSError as error:
            self._failure = error
            return b""


def _control(text: str) -> TunnelControl:
    try:
        return _CONTROL.decode(text)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Problem("invalid", f"invalid message: {error}") from None


async def _send(client: Socket, control: TunnelControl) -> None:
    await client.send_str(msgspec.json.encode(control).decode())


async def _send_problem(client: Socket, problem: Problem) -> None:
    view = msgspec.to_builtins(problem.view(audit.request_id()))
    await _send(client, TunnelControl(problem=view))
