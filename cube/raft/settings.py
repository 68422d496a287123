"""Timeouts of a member, and how much of the log it keeps."""

from __future__ import annotations

import msgspec

from cube.ports.log import ENTRY_BYTES_MAX
from cube.raft.storage.journal import SEGMENT_BYTES

# Longer than any command: the library cuts commands of this length into chunks, and may mark the last
# one twice.
APPEND_BATCH_BYTES_MAX = ENTRY_BYTES_MAX + 1024
# A leader steps down if no majority has answered for this long. (The library's 30 s would keep a leader
# that is cut off.)
LEADER_FALLBACK_MS = 1500


class RaftSettings(msgspec.Struct, frozen=True):
    """Invariant (checked): 3 × heartbeat < election_min < election_max ≤ 3 s.

    When a leader's process dies, its connections close, and an election starts long before the timeout.
    The timeout is for hosts that vanish or hang. Below 0.3 s, pauses of a busy interpreter would start
    elections.
    """

    heartbeat_ms: int = 150
    election_min_ms: int = 600
    election_max_ms: int = 1_200
    # Entries between two snapshots. Each member adds up to half of it, depending on its address, so
    # that they do not all write one at the same time.
    snapshot_every: int = 10_000
    # Entries that stay in the journal though a snapshot covers them: a member that was away briefly
    # needs no snapshot.
    snapshot_tail: int = 1_000
    # Size of a journal file. Compaction deletes whole files.
    segment_bytes: int = SEGMENT_BYTES
    # False: the log survives kill -9, but not a power failure.
    fsync: bool = True

    def __post_init__(self) -> None:
        if not (0 < 3 * self.heartbeat_ms < self.election_min_ms < self.election_max_ms <= 3_000):
            raise ValueError("need 3 × heartbeat_ms < election_min_ms < election_max_ms ≤ 3000")
        if self.snapshot_every < 2 or self.snapshot_tail < 1 or self.segment_bytes < 1:
            raise ValueError("need snapshot_every ≥ 2, snapshot_tail ≥ 1 and segment_bytes ≥ 1")
