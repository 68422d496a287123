"""Pull volumes from their source node. See cube.volumes.core.transfer."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any

from cube.asyncutil.background_tasks import cancel_all
from cube.cluster.state_feed import States
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.requests import StartVolumeOperation
from cube.ports.volumes import CopyProgress, OnProgress
from cube.volumes.adapters.mirror import MirrorProcess, open_receiver, tool_mounts
from cube.volumes.adapters.tool_shell import ToolShell
from cube.volumes.adapters.toolbox import Toolbox, ToolMount
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.adapters.transfer_sockets import TransferTls, connect
from cube.volumes.adapters.transfer_source import until_ended
from cube.volumes.core import transfer as t
from cube.volumes.core.transfer_scripts import Argv, ScriptResult, result_of

REPLY_TIMEOUT_S = 1800.0  # a last resort, because the source limits each of its own steps
PROGRESS_INTERVAL_S = 0.25
DISK_FULL = "No space left on device"


class Receiver:
    """The target node's end of a connection, and its helper container.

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
        self.mirror: MirrorProcess | None = None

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

    async def ask(self, request: t.Request) -> t.Reply:
        assert self._link is not None
        self._link.send(request)
        return await _reply(self._link)

    async def open_copies(
        self, mounts: tuple[ToolMount, ...], good: Sequence[str] = (), committed: int = 0
    ) -> int:
        """Start `mirror`, and return the copies' disk usage. See mirror.program.Receiving.recover."""
        assert self._link is not None
        self.mirror = await self._stack.enter_async_context(open_receiver(self._toolbox, mounts))
        await self.mirror.call("recover", good, committed)
        await self.mirror.attach_to(self._link)
        _, used_bytes = await self.run_both(t.Connect(), "connect")
        return int(used_bytes)

    async def call(self, *command: object) -> Any:
        assert self.mirror is not None
        return await self.mirror.call(*command)

    async def run_both(self, request: t.Request, *command: object) -> tuple[t.Reply, Any]:
        """Run a command while the source answers the request. The source notices if they stall."""
        assert self._link is not None
        assert self.mirror is not None
        self._link.send(request)
        remote = asyncio.ensure_future(self._link.receive(t.Reply))
        local = asyncio.ensure_future(self.mirror.call(*command, silence_s_max=None))
        try:
            done, _ = await asyncio.wait([remote, local], return_when=asyncio.FIRST_COMPLETED)
            (remote if remote in done else local).result()
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                return await remote, await local
        except TimeoutError:
            raise VolumeFailed(FailureCode.TRANSFER, "the copy has stalled") from None
        finally:
            await cancel_all(remote, local)

    async def exchange(self, request: t.Request, shell: ToolShell, argv: Argv) -> t.Reply:
        """Run a script whose streams are connected to the one that `request` starts on the source."""
        link = self._link
        assert link is not None
        link.send(request)
        async with self._toolbox.execute(shell.tool, *argv) as streams:
            result = result_of(await link.relay(streams))
        reply = await _reply(link)
        if result.exit_code == 0:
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
        link, self._link, self.mirror = self._link, None, None
        if link is not None:
            link.close()
        await self._stack.aclose()


class MirrorTransfer:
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
        self._expected_bytes = 0  # known only for the first pass
        self._is_watching = False

    async def measure(self) -> int:
        async with self._connected() as receiver:
            self._expected_bytes = (await receiver.ask(t.Measure())).size_bytes
        return self._expected_bytes

    async def copy_live(self, on_progress: OnProgress) -> int:
        async with self._connected() as receiver:
            return await self._copy(receiver, t.Pass(), on_progress)

    async def copy_final(self, on_progress: OnProgress) -> None:
        async with self._connected() as receiver:
            await self._copy(receiver, t.LastPass(self._request.id), on_progress)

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

    async def _copy(self, receiver: Receiver, request: t.Request, on_progress: OnProgress) -> int:
        """Run one pass, flush it, and return the size of the changed files."""
        if receiver.mirror is None:
            volumes = {name: engine_name(name, self._request.id) for name in self._request.names}
            await receiver.open_copies(tool_mounts(volumes, is_writable=True))
        reporting = asyncio.create_task(_report(receiver, self._expected_bytes, on_progress))
        try:
            reply, _ = await receiver.run_both(request, "receive", 0)
            await receiver.call("flush")
        finally:
            reporting.cancel()
        self._expected_bytes = 0
        on_progress(CopyProgress(reply.changed_bytes, reply.changed_bytes))
        return reply.changed_bytes


async def _reply(link: Link) -> t.Reply:
    try:
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            reply: t.Reply = await link.receive(t.Reply)
    except TimeoutError:
        raise VolumeFailed(FailureCode.TRANSFER, "the source is not responding") from None
    return reply


async def _report(receiver: Receiver, total_bytes: int, on_progress: OnProgress) -> None:
    """Report the bytes received until cancelled. Differences may total less than `total_bytes`."""
    before = receiver.received_bytes
    while True:
        on_progress(CopyProgress(min(receiver.received_bytes - before, total_bytes), total_bytes))
        await asyncio.sleep(PROGRESS_INTERVAL_S)
