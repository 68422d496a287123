"""The replicated records of standby copies, and of the failovers that make them current.

A *standby* is a copy of a volume set on another node, which is refreshed in *rounds*. That node has
two Docker volumes for each volume of the set. One holds the copy, and the other its *redo log*. A
round writes only to the redo log, and is applied to the copy after one log entry has committed it. A
broken round therefore never harms the copy.

A streamed database has a standby of its own, on the same node as that of the rest of its set. It has
one Docker volume and no rounds. See cube.model.storage.streams.
"""

from collections.abc import Iterator

import msgspec

from cube.model.ids import NodeId
from cube.model.prose import Prose
from cube.model.storage.operations import Copy, CopyId, FailureCode, VolumeFailure
from cube.model.storage.streams import ServerFault, Stream
from cube.model.storage.volumes import VolumeKey

STANDBYS_MAX = 1_000
OWNER_STANDBYS_MAX = 200  # of one application, or of a job without one
DISCARDED_MAX = 10_000  # beyond this, the oldest records are dropped, but their data stays on disk
ACKNOWLEDGED_FAILOVERS_MAX = 50
FAILOVERS_MAX = 2_000  # beyond this, the set with the most records loses its oldest
# Automatic failovers leave most of ACTIVE_OPERATIONS_MAX to other applications.
OWNER_ACTIVE_FAILOVERS_MAX = 20
FAILOVER_ATTEMPTS_MAX = 5  # automatic ones; a successful round resets the count
PATH_CHARS_MAX = 200  # of a BusyFile or an ArrivingFile
PARTIAL_PREFIX = ".cube-partial-"  # a salvage keeps a file that it replaces as PREFIX + SIZE-NAME
MISSED_ROUNDS_MAX = 3  # a standby that has missed this many rounds is reported as late
REPLACE_AFTER_MS = 600_000  # how long a standby may be down or failing before another is chosen


def standby_copy_id(standby_id: str) -> str:
    return f"{standby_id}-a"


def log_id(copy_id: str) -> str:
    """Return the suffix of the Docker volumes that hold the redo logs of these copies."""
    return f"{copy_id}-log"


class StandbyCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A complete, flushed copy of the volumes `names`. It has every write made before `at_ms`.

    The state machine sets `names`. After a job has added a volume, they are only a part of the set.
    While `in_sync` is True, it also has every commit that the database has acknowledged since.
    """

    node_id: NodeId
    copy_id: str  # the suffix of the Docker volumes' names
    at_ms: int
    size_bytes: int = 0
    sent_bytes: int = 0
    freeze_ms: int = 0
    names: tuple[str, ...] = ()
    in_sync: bool = False
    round: int = 0  # the redo log must be applied up to this round before the copy is used
    changed_at_ms: int = 0  # `at_ms` of the last round that brought a change

    def complete_until_ms(self, now_ms: int) -> int:
        """Return the time before which the copy has every acknowledged write."""
        return max(self.at_ms, now_ms) if self.in_sync else self.at_ms


class BusyFile(msgspec.Struct, frozen=True):
    """The largest file that a freeze has to read whole, as `VOLUME/PATH`.

    `pause_ms` is the size of all such files divided by the measured speed. The state machine sets
    `lag_ms` (see Freezes) and `age_ms`, the time since a round last confirmed these figures.
    """

    path: Prose
    size_bytes: int
    pause_ms: int
    lag_ms: int = 0
    age_ms: int = 0


class ArrivingFile(msgspec.Struct, frozen=True):
    """A file that a long round is sending, as `VOLUME/PATH`."""

    path: Prose
    size_bytes: int
    done_bytes: int


class Freezes(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of a standby's rounds to its tasks. See cube.data.protection.freeze_budget."""

    recent_ms: tuple[int, ...] = ()  # oldest first, with 0 for a round without a freeze
    debt_ms: int = 0  # as of the good copy, and including its freeze
    lag_ms: int = 0  # how old the good copy was when it arrived
    busy_file: BusyFile | None = None


