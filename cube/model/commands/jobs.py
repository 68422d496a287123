"""Commands that users issue to manage jobs and tasks."""

import enum

import msgspec

from cube.model.checkouts import Checkout
from cube.model.deployment import DeploymentAction
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import JobSpec


class NewMajor(enum.StrEnum):
    """The ways to treat an image that has another major version of PostgreSQL than its data."""

    IGNORE = "ignore"  # for dry runs
    REFUSE = "refuse"
    UPGRADE = "upgrade"


class SubmitJob(msgspec.Struct, frozen=True, tag="submit"):
    """A command to create a job, or to update the job with the same name.

    - `new_id`: the job's id if it is created.
    - `expected_version`: the required current version; 0 for a new job, None for any.
    - `format`, `origin`, `commit`, `notes`, `edits`, `checkout`: see JobVersion.
    - `same_images`: images that keep their current digests even if their tags have moved.
    - `tags`: current registry digests of the newest version's images, if they were looked up.
    - `platforms`: the platforms of the spec's external images, if they were looked up.
    - `builds`: for each image that the project builds itself, the digest that this deploy has
      pushed, or "" if it has built nothing.
    """

    spec: JobSpec
    new_id: JobId
    expected_version: int | None = None
    format: str = ""
    origin: str = ""
    edits: tuple[str, ...] = ()
    same_images: tuple[str, ...] = ()
    tags: dict[str, str] = {}
    platforms: dict[str, tuple[str, ...]] = {}
    checkout: Checkout | None = None
    new_major: NewMajor = NewMajor.IGNORE
    trusted_roles: tuple[str, ...] = ()  # see StartCheck
    commit: str = ""
    notes: tuple[str, ...] = ()
    builds: dict[str, str] = {}


class ScaleJob(msgspec.Struct, frozen=True, tag="scale"):
    """A command to create a job version that differs only in its task counts.

    `counts` maps group names to their new task counts.
    """

    job: str
    counts: dict[str, int]
    expected_version: int | None = None


class RestartJob(msgspec.Struct, frozen=True, tag="restart_job"):
    """A command to replace a job's containers without changing its spec, or to rerun a batch job.

    They keep their images. If `group` is set, only that group's containers are replaced.
    """

    job: str
    expected_version: int | None = None
    group: str = ""


class RollBackJob(msgspec.Struct, frozen=True, tag="roll_back_job"):
    """A command to create a new job version with the spec of an older one.

    If `version` is None, the most recent earlier version that was healthy is used. If there is no
    such version, the previous version is used.
    """

    job: str
    version: int | None = None
    expected_version: int | None = None


class SteerDeployment(msgspec.Struct, frozen=True, tag="steer"):
    """A user's action on a job's newest deployment, which must belong to `version`."""

    job: str
    version: int
    action: DeploymentAction


class StopJob(msgspec.Struct, frozen=True, tag="stop_job"):
    job: str


class StartJob(msgspec.Struct, frozen=True, tag="start_job"):
    job: str


class TriggerJob(msgspec.Struct, frozen=True, tag="trigger"):
    """A command to run a cron job or a group now, in addition to its scheduled runs."""

    job: str
    group: str = ""  # may be omitted if the job has only one schedule


class StartOneOff(msgspec.Struct, frozen=True, kw_only=True, tag="start_one_off"):
    """A command to run a one-off task on a node. See cube.model.one_offs."""

    job: str
    group: str
    slot: int
    node_id: NodeId
    task_id: TaskId
    command: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    is_attached: bool = False
    time_limit_ms: int = 0  # 0 keeps the group's limit
    # Defines `group` if the job lacks it; see cube.data.volumes.one_offs.
    tool: JobSpec | None = None


class DeleteJob(msgspec.Struct, frozen=True, tag="delete_job"):
    job: str


class PurgeJob(msgspec.Struct, frozen=True, tag="purge_job"):
    """A command to delete a job and those of its secrets, configs and images that are in `keys`.

    `expected_version` is 0 for a job that has been deleted. See cube.data.deploys.belongings.
    """

    job: str
    expected_version: int
    keys: tuple[str, ...] = ()


class RestartTask(msgspec.Struct, frozen=True, tag="restart_task"):
    """A command to restart a task on the same node, skipping any pending restart delay."""

    task_id: TaskId


class NoteExec(msgspec.Struct, frozen=True, kw_only=True, tag="note_exec"):
    """An audit record of an exec command that ran `program` in a task.

    `arguments` is the number of arguments. `more` is the number of exec commands since the last
    record that were counted but not recorded individually. If `program` is empty, only that count
    is reported. `begun_at_ms` uses the node's clock.
    """

    task_id: TaskId
    task: str
    job: str
    node_id: NodeId
    attempt: int
    role: str = ""
    name: str = ""
    remote: str = ""
    through: str = ""
    program: str = ""
    arguments: int = 0
    tty: bool = False
    begun_at_ms: int = 0
    more: int = 0


class StopTask(msgspec.Struct, frozen=True, tag="stop_task"):
    """A user's request to stop one task. In a service, the task is then replaced."""

    task_id: TaskId
