"""The interface for filling the copies of a standby on its target node."""

from typing import Protocol

import msgspec

from cube.model.storage.standbys import ArrivingFile, BusyFile, Standby


class RoundResult(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of a successful round. `size_bytes` is 0 if the volumes hold nothing."""

    size_bytes: int = 0
    sent_bytes: int = 0  # 0 if nothing has changed
    freeze_ms: int = 0
    delay_ms: int = 0  # the round's instant is at least this long after its start
    compared_bytes: int = 0  # what was read of large files only to find their changes
    busy_file: BusyFile | None = None


class SourceStatus(msgspec.Struct, frozen=True):
    has_changes: bool  # an early round is worth its cost
    room_bytes: int  # for the tasks' writes; 0 if the disk is read-only
    lacks_watches: bool = False


class StandbyTransfer(Protocol):
    """The receiving end of one standby, which pulls the volumes from the source node.

    The methods raise only VolumeFailed, give up if the source stalls, and have stopped writing when
    they raise or are cancelled. poll(), fill() and apply() need an open transfer.
    """

    @property
    def is_open(self) -> bool: ...

    @property
    def arriving(self) -> ArrivingFile | None:
        """Return the file that fill() was receiving a moment ago."""
        ...

    async def open(self, standby: Standby) -> None:
        """Connect, apply the rounds that `standby` records as committed, and discard all others.

        The standby's Docker volumes must exist.
        """
        ...

    async def poll(self) -> SourceStatus | None: ...

    async def fill(self, number: int, move_id: str = "", *, may_freeze: bool = True) -> RoundResult:
        """Add a round to the redo log that brings the copy to a new instant, and flush it to disk.

        It builds on all rounds since open(), even uncommitted ones. A volume's first round goes
        straight into its copy. With `move_id`, the instant is after that move has stopped the tasks.
        Unless it `may_freeze` the tasks, busy files make it fail with the code UNSTEADY.
        """
        ...

    async def apply(self, committed: int) -> None:
        """Apply the rounds up to this one to the copy."""
        ...

    async def close(self) -> None:
        """Release the connection and the helper containers."""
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
