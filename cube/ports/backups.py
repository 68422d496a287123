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
    """A directory of cluster state backups, which other nodes and clusters may share.

    If the directory is unusable or unresponsive, every method raises Unavailable with advice for
    the operator.
    """

    async def found(self, cluster_id: str) -> list[Backup]:
        """Return the cluster's backups, oldest first.

        Backups are ordered by log position, since clocks may be wrong. Only complete files signed
        with the current cluster key are included, and duplicates are listed once.
        """
        ...

    async def save(self, node: str, encode: Encode) -> Backup:
        """Write a new backup durably and verify it by reading it back.

        A crash or failure leaves nothing that found() would return. `encode` is called on another
        thread. `node` is the name of the writing node.
        """
        ...

    async def remove(self, name: str) -> None:
        """Delete the backup if it exists."""
        ...
