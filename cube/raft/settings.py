"""Timeouts and log retention settings of a Raft member."""

import msgspec

from cube.ports.log import ENTRY_BYTES_MAX
from cube.raft.storage.journal import SEGMENT_BYTES

# This limit must exceed the size of any command. PySyncObj splits a command that reaches the limit
# into pickled chunks.
APPEND_BATCH_BYTES_MAX = ENTRY_BYTES_MAX + 1024
# A leader steps down if no majority has replied for this long. The library's default of 30 s would
# keep a partitioned leader in place for too long.
LEADER_FALLBACK_MS = 1500


class RaftSettings(msgspec.Struct, frozen=True):
    """Timing and storage settings of a Raft member.

    The constructor checks that 3 × heartbeat < election_min < election_max ≤ 3 s.

    When a leader's process dies, its connections close and an election starts long before the
    timeout. The timeout covers hosts that vanish or hang. Below 0.3 s, pauses in a busy interpreter
    would trigger elections.
    """

    heartbeat_ms: int = 150
    election_min_ms: int = 600
    election_max_ms: int = 1_200
    # Number of entries between snapshots. Each member increases this by up to 50%, depending on its
    # address, so that members do not all write snapshots at the same time.
    snapshot_every: int = 10_000
    # Number of entries kept in the journal after a snapshot covers them, so that a member that was
    # briefly offline can catch up without a snapshot.
    snapshot_tail: int = 1_000
    # Size of a journal file. Compaction deletes whole files.
    segment_bytes: int = SEGMENT_BYTES
    # Without fsync, the log survives kill -9 but not a power failure.
    fsync: bool = True

    def __post_init__(self) -> None:
        if not (0 < 3 * self.heartbeat_ms < self.election_min_ms < self.election_max_ms <= 3_000):
            raise ValueError("expected 3 × heartbeat_ms < election_min_ms < election_max_ms ≤ 3000")
        if self.snapshot_every < 2 or self.snapshot_tail < 1 or self.segment_bytes < 1:
            raise ValueError("expected snapshot_every ≥ 2, snapshot_tail ≥ 1 and segment_bytes ≥ 1")
