"""Pull volumes from their source node. See cube.volumes.core.transfer."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping

from cube.cluster.state_feed import States
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.requests import StartVolumeOperation
from cube.ports.volumes import CopyProgress, OnProgress, VolumeUsage
from cube.volumes.adapters.tool_shell import ToolShell, open_shell
from cube.volumes.adapters.toolbox import Toolbox, ToolMount
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.adapters.transfer_sockets import TransferTls, connect
from cube.volumes.adapters.transfer_source import until_ended
from cube.volumes.core import transfer as t
from cube.volumes.core.tools import Purpose
from cube.volumes.core.transfer_scripts import (
    Argv,
    ScriptResult,
    has_copied,
    receive_script,
    result_of,
)

REPLY_TIMEOUT_S = 1800.0  # a last resort, because the source limits each of its own steps
PROGRESS_INTERVAL_S = 0.25
DISK_FULL = "No space left on device"


class Receiver:
    """The target node's end of a connection, and its helper containers.

    Both are set up at first use, and last until close() or until a connected() block fails.
    """

    def __init__(
        self,
        hello: t.Hello,
        source: NodeId,
        *,
        states: States,
        toolbox: Toolbox,
        tls: TransferTls | None,
    ) -> None:
        self._hello = hello
        self._source = source
        self._states = states
        self._toolbox = toolbox
        self._tls = tls
        self._stack = contextlib.AsyncExitStack()
        self._busy = asyncio.Lock()
        self._link: Link | None = None
        self._shells: dict[tuple[ToolMount, ...], ToolShell] = {}

    @property
    def is_broken(self) -> bool:
        return self._link is not None and self._link.is_broken

    @property
    def received_bytes(self) -> int:
        return 0 if self._link is None else self._link.received_bytes

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[Receiver]:
        """Connect if necessary. All methods except close() must be called in such a block."""
        async with self._busy:
            try:
                if self._link is None:
                    await self._connect()
                yield self
            except BaseException:
                await self._close()
                raise

    async def close(self) -> None:
        async with self._busy:
            await self._close()

    async def ask(self, request: t.Request, extra_s: float = 0) -> t.Reply:
        """Send a request and return its reply, which may take `extra_s` longer than usual."""
        assert self._link is not None
        self._link.send(request)
        return await _reply(self._link, extra_s)

    async def shell(self, volumes: Mapping[str, str]) -> ToolShell:
        """Return the helper container that writes to the volumes, given their Docker names."""
        mounts = tuple(ToolMount(found, name, is_writable=True) for name, found in volumes.items())
        if mounts not in self._shells:
            opening = open_shell(self._toolbox, Purpose.RECEIVE, mounts)
            self._shells[mounts] = await self._stack.enter_async_context(opening)
        return self._shells[mounts]

    async def copy(self, volumes: Mapping[str, str], begun: t.Reply, *, is_final: bool) -> None:
        """Receive the pass that the source began with the reply `begun`, and flush it to disk."""
        for only_changed in (True, False) if begun.has_changes else (False,):
            shell = await self.shell(volumes)
            argv = receive_script(tuple(volumes), only_changed=only_changed)
            await self.exchange(t.Send(only_changed), shell, argv, is_final=is_final)

    async def exchange(
        self, request: t.Request, shell: ToolShell, argv: Argv, *, is_final: bool = True
    ) -> t.Reply:
        """Run a script whose streams are connected to the one that `request` starts on the source."""
        link = self._link
        assert link is not None
        link.send(request)
        async with self._toolbox.execute(shell.tool, *argv) as streams:
            result = result_of(await link.relay(streams))
        reply = await _reply(link)
        if has_copied(result, is_final=is_final):
            return reply
        if DISK_FULL in result.errors:
            raise VolumeFailed(FailureCode.NO_SPACE)
        both = ScriptResult(result.exit_code, f"{reply.errors}\n{result.errors}")
        raise VolumeFailed(FailureCode.TRANSFER, both.message)

    async def _connect(self) -> None:
        state = self._states.state
        if (source := state.nodes.get(self._source)) is None:
            raise VolumeFailed(FailureCode.NODE_DOWN, state.name_of_node(self._source))
        self._link = Link(await connect(source.facts.http_address, source.id, self._tls))
        await self.ask(self._hello)

    async def _close(self) -> None:
        link, self._link, self._shells = self._link, None, {}
        if link is not None:
            link.close()
        await self._stack.aclose()


class RsyncTransfer:
    """The implementation of cube.ports.volumes.VolumeTransfer.

    The connection and the helper container last until a method fails or the move ends, so the final
    pass neither starts nor removes a container. `spawn` runs a coroutine in the background.
    """

    def __init__(
        self,
        request: StartVolumeOperation,
        *,
        states: States,
        toolbox: Toolbox,
        tls: TransferTls | None,
        spawn: Callable[[Coroutine[None, None, None]], object],
    ) -> None:
        self._request = request
        self._states = states
        self._spawn = spawn
        hello = t.Hello(request.id, request.target)
        self._receiver = Receiver(hello, request.source, states=states, toolbox=toolbox, tls=tls)
        self._is_watching = False

    async def measure(self) -> dict[str, VolumeUsage]:
        async with self._connected() as receiver:
            return (await receiver.ask(t.Measure())).usage

    async def copy_live(self, on_progress: OnProgress) -> int:
        async with self._connected() as receiver:
            return await self._copy(receiver, on_progress, is_final=False)

    async def copy_final(self, on_progress: OnProgress) -> None:
        async with self._connected() as receiver:
            await self._copy(receiver, on_progress, is_final=True)
            await receiver.ask(t.EndPass())

    def _connected(self) -> contextlib.AbstractAsyncContextManager[Receiver]:
        if not self._is_watching:
            self._is_watching = True
            self._spawn(self._close_when_ended())
        return self._receiver.connected()

    async def _close_when_ended(self) -> None:
        try:
            await until_ended(self._states, self._request)
        finally:
            self._is_watching = False
            await self._receiver.close()

    async def _copy(self, receiver: Receiver, on_progress: OnProgress, *, is_final: bool) -> int:
        """Run one copy pass, and return the size of the changed files."""
        request = self._request
        volumes = {name: engine_name(name, request.id) for name in request.names}
        await receiver.shell(volumes)
        stop_s = t.stop_limit_ms(self._states.state, request) / 1000
        begun = await receiver.ask(t.BeginPass(is_final), stop_s)
        reporting = asyncio.create_task(_report(receiver, begun.changed_bytes, on_progress))
        try:
            await receiver.copy(volumes, begun, is_final=is_final)
        finally:
            reporting.cancel()
        on_progress(CopyProgress(begun.changed_bytes, begun.changed_bytes))
        return begun.changed_bytes


async def _reply(link: Link, extra_s: float = 0) -> t.Reply:
    try:
        async with asyncio.timeout(REPLY_TIMEOUT_S + extra_s):
            reply: t.Reply = await link.receive(t.Reply)
    except TimeoutError:
        raise VolumeFailed(FailureCode.TRANSFER, "the source is not responding") from None
    return reply


async def _report(receiver: Receiver, total_bytes: int, on_progress: OnProgress) -> None:
    """Report the bytes received until cancelled. rsync's deltas may total less than `total_bytes`."""
    before = receiver.received_bytes
    while True:
        on_progress(CopyProgress(min(receiver.received_bytes - before, total_bytes), total_bytes))
        await asyncio.sleep(PROGRESS_INTERVAL_S)