class Standby(msgspec.Struct, frozen=True, kw_only=True):
    """The standby of the volumes `names`, which are on the node `source`.

    - `id`: random, and new with each AssignStandby that does more than add volumes.
    - `source_copy_ids`: VolumeData.copy_id of each volume. A volume leaves `names` when its id
      changes or the volume is removed, and the standby ends with its last volume.
    - `round`: the number of the last recorded round, whether or not it succeeded.
    - `copy`: the last good copy. After `target` has changed, it stays on the previous
      target until the new one has completed a round.
    - `failure`: why the last round failed, or None if it succeeded.
    - `was_deleted`: True if somebody has deleted the copy, and no round has replaced it yet.
    - `missing_image`: an image of the set's tasks that `target` has failed to get.
    - `image_differs`: whether that is because `target` has another image of that name.
    - `is_source_full`: whether the volumes' disk on `source` has been full or read-only for a minute.
    - `lacks_watches`: whether the kernel of `source` cannot watch all of their directories.
    """

    id: str
    source: NodeId
    target: NodeId
    names: tuple[str, ...]
    source_copy_ids: tuple[CopyId, ...]
    assigned_at_ms: int = 0
    round: int = 0
    copy: StandbyCopy | None = None
    failure: VolumeFailure | None = None
    failures: int = 0  # consecutive failed rounds
    failed_failovers: int = 0  # see FAILOVER_ATTEMPTS_MAX
    was_deleted: bool = False
    missing_image: str = ""
    image_differs: bool = False
    is_source_full: bool = False
    lacks_watches: bool = False
    stream: Stream | None = None
    freezes: Freezes = Freezes()
    arriving: ArrivingFile | None = None  # until the current round ends

    @property
    def volume(self) -> str:
        """Return the name of the first volume. A streaming standby has only this one."""
        return self.names[0]

    @property
    def key(self) -> VolumeKey:
        return VolumeKey(self.source, self.volume)

    @property
    def copy_ids(self) -> tuple[str, ...]:
        """Return the suffixes of the Docker volumes that `target` has for each volume."""
        return (self.copy_id,) if self.stream else (self.copy_id, log_id(self.copy_id))

    @property
    def in_sync(self) -> bool:
        return self.copy is not None and self.copy.in_sync

    @property
    def fault(self) -> ServerFault | None:
        """Return what is wrong with the server that a streaming standby follows."""
        return self.stream.fault if self.stream else None

    @property
    def does_not_start(self) -> bool:
        """Return True if a streaming standby's server keeps failing on its copy."""
        is_failing = self.failure is not None and self.failure.code is FailureCode.NOT_STARTING
        return is_failing and self.has_own_copy

    @property
    def copy_id(self) -> str:
        return self.stream.copy_id if self.stream else standby_copy_id(self.id)

    @property
    def own_names(self) -> tuple[str, ...]:
        """Return the volumes of which `target` has a good copy from this standby's rounds."""
        return self.copy.names if self.copy and self.has_own_copy else ()

    @property
    def beside(self) -> str:
        """Return a path in the volume that a streaming standby lacks, or ""."""
        return self.stream.database.beside if self.stream and self.stream.database else ""

    @property
    def has_own_copy(self) -> bool:
        """Return True if a round has succeeded since the standby was assigned to `target`."""
        copy = self.copy
        return copy is not None and copy.node_id == self.target and copy.copy_id in self.copy_ids

    def docker_volumes(self) -> list[tuple[NodeId, str, str]]:
        """Return the node, volume name and copy id of each Docker volume that the standby may have."""
        found = [(self.target, name, copy_id) for name in self.names for copy_id in self.copy_ids]
        if self.copy is not None and not self.has_own_copy:
            found += [(self.copy.node_id, name, self.copy.copy_id) for name in self.copy.names]
        return found


class SetStandbys(msgspec.Struct, frozen=True):
    """The standbys of a volume set: one for each streamed database, and one for all other volumes.

    `copiers` has more than one only after sets have been joined, until their first joint round.
    """

    streams: tuple[Standby, ...]
    copiers: tuple[Standby, ...]

    def __iter__(self) -> Iterator[Standby]:
        return iter(self.streams + self.copiers)

    def differing_image(self, node_id: NodeId) -> str:
        """Return the name of an image of which the node has another version, or ""."""
        on_node = (standby for standby in self if standby.target == node_id)
        return next((standby.missing_image for standby in on_node if standby.image_differs), "")

    @property
    def leader(self) -> Standby | None:
        """Return the standby that decides on which node all of the set's standbys are kept."""
        return next(iter(self), None)

    @property
    def copier(self) -> Standby | None:
        """Return the copier whose copy a failover uses. Any other's copy is from a different time."""
        return next(iter(self.copiers), None)


