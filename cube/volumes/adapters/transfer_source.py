"""Serve volumes to the target node of a move, standby or salvage. See cube.volumes.core.transfer."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cube.asyncutil.timeouts import within
from cube.asyncutil.turns import Turns
from cube.cluster.state_feed import States, until
from cube.data.abandoned_copies import find_unsalvaged
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import FailureCode, OperationStep, SetAsideCopy
from cube.model.storage.requests import StartVolumeOperation
from cube.model.storage.standbys import Standby
from cube.model.units import format_duration
from cube.ports.volumes import VolumeDisk
from cube.volumes.adapters.staging import EngineStaging
from cube.volumes.adapters.standby_source import StandbySession
from cube.volumes.adapters.tool_shell import ToolShell, open_shell, output_of
from cube.volumes.adapters.toolbox import AttachedTool, Toolbox, ToolMount
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.core import transfer as t
from cube.volumes.core.tools import Purpose
from cube.volumes.core.transfer_scripts import (
    RECEIVE_WANTED,
    SALVAGED,
    SEND_LISTING,
    note_script,
    result_of,
    send_script,
)

HELLO_TIMEOUT_S = 10.0  # includes the time for this node's state to catch up with the target's
NOTE_TIMEOUT_S = 600.0
IN_USE_POLL_S = 0.1

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class TransferSource:
    """The server that sends this node's volumes to the target nodes of moves and standbys.

    `served` holds one operation id for each request that is being handled.
    """

    node_id: NodeId
    states: States
    toolbox: Toolbox
    disk: VolumeDisk
    wait_until_held: Callable[[str], Awaitable[None]]
    served: list[str]
    staging: Callable[[], EngineStaging]
    turns: Turns  # limits the standbys' local copying

    async def serve(self, connection: socket.socket, caller: NodeId | None) -> None:
        """Serve a connection until it or its purpose ends. `caller` is the peer's certified node id."""
        async with contextlib.AsyncExitStack() as stack:
            link = Link(connection)
            stack.callback(link.close)
            try:
                purpose = await self._greet(link, caller)
                if isinstance(purpose, SetAsideCopy):
                    await _first_of(self._serve_abandoned(purpose, link, stack), link.broken())
                    return
                if isinstance(purpose, Standby):
                    session = StandbySession(
                        purpose, link, states=self.states, toolbox=self.toolbox, turns=self.turns
                    ).run(self.staging(), stack)
                else:
                    session = _Session(self, link, purpose, stack).run()
                await _first_of(session, link.broken(), self._fail_when_ended(purpose))
            except VolumeFailed as error:
                _log.debug("volume_transfer_ended caller=%s cause=%s", caller, error)
                await link.fail(error.failure)

    async def _greet(
        self, link: Link, caller: NodeId | None
    ) -> StartVolumeOperation | Standby | SetAsideCopy:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                hello: t.Hello = await link.receive(t.Hello)
                id_ = hello.operation_id
                target = caller or hello.node_id

                def abandoned(state: ClusterState) -> SetAsideCopy | None:
                    copy = find_unsalvaged(state, self.node_id, hello.abandoned)
                    return copy.old if copy and copy.current.node_id == target else None

                def is_known(state: ClusterState) -> bool:
                    if hello.abandoned:
                        return abandoned(state) is not None
                    return bool(state.storage.operation(id_) or state.storage.standby(id_))

                await until(self.states, is_known)
                state = self.states.state
                if purpose := _served(state, id_, self.node_id, target) or abandoned(state):
                    return purpose
        detail = "the source node has no matching move or standby for this node"
        raise VolumeFailed(FailureCode.TRANSFER, detail)

    async def _serve_abandoned(
        self, copy: SetAsideCopy, link: Link, stack: contextlib.AsyncExitStack
    ) -> None:
        if await self.disk.is_in_use(copy.engine_name):
            raise VolumeFailed(FailureCode.TRANSFER, "the old task has not stopped yet")
        mounts = (ToolMount(copy.engine_name, SALVAGED),)
        opening = open_shell(self.toolbox, Purpose.SEND_ABANDONED, mounts)
        shell = await stack.enter_async_context(opening)
        limit = self.states.state.settings.volumes.bandwidth_bytes_per_s
        scripts = {
            t.ListFiles: SEND_LISTING,
            t.WantFiles: RECEIVE_WANTED,
            t.Send: send_script((), only_changed=True, limit_bytes_per_s=limit),
        }
        link.send(t.Reply())
        while True:
            request = await link.receive(t.ListFiles | t.WantFiles | t.Send)
            async with self.toolbox.execute(shell.tool, *scripts[type(request)]) as streams:
                errors = result_of(await link.relay(streams)).errors
            link.send(t.Reply(errors=errors, wall_ms=int(time.time() * 1000)))

    async def _fail_when_ended(self, purpose: StartVolumeOperation | Standby) -> None:
        await until_ended(self.states, purpose)
        raise VolumeFailed(FailureCode.CANCELLED)


