"""Keep track of the volume transfers that a node sends and receives for moves and standbys.

The modules that do the copying are imported on first use, because they load the Docker SDK.
"""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING

from cube.asyncutil.background_tasks import cancel_all
from cube.asyncutil.turns import Turns
from cube.cluster.state_feed import States
from cube.data.recovery.abandoned_copies import AbandonedCopy
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import ACTIVE_OPERATIONS_MAX
from cube.model.storage.requests import StartVolumeOperation
from cube.model.storage.standbys import STANDBYS_MAX, Standby
from cube.ports.clock import Clock
from cube.ports.standbys import StandbyTransfer
from cube.ports.volumes import VolumeTransfer
from cube.volumes.adapters.transfer_sockets import TransferTls, accept
from cube.volumes.core.salvage import Selection
from cube.volumes.core.standby_rounds import OWNER_ROUNDS_MAX, RECENT_ROUNDS_MAX, ROUNDS_MAX, TURN_S
from cube.volumes.core.transfer import Hello

if TYPE_CHECKING:
    from cube.volumes.adapters.staging import EngineStaging
    from cube.volumes.adapters.toolbox import Toolbox

# With this many open transfers, a node accepts no more.
TASKS_MAX = ACTIVE_OPERATIONS_MAX + STANDBYS_MAX

_log = logging.getLogger(__name__)


class Transfers:
    """A node's incoming and outgoing volume transfers.

    `tls` is None in an insecure cluster. `toolbox` and `staging` may raise VolumeFailed. The node
    sends no volumes until `wait_until_held` is set to WorkerLoop.wait_until_held.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        states: States,
        tls: TransferTls | None,
        toolbox: Callable[[], Toolbox],
        staging: Callable[[], EngineStaging],
    ) -> None:
        self._node_id = node_id
        self._states = states
        self._tls = tls
        self._toolbox = toolbox
        self._staging = staging
        self._turns = Turns(
            recent_max=RECENT_ROUNDS_MAX,
            total_max=ROUNDS_MAX,
            owner_max=OWNER_ROUNDS_MAX,
            turn_s=TURN_S,
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._served: list[str] = []
        self.wait_until_held: Callable[[str], Awaitable[None]] | None = None

    def receive(self, request: StartVolumeOperation) -> VolumeTransfer:
        """Return the receiving end of a move to this node. May raise VolumeFailed."""
        toolbox = self._toolbox()
        from cube.volumes.adapters.transfer_target import MirrorTransfer

        return MirrorTransfer(
            request, states=self._states, toolbox=toolbox, tls=self._tls, spawn=self._spawn
        )

    def receive_standby(self, standby: Standby) -> StandbyTransfer:
        """Return the receiving end of a standby on this node. May raise VolumeFailed."""
        toolbox = self._toolbox()
        from cube.volumes.adapters.standby_target import MirrorStandbyTransfer

        return MirrorStandbyTransfer(standby, states=self._states, toolbox=toolbox, tls=self._tls)

    async def salvage(self, clock: Clock, copy: AbandonedCopy, is_dry_run: bool) -> Selection:
        """Pull the files that only the abandoned copy has. `clock` gives cluster time."""
        toolbox = self._toolbox()
        from cube.volumes.adapters.salvage import salvage
        from cube.volumes.adapters.transfer_target import Receiver

        hello = Hello("", self._node_id, abandoned=copy.old.engine_name)
        source = copy.old.node_id
        receiver = Receiver(hello, source, states=self._states, toolbox=toolbox, tls=self._tls)
        return await salvage(copy, receiver, toolbox, clock, is_dry_run=is_dry_run)

    def is_serving(self, operation_id: str) -> bool:
        """Return True while this node is handling a request from the move's target node."""
        return operation_id in self._served

    async def admit(self, connection: socket.socket) -> None:
        """Authenticate a connection and serve it in the background. See cube.agent.listening.Admit."""
        connection, caller = await accept(connection, self._tls)
        if self.wait_until_held is None or len(self._tasks) >= TASKS_MAX:
            connection.close()
            return
        try:
            toolbox = self._toolbox()
        except VolumeFailed:
            connection.close()
            return
        from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk
        from cube.volumes.adapters.transfer_source import TransferSource

        source = TransferSource(
            node_id=self._node_id,
            states=self._states,
            toolbox=toolbox,
            disk=EngineVolumeDisk(toolbox),
            wait_until_held=self.wait_until_held,
            served=self._served,
            staging=self._staging,
            turns=self._turns,
        )
        self._spawn(source.serve(connection, caller))

    async def close(self) -> None:
        """End all transfers, and remove their containers."""
        self.wait_until_held = None
        await cancel_all(*self._tasks)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work, name="volume-transfer")
        self._tasks.add(task)
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("volume_transfer_crashed", exc_info=error)
