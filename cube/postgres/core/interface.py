"""The interfaces to a database's server and to its standby. All methods may raise VolumeFailed."""

import enum
from collections.abc import Awaitable, Callable
from typing import Protocol

from cube.model.servers import CollationKind, PasswordStatus
from cube.postgres.core.commits import Replication
from cube.postgres.core.health import Reading
from cube.postgres.core.passwords import Wanted
from cube.postgres.core.reuse import OldCopy, Source
from cube.postgres.core.servers import Server


class Primary(Protocol):
    """A connection to the server in a database's task. Only checkpoint() may overlap other calls."""

    async def open(self) -> bool:
        """Connect, and end any earlier agent's connection. Return False if the server is starting."""
        ...

    async def inspect(self) -> Server: ...

    async def prepare(self, password: str) -> None:
        """Let a standby log in, and limit the WAL that is kept for it. Call inspect() first.

        Call this regularly. It repairs what the user has changed, and otherwise writes nothing.
        """
        ...

    async def replication(self, name: str) -> Replication:
        """Look at the standby. Call this often, because it also makes way for DROP DATABASE."""
        ...

    async def wait_for(self, name: str) -> None:
        """Make commits wait for the standby of this name, or for none if it is empty."""
        ...

    async def stop_waiting(self) -> None:
        """Let commits go on without Cube's standby. Unlike wait_for(), this needs no login."""
        ...

    async def checkpoint(self) -> None:
        """Return once the checkpointer has read every earlier change of the settings."""
        ...

    async def restore_slot(self, name: str) -> None:
        """Create the standby's replication slot if somebody has dropped it."""
        ...

    async def drop_slots(self, kept: str) -> None:
        """Drop the replication slots of Cube's standbys, except for that of `kept`."""
        ...

    async def undo_preparation(self) -> None: ...

    async def close(self) -> None: ...


class Probe(Protocol):
    """A way to examine the server in a database's task without a login. It raises nothing."""

    async def examine(self, *, pings: bool, timeout_s: float | None = None) -> Reading | None:
        """Check the disk, and with `pings` also that the server has started.

        After the timeout, the server counts as HUNG, and the next call waits for the same check.
        """
        ...

    async def aclose(self) -> None: ...


class Upkeep(Protocol):
    """The server in any database's task. Both methods return None while it is starting."""

    async def set_password(self, wanted: Wanted) -> PasswordStatus | None:
        """Set a password, and admit only the wanted clients without it. This is idempotent."""
        ...

    async def stale_collations(self) -> tuple[CollationKind, ...] | None: ...


class Following(enum.StrEnum):
    """The condition of a standby's copy."""

    STREAMING = "streaming"
    IDLE = "idle"  # its server runs, but receives nothing
    STOPPED = "stopped"  # its server does not start
    LOST = "lost"  # the primary no longer has the WAL that it needs
    PROMOTED = "promoted"
    EMPTY = "empty"


class Replica(Protocol):
    """The copy in a standby's task. Its server outlives this agent."""

    async def follow(self, *, asks_primary: bool) -> Following:
        """Start the server if necessary. With `asks_primary`, also copy the configuration files.

        Without it, a server that runs counts as IDLE.
        """
        ...

    async def last_error(self) -> str:
        """Return the server's own reason for stopping."""
        ...

    async def reserve(self) -> Source:
        """Stop the server, and make the primary keep its WAL from now on."""
        ...

    async def old_copy(self) -> OldCopy | None: ...

    async def rewind(self, copy: OldCopy, source: Source) -> bool:
        """Undo what the copy has beyond the primary's history. If this fails, it must be erased."""
        ...

    async def erase(self) -> None: ...

    async def seed(
        self, rate_bytes_per_s: int, on_percent: Callable[[int], Awaitable[None]]
    ) -> None:
        """Fill the erased copy from the primary. A rate of 0 means no limit."""
        ...

    async def finish_fill(self) -> None:
        """Mark the copy as a standby's, and flush it."""
        ...

    async def has_unlogged_tables(self) -> bool: ...

    async def lacks_files(self) -> bool:
        """Return True if the primary's volume has files beside its data directory."""
        ...

    async def promote(self) -> None:
        """Replay all WAL, and leave a stopped primary that waits for nobody. This is idempotent."""
        ...
