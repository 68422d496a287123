"""Pull the rounds of a standby from its source node. See cube.volumes.core.transfer."""

from __future__ import annotations

from cube.cluster.state_feed import States
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.standbys import Standby
from cube.ports.standbys import RoundResult
from cube.volumes.adapters.tool_shell import numbers_of, output_of
from cube.volumes.adapters.toolbox import VOLUMES, Toolbox
from cube.volumes.adapters.transfer_sockets import TransferTls
from cube.volumes.adapters.transfer_target import Receiver
from cube.volumes.core import transfer as t
from cube.volumes.core.moves import copy_limit_s, space_needed_bytes
from cube.volumes.core.staging_scripts import FREE, SIZE
from cube.volumes.core.transfer_scripts import HAS_DIGEST, NOTE_DIGEST


class RsyncStandbyTransfer:
    """The implementation of cube.ports.standbys.StandbyTransfer.

    The connection and one helper container for each copy are kept until a round fails.
    """

    def __init__(
        self, standby: Standby, *, states: States, toolbox: Toolbox, tls: TransferTls | None
    ) -> None:
        self._names = standby.names
        hello = t.Hello(standby.id, standby.target)
        self._receiver = Receiver(hello, standby.source, states=states, toolbox=toolbox, tls=tls)
        self._limit_s = 0.0

    async def prepare(self, copy_id: str) -> RoundResult | None:
        if self._receiver.is_broken:  # the source's agent may have restarted since the last round
            await self.close()
        async with self._receiver.connected() as receiver:
            source = await receiver.ask(t.Measure())
            size_bytes = source.size_bytes
            self._limit_s = copy_limit_s(size_bytes)
            shell = await receiver.shell(self._volumes(copy_id))
            if not (await shell.run(HAS_DIGEST, source.digest, timeout_s=self._limit_s)).exit_code:
                return RoundResult(size_bytes=size_bytes)
            measured = await shell.run(SIZE + FREE, VOLUMES, timeout_s=self._limit_s)
            used_bytes, free_bytes = numbers_of(measured, 2)
            if (needed_bytes := space_needed_bytes(size_bytes) - used_bytes) > free_bytes:
                raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")
            await receiver.ask(t.BeginPass(is_final=False), self._limit_s)
        return None

    async def fill(self, copy_id: str) -> RoundResult:
        async with self._receiver.connected() as receiver:
            frozen = await receiver.ask(t.Freeze(copy_id), self._limit_s)
            before_bytes = receiver.received_bytes
            await receiver.copy(self._volumes(copy_id), frozen, is_final=True)
            shell = await receiver.shell(self._volumes(copy_id))
            output_of(await shell.run(NOTE_DIGEST, frozen.digest, timeout_s=self._limit_s))
            return RoundResult(
                size_bytes=frozen.size_bytes,
                sent_bytes=receiver.received_bytes - before_bytes,
                freeze_ms=frozen.freeze_ms,
            )

    async def close(self) -> None:
        await self._receiver.close()

    def _volumes(self, copy_id: str) -> dict[str, str]:
        return {name: engine_name(name, copy_id) for name in self._names}
