"""The interface for filling the copies of a standby on its target node."""

from __future__ import annotations

from typing import Protocol

import msgspec

from cube.model.storage.standbys import Standby


class RoundResult(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of a successful round. `size_bytes` is 0 if the volumes hold nothing."""

    size_bytes: int = 0
    sent_bytes: int = 0
    freeze_ms: int = 0


class StandbyTransfer(Protocol):
    """The receiving end of one standby, which pulls the volumes from the source node.

    A round calls prepare() and then fill() with the same `copy_id`, whose Docker volumes must exist.
    It writes to no other volumes. Both methods raise only VolumeFailed, give up if the source stalls,
    and have stopped writing when they raise or are cancelled. The next round may follow any failure.
    """

    async def prepare(self, copy_id: str) -> RoundResult | None:
        """Check the free space on both nodes, and do the work that needs no freeze.

        A result ends the round: the copy already equals the volumes as of the start of this call.
        """
        ...

    async def fill(self, copy_id: str) -> RoundResult:
        """Make the copy identical to the source's volumes at one instant, and flush it to disk.

        That instant is later than the start of this call.
        """
        ...

    async def close(self) -> None:
        """Release the connection, the helper containers and the source's staging copy."""
        ...


class Promoter(Protocol):
    """The streaming standbys of this node, as moves and failovers need them.

    All methods raise only VolumeFailed.
    """

    async def prepare_switchover(self, standby: Standby) -> None:
        """Copy the latest changes to the primary's own files, such as its settings."""
        ...

    async def would_lose_tables(self, standby: Standby) -> bool:
        """Return True if the database has unlogged tables, which a promotion empties."""
        ...

    async def would_lose_files(self, standby: Standby) -> bool:
        """Return True if a running database's volume has files that only a copy would move."""
        ...

    async def promote(self, standby: Standby) -> None:
        """Make the standby's copy ready for an ordinary task. The operation must be HOLDING."""
        ...