class _Session:
    """The source node's side of one move.

    One helper container serves all passes, so that it can keep the lists of files between them.
    """

    def __init__(
        self,
        source: TransferSource,
        link: Link,
        request: StartVolumeOperation,
        stack: contextlib.AsyncExitStack,
    ) -> None:
        self._source = source
        self._link = link
        self._request = request
        self._stack = stack
        storage = source.states.state.storage
        self._engine_names = {
            name: storage.data_of(source.node_id, name).engine_name for name in request.names
        }

    async def run(self) -> None:
        mounts = tuple(ToolMount(found, name) for name, found in self._engine_names.items())
        opening = open_shell(self._source.toolbox, Purpose.SEND, mounts)
        shell = await self._stack.enter_async_context(opening)
        reply = t.Reply()
        while True:
            self._link.send(reply)
            request = await self._link.receive(t.Request)
            self._source.served.append(self._request.id)
            try:
                reply = await self._answer(shell, request)
            finally:
                self._source.served.remove(self._request.id)

    async def _answer(self, shell: ToolShell, request: t.Request) -> t.Reply:
        match request:
            case t.Measure():
                return await self._measure()
            case t.BeginPass(is_final):
                return await self._begin(shell, is_final=is_final)
            case t.Send(only_changed):
                return await self._send(shell.tool, only_changed=only_changed)
            case t.EndPass() if self._is_holding() and not await self._is_in_use():
                return t.Reply()
            case _:
                detail = "the volume was in use during the final pass"
                raise VolumeFailed(FailureCode.TRANSFER, detail)

    async def _measure(self) -> t.Reply:
        usage = {}
        for name, engine_name in self._engine_names.items():
            if (found := await self._source.disk.usage(engine_name)) is None:
                raise VolumeFailed(FailureCode.NO_DATA, name)
            usage[name] = found
        return t.Reply(usage=usage)

    async def _begin(self, shell: ToolShell, *, is_final: bool) -> t.Reply:
        if is_final:
            limit_ms = t.stop_limit_ms(self._source.states.state, self._request)
            if not await within(limit_ms / 1000, self._until_stopped()):
                detail = f"the volume was still in use after {format_duration(limit_ms)}"
                raise VolumeFailed(FailureCode.TRANSFER, detail)
        sums = output_of(await shell.run(note_script(is_final=is_final), timeout_s=NOTE_TIMEOUT_S))
        return t.Reply(has_changes=bool(sums), changed_bytes=sum(map(int, sums.split())))

    async def _send(self, tool: AttachedTool, *, only_changed: bool) -> t.Reply:
        limit = self._source.states.state.settings.volumes.bandwidth_bytes_per_s
        argv = send_script(self._request.names, only_changed=only_changed, limit_bytes_per_s=limit)
        async with self._source.toolbox.execute(tool, *argv) as streams:
            return t.Reply(errors=result_of(await self._link.relay(streams)).errors)

    async def _until_stopped(self) -> None:
        await until(self._source.states, lambda _: self._is_holding())
        await self._source.wait_until_held(self._request.id)
        while await self._is_in_use():  # noqa: ASYNC110 - the worker knows only its own containers
            await asyncio.sleep(IN_USE_POLL_S)

    def _is_holding(self) -> bool:
        operation = self._source.states.state.storage.operation(self._request.id)
        return operation is not None and operation.step is OperationStep.HOLDING

    async def _is_in_use(self) -> bool:
        return any([await self._source.disk.is_in_use(one) for one in self._engine_names.values()])


async def until_ended(states: States, purpose: StartVolumeOperation | Standby) -> None:
    await until(
        states, lambda state: not _served(state, purpose.id, purpose.source, purpose.target)
    )


def _served(
    state: ClusterState, id_: str, source: NodeId, target: NodeId
) -> StartVolumeOperation | Standby | None:
    return t.served_move(state, id_, source, target) or t.served_standby(state, id_, source, target)


async def _first_of(*works: Awaitable[None]) -> None:
    """Wait for the first awaitable to finish and cancel the rest. Re-raise its exception."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    next(task for task in tasks if task in done).result()
