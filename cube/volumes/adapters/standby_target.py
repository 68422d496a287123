"""Pull the rounds of a standby from its source node. See cube.volumes.core.transfer."""

from cube.cluster.state_feed import States
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode
from cube.model.storage.requests import StartMove
from cube.model.storage.standbys import ArrivingFile, Standby
from cube.ports.standbys import RoundResult, SourceStatus
from cube.volumes.adapters.mirror import standby_mounts
from cube.volumes.adapters.toolbox import Toolbox
from cube.volumes.adapters.transfer_sockets import TransferTls
from cube.volumes.adapters.transfer_target import Receiver
from cube.volumes.core import transfer as t
from cube.volumes.core.moves import space_needed_bytes


class MirrorStandbyTransfer:
    """The implementation of cube.ports.standbys.StandbyTransfer.

    The connection and the helper container are kept until one of them fails.
    """

    def __init__(
        self, standby: Standby, *, states: States, toolbox: Toolbox, tls: TransferTls | None
    ) -> None:
        hello = t.Hello(standby.id, standby.target)
        self._receiver = Receiver(hello, standby.source, states=states, toolbox=toolbox, tls=tls)
        self._standby = standby
        self._states = states
        self._known_moves: set[str] = set()
        self._size_bytes = 0

    @property
    def is_open(self) -> bool:
        return self._receiver.mirror is not None and not self._receiver.is_broken

    @property
    def arriving(self) -> ArrivingFile | None:
        return self._receiver.mirror.arriving if self._receiver.mirror else None

    async def open(self, standby: Standby) -> None:
        await self.close()
        committed = standby.copy.round if standby.copy else 0
        async with self._receiver.connected() as receiver:
            mounts = standby_mounts(standby.names, standby.copy_id)
            self._size_bytes = await receiver.open_copies(mounts, standby.own_names, committed)
            if standby.own_names != standby.names:
                source = await receiver.ask(t.Measure())
                needed_bytes = space_needed_bytes(source.size_bytes) - self._size_bytes
                if needed_bytes > (free_bytes := await receiver.call("free_bytes")):
                    raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")

    async def poll(self) -> SourceStatus | None:
        async with self._receiver.connected() as receiver:
            return (await receiver.ask(t.Poll())).status

    async def fill(self, number: int, move_id: str = "", *, may_freeze: bool = True) -> RoundResult:
        request = t.LastPass(move_id) if move_id else t.Capture(may_freeze, self._has_new_move())
        spare_bytes = space_needed_bytes(self._size_bytes) - self._size_bytes
        async with self._receiver.connected() as receiver:
            before_bytes = receiver.received_bytes
            reply, _ = await receiver.run_both(request, "receive", spare_bytes)
            if reply.failure is None:
                has_changes = await receiver.call("seal", number)
                self._size_bytes = reply.size_bytes
                return RoundResult(
                    size_bytes=reply.size_bytes,
                    sent_bytes=receiver.received_bytes - before_bytes if has_changes else 0,
                    freeze_ms=reply.freeze_ms,
                    delay_ms=reply.delay_ms,
                    compared_bytes=reply.compared_bytes,
                    busy_file=reply.busy_file,
                )
        raise VolumeFailed(reply.failure.code, reply.failure.detail)

    def _has_new_move(self) -> bool:
        """Return True if a move of the volumes to this node has begun since the last call."""
        known = self._known_moves
        self._known_moves = {
            move.id
            for move in self._states.state.storage.running(StartMove)
            if move.target == self._standby.target and self._standby.volume in move.names
        }
        return not self._known_moves <= known

    async def apply(self, committed: int) -> None:
        async with self._receiver.connected() as receiver:
            await receiver.call("replay", committed)

    async def close(self) -> None:
        await self._receiver.close()
