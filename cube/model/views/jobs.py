"""API views of jobs and their versions, runs and deployments."""

from typing import Annotated

import msgspec

from cube.model.checkouts import Checkout

# A job with the same structure as a job file. cube.jobfile.keys defines its keys.
JobTree = Annotated[
    dict[str, object], msgspec.Meta(extra_json_schema={"$ref": "#/components/schemas/Job"})
]


class GroupCounts(msgspec.Struct, frozen=True):
    """The number of a group's slots in each status. See cube.api.slots.

    Slots are counted instead of tasks, because a slot can have two tasks during a start-first
    rollout. A `pending` slot needs a task but is not running, completed or failed. In a `failed`
    slot, the newest task failed and has not been replaced. A `completed` slot is a finished batch
    slot. `out_of_memory` counts running slots in which the kernel has killed processes within the
    last hour.
    """

    count: int
    running: int = 0
    healthy: int = 0
    pending: int = 0
    failed: int = 0
    completed: int = 0
    out_of_memory: int = 0


class RunView(msgspec.Struct, frozen=True, kw_only=True):
    """A run of a cron job, or of a `group` that has a schedule.

    If `run` is null, the entry represents `count` consecutive scheduled times at which no run
    started, and `scheduled_at` is the last of those times. `completed` and `failed` are the task
    counts at the end of the run. `trigger` is `schedule`, or `hand` for a manual run.
    """

    run: int | None
    status: str  # pending | running | completed | failed | skipped | missed | stopped
    trigger: str
    version: int
    scheduled_at: str | None
    started_at: str | None
    finished_at: str | None
    count: int
    completed: int
    failed: int
    message: str
    group: str = ""


class RunTriggered(msgspec.Struct, frozen=True):
    name: str
    run: int
    index: int


class JobView(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    type: str
    version: int
    status: str  # pending | running | degraded | stopping | completed | failed | stopped
    spec: JobTree
    groups: dict[str, GroupCounts]
    created_at: str | None
    modified_index: int
    digests: dict[str, str] = {}  # resolved digest of each image in this version's spec
    format: str = ""  # `compose` for a compose file; empty for a job file
    services: dict[str, str] = {}  # each group's name in the compose file, where it differs
    origin: str = ""  # `command`, `api` or `files PROJECT`; empty if unknown
    # paths of the spec fields that `cube update` has changed since the job was submitted
    edits: tuple[str, ...] = ()
    next_run_at: str | None = None  # time of the next run; set only for cron jobs
    schedules: dict[str, str | None] = {}  # time of the next run of each group that has a schedule
    # the job's runs, newest first; job listings include only the newest run of each schedule
    runs: tuple[RunView, ...] = ()
    # images in the job spec that are stored in the cluster's own registry
    cluster_images: tuple[str, ...] = ()
    # the previous version's digest, if it had one, of each image that has changed under its name
    replaced_digests: dict[str, str] = {}
    preview: bool = False
    # the variables and files that a compose file was deployed with; job listings omit it
    checkout: Checkout | msgspec.UnsetType = msgspec.UNSET


class JobChanged(msgspec.Struct, frozen=True, kw_only=True):
    """The response to any request that modifies a job.

    `warnings` lists what the change makes public, and then the settings that were accepted but are
    not yet honoured. If `operation_id` is set, a database's image may have another major version,
    and the job changes only when that volume operation is done. `known_notes` has the CRC-32 of each
    note and warning about the previous version's file, so that a client need not repeat them. After a
    rollback, `data_advice` is that of the version which it restores.
    """

    name: str
    version: int
    changed: bool
    operation_id: str | None = None
    deployment_id: str | None = None
    index: int
    warnings: tuple[str, ...] = ()
    known_notes: tuple[str, ...] = ()
    data_advice: str = ""


class JobValid(msgspec.Struct, frozen=True, kw_only=True):
    valid: bool
    name: str
    spec: JobTree
    warnings: tuple[str, ...] = ()


class JobVersionView(msgspec.Struct, frozen=True):
    """One version of a job.

    `stable` is true if all of the version's tasks were healthy, which makes it a rollback target.
    `uses` maps each `secret/NAME` and `config/NAME` to the version used, where 0 means the newest
    at the time of use. If the version was created automatically, `reason` explains why. `by` is the
    description of the submitter's token. `exposes` describes what a rollback to the version would
    make public, and `reverts` the secrets, logins and protection that it would undo. `rollback_target`
    marks the version that a rollback restores by default. `commit` is the Git commit of its files, and
    `change` sums up how it differs from the version before. `data_advice` offers a way to undo the
    migrations that have run since, which a rollback does not need.
    """

    version: int
    created_at: str | None
    actor: str
    spec: JobTree
    stable: bool = False
    uses: dict[str, int] = {}
    reason: str = ""
    digests: dict[str, str] = {}
    by: str = ""
    exposes: tuple[str, ...] = ()
    reverts: tuple[str, ...] = ()
    rollback_target: bool = False
    commit: str = ""
    change: str = ""
    data_advice: str = ""


class DeploymentGroupView(msgspec.Struct, frozen=True, kw_only=True):
    """A group's progress in a deployment, counted in slots.

    `placed` counts the slots that have a task of this version. Of these slots, `healthy` counts
    those whose task is serving, and `unhealthy` counts those whose task has failed or is failing
    its checks. `promoted` is false while the deployment waits for canaries or for manual promotion.
    """

    desired: int
    placed: int = 0
    healthy: int = 0
    unhealthy: int = 0
    canaries: int = 0
    promoted: bool = True


class DeploymentView(msgspec.Struct, frozen=True, kw_only=True):
    """A deployment of one job version.

    `from_version` is null if there was no healthy version before. `replaces` is true if any group
    gets new containers. `rolls_back` is the version that this deployment reverts.
    `awaits_promotion` is true if all canaries are healthy and need manual promotion.
    `resumes` is true if it is paused only until its new tasks with data have become healthy.
    `falls_back_to` is the version that returns if the deployment is abandoned, or null if none does.
    `data_advice` offers a way to undo a migration that the failed version has run.
    """

    id: str
    job: str
    from_version: int | None
    version: int
    status: str  # running | paused | successful | failed | rolled_back
    groups: dict[str, DeploymentGroupView]
    deadline_at: str | None
    message: str
    created_at: str | None
    replaces: bool = False
    rolls_back: int | None = None
    resumes: bool = False
    awaits_promotion: bool = False
    data_advice: str = ""
    falls_back_to: int | None = None
