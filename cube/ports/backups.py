from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import msgspec

from cube.model.encoding.saved_state import SavedHeader

Encode = Callable[[], tuple[SavedHeader, list[bytes]]]


class Backup(msgspec.Struct, frozen=True):
    name: str
    header: SavedHeader


class Backups(Protocol):
    """Saved states in a directory, which other nodes and clusters may share. Every call raises Unavailable,
    with what a person can do, if the directory cannot be used or does not respond."""

    async def found(self, cluster_id: str) -> list[Backup]:
        """Those of the cluster, oldest first: by their place in the log, as clocks may have been wrong.

        Only complete files that are signed with the current cluster key count, and copies count once.
        """
        ...

    async def save(self, node: str, encode: Encode) -> Backup:
        """A new one, durable and read back. A kill or a failure leaves nothing that found() returns.
        `encode` is called on another thread. `node`: the writer's name."""
        ...

    async def remove(self, name: str) -> None:
        """It is not there."""
        ...