class DiscardedCopy(Copy, frozen=True, kw_only=True):
    """A Docker volume of a standby that has ended. Its node deletes it (see ForgetVolumeCopy).

    If it is the redo log of the copy `log_of`, and that is kept, the node first applies it.
    """

    log_of: StandbyCopy | None = None


class Failover(msgspec.Struct, frozen=True, kw_only=True):
    """A finished failover, which gave up the writes made after `good_until_ms`.

    `id` is the operation's id. `last_seen_ms` is no earlier than the old node's last heartbeat.
    `stopped_by_ms` is when its tasks had certainly stopped, or 0 if one of them had no lease
    or the node had been removed. `series` has the VolumeData.series of each volume, or "" once
    that volume has been deleted. `is_lossless` means that the copy had every acknowledged commit.
    `in_sync` names the databases that lost none, even if other volumes lost writes. `fault` is what
    was wrong with a database's server.
    """

    id: str
    names: tuple[str, ...]
    source: NodeId
    target: NodeId
    source_name: str
    target_name: str
    at_ms: int
    good_until_ms: int
    last_seen_ms: int
    stopped_by_ms: int = 0
    is_automatic: bool = False
    is_acknowledged: bool = False
    series: tuple[str, ...] = ()
    is_lossless: bool = False
    in_sync: tuple[str, ...] = ()
    fault: ServerFault | None = None

    @property
    def was_source_up(self) -> bool:
        """Return True if the old node was still up, so that the failover waited for no lease."""
        return self.stopped_by_ms == self.last_seen_ms

    @property
    def had_last_copy(self) -> bool:
        """Return True if the copy was made after the old tasks had stopped for a shutdown."""
        return 0 < self.stopped_by_ms < self.good_until_ms


class AssignStandby(msgspec.Struct, frozen=True, kw_only=True, tag="standby_assign"):
    """A command to give a volume set a standby on `target`, or to move its standby there."""

    id: str
    source: NodeId
    target: NodeId
    names: tuple[str, ...]

    @property
    def key(self) -> VolumeKey:
        return VolumeKey(self.source, self.names[0])


class EndStandby(msgspec.Struct, frozen=True, tag="standby_end"):
    """A command to end a standby that is no longer wanted, and to discard its copies."""

    id: str


class RecordStandbyRound(msgspec.Struct, frozen=True, kw_only=True, tag="standby_round"):
    """A command to record a round's result. It is rejected unless `round` is Standby.round + 1.

    `copy` must name Standby.copy_id. `age_ms` is the monotonic time from before the freeze until this
    command was made; it limits `copy.at_ms` if a node's clock is ahead.

    With neither `copy` nor `failure`, only the number advances. A node sends such a command before
    its first round, so that a delayed command of an earlier agent cannot commit a round that this
    agent has discarded. A failed round names in `deleted` the volumes whose good copy
    no longer exists. Every record sets the Standby fields from `missing_image` to `lacks_watches`.
    """

    id: str
    round: int
    copy: StandbyCopy | None = None
    age_ms: int = 0
    failure: VolumeFailure | None = None
    deleted: tuple[str, ...] = ()
    missing_image: str = ""
    image_differs: bool = False
    is_source_full: bool = False
    lacks_watches: bool = False
    busy_file: BusyFile | None = None


class RecordStandbyProgress(msgspec.Struct, frozen=True, tag="standby_progress"):
    """A command to set Standby.arriving. It is ignored unless `round` is Standby.round + 1."""

    id: str
    round: int
    arriving: ArrivingFile | None


class FenceFailover(msgspec.Struct, frozen=True, kw_only=True, tag="failover_fence"):
    """The leader's command to advance a failover to HOLDING, because the old leases have ended.

    `silent_ms` is a lower bound on the time since the old node's last heartbeat. The leader
    proposes this command in order with the leases that it grants (LeaderLoop.lease), so the old
    node cannot get another lease without also learning that its tasks are held.
    """

    term: int
    id: str
    silent_ms: int


class AcknowledgeFailover(msgspec.Struct, frozen=True, tag="failover_ack"):
    """A command to record that an operator has seen a failover's loss."""

    id: str


class RecordSalvage(msgspec.Struct, frozen=True, tag="failover_salvage"):
    """A command to record how many files only an abandoned copy has, or that they were copied."""

    node_id: NodeId
    engine_name: str
    files: int
    is_done: bool = False
