"""Serve volumes to the target node of a move, standby or salvage. See cube.volumes.core.transfer."""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from cube.asyncutil.background_tasks import cancel_all
from cube.asyncutil.timeouts import within
from cube.asyncutil.turns import Turns
from cube.cluster.state_feed import States, until
from cube.data.recovery.abandoned_copies import find_unsalvaged
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import FailureCode, OperationStep, SetAsideCopy
from cube.model.storage.requests import StartVolumeOperation
from cube.model.storage.standbys import Standby
from cube.model.units import format_duration
from cube.ports.volumes import VolumeDisk
from cube.volumes.adapters.mirror import MirrorProcess, open_sender, tool_mounts
from cube.volumes.adapters.staging import EngineStaging
from cube.volumes.adapters.standby_source import StandbySession
from cube.volumes.adapters.tool_shell import open_shell
from cube.volumes.adapters.toolbox import VOLUMES, Toolbox, ToolMount
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.core import transfer as t
from cube.volumes.core.tools import Purpose
from cube.volumes.core.transfer_scripts import (
    RECEIVE_WANTED,
    SALVAGED,
    SEND_LISTING,
    result_of,
    send_script,
)

HELLO_TIMEOUT_S = 10.0  # includes the time for this node's state to catch up with the target's
IN_USE_POLL_S = 0.1

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class TransferSource:
    """The server that sends this node's volumes to the target nodes of moves and standbys.

    `served` holds the id of each move whose last pass is running.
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
                        purpose,
                        link,
                        states=self.states,
                        toolbox=self.toolbox,
                        turns=self.turns,
                        last_pass=partial(self._last_pass, purpose.target),
                    ).run(self.staging(), stack)
                else:
                    session = self._serve_move(purpose, link, stack)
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

    async def _serve_move(
        self, move: StartVolumeOperation, link: Link, stack: contextlib.AsyncExitStack
    ) -> None:
        opening = open_sender(self.toolbox, Purpose.SEND, tool_mounts(self._copies(move)))
        mirror = await stack.enter_async_context(opening)
        await mirror.attach_to(link)
        reply = t.Reply()
        while True:
            link.send(reply)
            request: t.MoveRequest = await link.receive(t.MoveRequest)
            match request:
                case t.Measure():
                    reply = t.Reply(
                        size_bytes=sum((await mirror.call("measure", VOLUMES)).values())
                    )
                case t.Connect():
                    await mirror.call("connect")
                case t.Pass():
                    reply = t.Reply(changed_bytes=await self._pass(mirror))
                case t.LastPass():
                    reply = t.Reply(
                        changed_bytes=await self._last_pass(move.target, mirror, move.id)
                    )
            if isinstance(request, t.Pass | t.LastPass):
                await mirror.call("end_sequence")

    async def _pass(self, mirror: MirrorProcess) -> int:
        await mirror.call(
            "limit_bandwidth", self.states.state.settings.volumes.bandwidth_bytes_per_s
        )
        await mirror.call("audit")
        changed_bytes: int = await mirror.call("live_pass")
        return changed_bytes

    async def _last_pass(self, caller: NodeId, mirror: MirrorProcess, move_id: str) -> int:
        """Run a pass during which nothing uses the move's volumes. It writes nothing to this disk."""
        await within(
            HELLO_TIMEOUT_S,
            until(self.states, lambda state: bool(state.storage.operation(move_id))),
        )
        if (move := t.served_move(self.states.state, move_id, self.node_id, caller)) is None:
            raise VolumeFailed(FailureCode.CANCELLED)
        limit_ms = t.stop_limit_ms(self.states.state, move)
        self.served.append(move.id)
        try:
            if not await within(limit_ms / 1000, self._until_stopped(move)):
                detail = f"the volume was still in use after {format_duration(limit_ms)}"
                raise VolumeFailed(FailureCode.TRANSFER, detail)
            changed_bytes = await self._pass(mirror)
            if not self._is_holding(move) or await self._is_in_use(move):
                raise VolumeFailed(
                    FailureCode.TRANSFER, "the volume was in use during the final pass"
                )
        finally:
            self.served.remove(move.id)
        return changed_bytes

    async def _until_stopped(self, move: StartVolumeOperation) -> None:
        await until(self.states, lambda _: self._is_holding(move))
        await self.wait_until_held(move.id)
        while await self._is_in_use(move):  # noqa: ASYNC110 - the worker knows only its containers
            await asyncio.sleep(IN_USE_POLL_S)

    def _is_holding(self, move: StartVolumeOperation) -> bool:
        operation = self.states.state.storage.operation(move.id)
        return operation is not None and operation.step is OperationStep.HOLDING

    async def _is_in_use(self, move: StartVolumeOperation) -> bool:
        return any([await self.disk.is_in_use(copy) for copy in self._copies(move).values()])

    def _copies(self, move: StartVolumeOperation) -> dict[str, str]:
        storage = self.states.state.storage
        return {name: storage.data_of(self.node_id, name).engine_name for name in move.names}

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
            t.Send: send_script(limit),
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
        await cancel_all(*tasks)
    next(task for task in tasks if task in done).result()
