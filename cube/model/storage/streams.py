"""The replicated records of standbys that PostgreSQL's own replication keeps up to date.

Such a standby has one Docker volume, and a task on its node that mounts it. The rules that make it
safe to fail over to are in cube.postgres.core.commits.
"""

import enum

import msgspec

from cube.model.ids import NodeId, TaskId
from cube.model.storage.operations import CopyId, VolumeFailure
from cube.model.task import CommitReading

STREAM_REPLACE_AFTER_MS = 180_000  # how long its node may be away or failing; enough for a reboot
RUN_DIRECTORY = "/run/cube-standby"  # a tmpfs in the standby's task
LOG_PIPE = f"{RUN_DIRECTORY}/log"  # the task prints whatever is written to this
LAST_ERROR = f"{RUN_DIRECTORY}/error"  # the last line of that log that may explain a crash


class Database(msgspec.Struct, frozen=True, kw_only=True):
    """A running PostgreSQL server, as its primary has found it.

    `system_id` is set by initdb, and is the same in all copies. `directory` is the data directory in
    the container, and `owner` its `UID:GID`. `version` is that of the job whose task runs the server.
    `beside` is one of the volume's paths outside the data directory, which a standby lacks, or "".
    """

    system_id: str
    directory: str
    owner: str
    port: int
    version: int
    beside: str = ""


class ProjectDatabase(msgspec.Struct, frozen=True, kw_only=True):
    """A data directory that was found in a volume of a job with `max_loss`.

    `version` is 0 until the primary has checked the server, and then that server's job version. With a
    `refusal`, the volume is copied in rounds, together with the project's other data.
    """

    volume: str
    is_anonymous: bool = False
    version: int = 0
    refusal: VolumeFailure | None = None


class ServerFault(enum.StrEnum):
    """Why a database cannot serve its clients although its node is up."""

    DOWN = "down"
    RECOVERING = "recovering"  # it is making progress, so no automatic failover follows
    PAUSED = "paused"
    HUNG = "hung"
    NO_SPACE = "no_space"
    UNWRITABLE = "unwritable"
    DAMAGED = "damaged"


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a Standby that only a streaming one has.

    - `copy_id`: the suffix of its Docker volume, which an earlier primary left behind if it `is_reused`.
    - `since_ms`: when the standby last came into sync or, if it is not, when protection ended.
    - `database`: None until the primary has prepared the server for this standby or an earlier one.
    - `refusal`: why the primary's server cannot have a standby. Standby.failure is the target's.
    - `checked_version`: the version of the job whose server the primary last accepted or refused.
    - `fills`: how often the target has begun to rewind or seed its copy.
    - `percent`: the progress of the seeding.
    - `lag_bytes`: the WAL that the standby has yet to replay, which delays a failover.
    - `fault`: what has been wrong with the primary's server since `fault_since_ms`.
    """

    copy_id: str
    since_ms: int
    is_reused: bool = False
    database: Database | None = None
    refusal: VolumeFailure | None = None
    task_id: TaskId = TaskId("")
    fills: int = 0
    percent: int = 0
    lag_bytes: int = 0
    checked_version: int = 0
    fault: ServerFault | None = None
    fault_since_ms: int = 0


class StreamStep(enum.StrEnum):
    """The kinds of RecordStream. The comments describe its other fields."""

    # From the primary
    PREPARED = "prepared"  # `database`
    REFUSED = "refused"  # `failure`, and `number` is Stream.checked_version
    IN_SYNC = "in_sync"  # `number` is Standby.round + 1, as read before the primary began to join
    LAGGING = "lagging"  # `number` is Stream.lag_bytes
    PROBED = "probed"  # `fault`, or None if it is over; `number` is its age in milliseconds
    # From the target
    REFILLING = "refilling"  # `number` is Stream.fills + 1; this gives up the copy
    SEEDING = "seeding"  # `number` is Stream.percent
    FILLED = "filled"  # `number` is Stream.fills, and `size_bytes` the size of the copy
    WORKING = "working"  # `failure`, or None if an earlier one is over


class RecordStream(msgspec.Struct, frozen=True, kw_only=True, tag="stream_record"):
    """A command to record a step of the streaming standby `id`."""

    id: str
    step: StreamStep
    number: int = 0
    size_bytes: int = 0
    database: Database | None = None
    failure: VolumeFailure | None = None
    fault: ServerFault | None = None


class ReleaseCommits(msgspec.Struct, frozen=True, kw_only=True, tag="stream_release"):
    """A primary's request to let its database commit without a standby.

    It is accepted only if `copy_id` is the volume's current copy, and its standby, if it has one, is
    not being promoted. `has_waited` means that commits have waited for the standby until now.
    `is_final` means that the database no longer has any of Cube's settings.

    `status_at_ms` is that of the node as the primary last saw it, or 0. A request that was delayed
    past a change of status is rejected if commits still wait, and a living primary asks again.
    """

    node_id: NodeId
    name: str
    copy_id: CopyId
    has_waited: bool = False
    is_final: bool = False
    status_at_ms: int = 0


class StartStandbyTask(msgspec.Struct, frozen=True, kw_only=True, tag="stream_task"):
    """A target's command to replace the task `previous` of the standby `id`."""

    id: str
    task_id: TaskId
    previous: TaskId


class RecordArchive(msgspec.Struct, frozen=True, kw_only=True, tag="stream_archive"):
    """A primary's command to set VolumeData.archive_failure and VolumeData.idle_since_ms.

    For a database that has neither a stream nor a timeline, it is the verdict on the server.
    """

    node_id: NodeId
    name: str
    failure: VolumeFailure | None = None
    is_idle: bool = False


class RecordCommits(msgspec.Struct, frozen=True, kw_only=True, tag="stream_commits"):
    """A database's node's command to add a reading to a migration's task. The first one stays."""

    node_id: NodeId
    task_id: TaskId
    reading: CommitReading


StreamCommand = RecordStream | ReleaseCommits | StartStandbyTask | RecordArchive | RecordCommits
