"""The replicated record of what Cube promises for a volume set. See cube.data.protection.set_plans."""

import msgspec

from cube.model.ids import NodeId

FAILOVER_AFTER_MS = 30_000
LOSSLESS_FAILOVER_AFTER_MS = 5_000
ROUNDS_PER_LOSS = 6  # a few slow or failed rounds then still allow a failover
INTERVAL_MS_MIN = 10_000
INTERVAL_MS_MAX = 24 * 3_600_000


class ProtectedSet(msgspec.Struct, frozen=True, kw_only=True):
    """The protection of a volume set on the node `primary`. The defaults mean that it has none.

    The `streamed` volumes lose no commit, and the `copied` ones at most `max_loss_ms` of writes. All
    of them fail over together, and without anybody's consent if the set `is_automatic`.
    """

    primary: NodeId = NodeId("")
    streamed: tuple[str, ...] = ()
    copied: tuple[str, ...] = ()
    max_loss_ms: int = 0
    is_automatic: bool = False

    @property
    def members(self) -> tuple[str, ...]:
        return self.streamed + self.copied

    @property
    def standbys(self) -> list[tuple[str, ...]]:
        """Return the volumes of each standby that the set needs, streaming ones first."""
        streams: list[tuple[str, ...]] = [(name,) for name in self.streamed]
        return [*streams, self.copied] if self.copied else streams

    @property
    def is_lone_database(self) -> bool:
        return len(self.streamed) == 1 and not self.copied

    @property
    def interval_ms(self) -> int:
        """Return the usual time between two rounds."""
        return max(INTERVAL_MS_MIN, min(self.max_loss_ms // ROUNDS_PER_LOSS, INTERVAL_MS_MAX))

    @property
    def failover_after_ms(self) -> int:
        """Return how long the set's node must be silent before an automatic failover."""
        return FAILOVER_AFTER_MS if self.copied else LOSSLESS_FAILOVER_AFTER_MS
