"""The table of all helper containers: what each may mount, and what it knows.

No process that holds a credential reads a directory that a task can write to. The task could swap a
link into its path, and lead it to its own environment, its keys or the repository. Links in a copy
that no longer changes are harmless, because restic stores and restores them without following them.
"""

import enum

from cube.data.specs.project_files import is_copy_name
from cube.model.storage.operations import STAGING_PREFIX

NAME_PREFIX = "cube-tool-"
CACHE = "/cache"  # where restic has the node's cache, which only restic writes to


class Mounts(enum.Enum):
    """The data that a helper container may mount, besides scratch, its repository and a cache."""

    NOTHING = enum.auto()
    AGENT_DIRECTORY = enum.auto()
    STAGING = enum.auto()  # temporary volumes, which only Cube's own programs write to
    IDLE_COPIES = enum.auto()  # those, or a standby's copy while its rounds are held back
    NEW_COPIES = enum.auto()  # volumes that were just created, and that no task has had yet
    OWN_VOLUME = enum.auto()  # one that the starting task mounts whole, and may write to anyway
    ANY_VOLUME = enum.auto()


class Trust(enum.Enum):
    """The programs and secrets in a helper container."""

    CREDENTIALS = enum.auto()  # restic, with the repository's secrets and the host's network
    PLAIN = enum.auto()  # Cube's programs, without secrets or a network
    JOB_IMAGE = enum.auto()  # a job's programs, without secrets, a network or capabilities


@enum.unique
class Purpose(enum.Enum):
    """A row of the table. Each belongs to one place in the code."""

    MANAGE_REPOSITORY = "create, list, tidy and unlock", Mounts.NOTHING, Trust.CREDENTIALS
    CHECK_REPOSITORY = "check, prune and try a restore", Mounts.NOTHING, Trust.CREDENTIALS
    BACK_UP = "back up a staging or standby copy", Mounts.IDLE_COPIES, Trust.CREDENTIALS
    RESTORE = "restore a backup", Mounts.NEW_COPIES, Trust.CREDENTIALS
    BACK_UP_CLUSTER = "back up the state or the images", Mounts.AGENT_DIRECTORY, Trust.CREDENTIALS
    RESTORE_CLUSTER = "restore the state or the images", Mounts.AGENT_DIRECTORY, Trust.CREDENTIALS
    TEST_IMAGES = "try a restore of saved images", Mounts.NOTHING, Trust.CREDENTIALS
    UPLOAD_WAL = "upload staged WAL", Mounts.STAGING, Trust.CREDENTIALS
    DOWNLOAD_WAL = "download WAL", Mounts.STAGING, Trust.CREDENTIALS

    MEASURE_DISK = "measure the free space", Mounts.NOTHING, Trust.PLAIN
    MEASURE_VOLUME = "measure a volume", Mounts.ANY_VOLUME, Trust.PLAIN
    FIND_CHANGES = "look for files that are newer than a backup", Mounts.ANY_VOLUME, Trust.PLAIN
    COPY = "copy data that was set aside", Mounts.ANY_VOLUME, Trust.PLAIN
    FLUSH = "flush a restored copy", Mounts.NEW_COPIES, Trust.PLAIN
    FLUSH_OPTIONS = "flush the options of a new volume", Mounts.NOTHING, Trust.PLAIN
    STAGE = "fill a staging copy, or send rounds to a standby", Mounts.ANY_VOLUME, Trust.PLAIN
    SEND = "send a move's volumes through the agent", Mounts.ANY_VOLUME, Trust.PLAIN
    RECEIVE = "receive a move or a round through the agent", Mounts.ANY_VOLUME, Trust.PLAIN
    SEND_ABANDONED = "list and send an abandoned copy's files", Mounts.ANY_VOLUME, Trust.PLAIN
    SALVAGE = "add abandoned files to the current copy", Mounts.ANY_VOLUME, Trust.PLAIN
    PACK = "pack an export", Mounts.ANY_VOLUME, Trust.PLAIN
    UNPACK = "unpack an import or a base backup", Mounts.ANY_VOLUME, Trust.PLAIN
    EDIT_DATABASE = "arrange or detach a database's files", Mounts.ANY_VOLUME, Trust.PLAIN
    UPGRADE_DATABASE = "duplicate a database for an upgrade", Mounts.ANY_VOLUME, Trust.PLAIN
    COPY_BESIDE = "add a volume's other files to a base backup", Mounts.ANY_VOLUME, Trust.PLAIN
    STAGE_WAL = "copy WAL out of a running database", Mounts.ANY_VOLUME, Trust.PLAIN
    PREPARE_REDIS = "turn a Redis snapshot into a log", Mounts.OWN_VOLUME, Trust.PLAIN
    LOCATE_DATABASE = "find a restored data directory", Mounts.NEW_COPIES, Trust.PLAIN

    ASK_VERSION = "ask PostgreSQL for its version", Mounts.NOTHING, Trust.JOB_IMAGE
    REPLAY_WAL = "replay WAL in a restored copy", Mounts.NEW_COPIES, Trust.JOB_IMAGE
    REPLAY_REDIS = "turn a Redis log into a snapshot", Mounts.OWN_VOLUME, Trust.JOB_IMAGE

    def __init__(self, description: str, mounts: Mounts, trust: Trust) -> None:
        self.description = description
        self.mounts = mounts
        self.trust = trust

    def may_mount(self, engine_name: str, *, is_writable: bool) -> bool:
        """Return True if this row allows the Docker volume. No job can name a staging volume."""
        if engine_name.startswith(STAGING_PREFIX):
            is_exposed = is_writable and self.trust is Trust.JOB_IMAGE
            without_staging = Mounts.NOTHING, Mounts.AGENT_DIRECTORY, Mounts.OWN_VOLUME
            return not is_exposed and self.mounts not in without_staging
        if self.mounts is Mounts.IDLE_COPIES:
            return is_copy_name(engine_name) and not is_writable
        if self.mounts is Mounts.NEW_COPIES:
            return is_copy_name(engine_name)
        return self.mounts in (Mounts.OWN_VOLUME, Mounts.ANY_VOLUME)
