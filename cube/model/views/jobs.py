"""Jobs, their versions, runs and deployments."""

from __future__ import annotations

from typing import Annotated

import msgspec

# As a job file has it; cube.jobfile.schema knows its keys.
JobTree = Annotated[
    dict[str, object], msgspec.Meta(extra_json_schema={"$ref": "#/components/schemas/Job"})
]


class GroupCounts(msgspec.Struct, frozen=True):
    """In slots, so a start-first rollout does not count twice. See cube.api.slots.

    `pending`: wanted, and neither running nor completed nor failed. `failed`: the newest task
    failed and nothing has taken its place yet. `completed`: a batch slot that is done.
    `out_of_memory`: it runs, and the kernel has killed processes of it within the last hour.
    """

    count: int
    running: int = 0
    healthy: int = 0
    pending: int = 0
    failed: int = 0
    completed: int = 0
    out_of_memory: int = 0


class RunView(msgspec.Struct, frozen=True, kw_only=True):
    """A run of a cron job. `run` None: due times that had none, `count` of them in a row, the latest
    at `scheduled_at`. `completed`, `failed`: its tasks, counted when it finished. `trigger`: schedule
    or hand."""

    run: int | None
    status: str  # running | completed | failed | skipped | missed | stopped
    trigger: str
    version: int
    scheduled_at: str | None
    started_at: str | None
    finished_at: str | None
    count: int
    completed: int
    failed: int
    message: str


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
    digests: dict[str, str] = {}  # by image of the spec: what this version runs, once that is known
    format: str = ""  # of the file that it was written in, where that is no job file: compose
    origin: str = ""  # where it came from: command, api, or files PROJECT; empty: unknown
    edits: tuple[str, ...] = ()  # paths of the spec that cube update has changed since
    next_run_at: str | None = None  # cron
    runs: tuple[RunView, ...] = ()  # cron: newest first; in lists of jobs the newest only
    cluster_images: tuple[str, ...] = ()  # those of the spec that this cluster has itself


class JobChanged(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to every write to a job. `warnings`: what is accepted but not honoured yet."""

    name: str
    version: int
    changed: bool
    deployment_id: str | None = None
    index: int
    warnings: tuple[str, ...] = ()


class JobValid(msgspec.Struct, frozen=True, kw_only=True):
    valid: bool
    name: str
    spec: JobTree
    warnings: tuple[str, ...] = ()


class JobVersionView(msgspec.Struct, frozen=True):
    """`stable`: it was healthy at full count, so a rollback goes there. `uses`: secrets and configs by
    `secret/NAME` or `config/NAME`, with the version it has of each (0: the newest when it is needed).
    `reason`: why there is this version, where nobody has submitted it. `by`: what the actor's token is
    called."""

    version: int
    created_at: str | None
    actor: str
    spec: JobTree
    stable: bool = False
    uses: dict[str, int] = {}
    reason: str = ""
    digests: dict[str, str] = {}
    by: str = ""


class DeploymentGroupView(msgspec.Struct, frozen=True, kw_only=True):
    """In slots. `placed`: with a task of this version. `healthy`: of those that serve. `unhealthy`:
    whose task of this version fails its checks, or failed. `promoted` False: canaries are waited
    for, or for a person to promote them."""

    desired: int
    placed: int = 0
    healthy: int = 0
    unhealthy: int = 0
    canaries: int = 0
    promoted: bool = True


class DeploymentView(msgspec.Struct, frozen=True, kw_only=True):
    """`from_version` None: there was nothing healthy before. `replaces`: some group gets new
    containers. `rolls_back`: the version that this deployment takes back. `awaits_promotion`: every
    canary is healthy, and the next step is a person's."""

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
    awaits_promotion: bool = False
