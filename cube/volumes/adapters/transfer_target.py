"""Pull the volumes of a move from its source node. See cube.volumes.core.transfer."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine

from cube.cluster.state_feed import States
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, StartVolumeOperation, engine_name
from cube.ports.volumes import CopyProgress, OnProgress, VolumeUsage
from cube.volumes.adapters.toolbox import AttachedTool, Toolbox, ToolMount
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.adapters.transfer_sockets import TransferTls, connect
from cube.volumes.adapters.transfer_source import idle_tool, until_ended
from cube.volumes.core import transfer as t
from cube.volumes.core.transfer_scripts import ScriptResult, has_copied, receive_script, result_of

REPLY_TIMEOUT_S = 1800.0  # a last resort, because the source limits each of its own steps
PROGRESS_INTERVAL_S = 0.25
DISK_FULL = "No space left on device"


class RsyncTransfer:
    """The implementation of cube.ports.volumes.VolumeTransfer.

    The connection and the helper container are set up at first use, and last until a method fails
    or the move ends, so the final pass neither starts nor removes a container. `spawn` runs a
    coroutine in the background.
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
        self._request, self._states, self._toolbox = request, states, toolbox
        self._tls, self._spawn = tls, spawn
        self._stack = contextlib.AsyncExitStack()
        self._busy = asyncio.Lock()
        self._link: Link | None = None
        self._tool: AttachedTool | None = None

    async def measure(self) -> dict[str, VolumeUsage]:
        async with self._connected() as link:
            return (await self._ask(link, t.Measure())).usage

    async def copy_live(self, on_progress: OnProgress) -> int:
        async with self._connected() as link:
            return await self._copy(link, on_progress, is_final=False)

    async def copy_final(self, on_progress: OnProgress) -> None:
        async with self._connected() as link:
            await self._copy(link, on_progress, is_final=True)
            await self._ask(link, t.EndPass())

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[Link]:
        async with self._busy:
            try:
                yield self._link or await self._connect()
            except BaseException:
                await self._close()
                raise

    async def _connect(self) -> Link:
        request, state = self._request, self._states.state
        if (source := state.nodes.get(request.source)) is None:
            raise VolumeFailed(FailureCode.NODE_DOWN, state.name_of_node(request.source))
        link = self._link = Link(await connect(source.facts.http_address, source.id, self._tls))
        self._spawn(self._close_when_ended())
        await self._ask(link, t.Hello(request.id, request.target))
        return link

    async def _close_when_ended(self) -> None:
        try:
            await until_ended(self._states, self._request)
        finally:
            async with self._busy:
                await self._close()

    async def _close(self) -> None:
        link, self._link, self._tool = self._link, None, None
        if link is not None:
            link.close()
        await self._stack.aclose()

    async def _ask(self, link: Link, request: t.Request) -> t.Reply:
        link.send(request)
        return await self._reply(link)

    async def _reply(self, link: Link) -> t.Reply:
        limit_s = REPLY_TIMEOUT_S + t.stop_limit_ms(self._states.state, self._request) / 1000
        try:
            async with asyncio.timeout(limit_s):
                reply: t.Reply = await link.receive(t.Reply)
        except TimeoutError:
            raise VolumeFailed(FailureCode.TRANSFER, "the source is not responding") from None
        return reply

    async def _copy(self, link: Link, on_progress: OnProgress, *, is_final: bool) -> int:
        """Run one copy pass, and return the size of the changed files."""
        request = self._request
        if self._tool is None:
            mounts = tuple(
                ToolMount(engine_name(name, request.id), name, is_writable=True)
                for name in request.names
            )
            attaching = self._toolbox.attach(idle_tool(mounts))
            self._tool = await self._stack.enter_async_context(attaching)
        begun = await self._ask(link, t.BeginPass(is_final))
        reporting = asyncio.create_task(_report(link, begun.changed_bytes, on_progress))
        try:
            if begun.has_changes:
                await self._receive(link, self._tool, only_changed=True, is_final=is_final)
            await self._receive(link, self._tool, only_changed=False, is_final=is_final)
        finally:
            reporting.cancel()
        on_progress(CopyProgress(begun.changed_bytes, begun.changed_bytes))
        return begun.changed_bytes

    async def _receive(
        self, link: Link, tool: AttachedTool, *, only_changed: bool, is_final: bool
    ) -> None:
        link.send(t.Send(only_changed))
        argv = receive_script(self._request.names, only_changed=only_changed)
        async with self._toolbox.execute(tool, *argv) as streams:
            result = result_of(await link.relay(streams))
        errors = (await self._reply(link)).errors
        if has_copied(result, is_final=is_final):
            return
        if DISK_FULL in result.errors:
            raise VolumeFailed(FailureCode.NO_SPACE)
        both = ScriptResult(result.exit_code, f"{errors}\n{result.errors}")
        raise VolumeFailed(FailureCode.TRANSFER, both.message)


async def _report(link: Link, total_bytes: int, on_progress: OnProgress) -> None:
    """Report the bytes received until cancelled. rsync's deltas may total less than `total_bytes`."""
    before = link.received_bytes
    while True:
        on_progress(CopyProgress(min(link.received_bytes - before, total_bytes), total_bytes))
        await asyncio.sleep(PROGRESS_INTERVAL_S)
