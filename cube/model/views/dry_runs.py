"""API views of dry runs. See cube.model.views for the conventions."""

import msgspec

from cube.model.views.forecast import HostForecastView, ProjectView
from cube.model.views.jobs import JobView
from cube.model.views.volumes import TakeoverView
from cube.model.views.why import ExplanationView


class ChangeView(msgspec.Struct, frozen=True):
    """A changed job field, identified by its path in the job file. An absent value is null.

    `compose_key` is the key that sets the field in a compose file, and is given only for such a job.
    """

    path: str
    old: object
    new: object
    compose_key: str | msgspec.UnsetType = msgspec.UNSET


class GroupEffectView(msgspec.Struct, frozen=True):
    """A group's slot counts, broken down by the effect of a change.

    No slot is counted twice. See cube.model.diagnostics.dry_run.GroupEffect.
    """

    create: int
    stop: int
    update_in_place: int
    replace: int
    unplaced: int


class PlacementView(msgspec.Struct, frozen=True):
    """The slot and node name of a task that would be created."""

    group: str
    slot: int
    node: str


class MoveView(msgspec.Struct, frozen=True):
    """A slot whose task would change.

    `came_from` is the old task's node, or null if there was no task. `node` is the new task's node,
    or null if the slot would get no task.
    """

    group: str
    slot: int
    came_from: str | None
    node: str | None


class JobEffectView(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a change on one job.

    `displaced` counts the slots that would lose their task and could not be placed again. `fails`
    explains why the job's rollout would eventually fail, or is empty.
    """

    job: str
    groups: dict[str, GroupEffectView]
    moves: tuple[MoveView, ...]
    explanations: tuple[ExplanationView, ...]
    displaced: int
    fails: str


class JobPlanView(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted result of submitting a job.

    `version` is the job's current version, or 0 for a new job. `changed` is true if submitting
    would create a version or start a stopped job. `others` lists other affected jobs. If the
    rollout would eventually fail, `fails` explains why and what would happen next. If the
    prediction is incomplete, `cut` explains why.
    """

    name: str
    version: int
    changed: bool
    changes: tuple[ChangeView, ...]
    groups: dict[str, GroupEffectView]
    placements: tuple[PlacementView, ...]
    moves: tuple[MoveView, ...]
    explanations: tuple[ExplanationView, ...]
    others: tuple[JobEffectView, ...]
    warnings: tuple[str, ...]
    fails: str
    cut: str
    index: int
    # images in the job spec that are stored in the cluster's own registry
    cluster_images: tuple[str, ...] = ()
    # what submitting would discard, and so the reasons to ask the user first
    losses: tuple[str, ...] = ()
    # maps each variable of a compose file that has no value to its line in `losses`; send the
    # values, or `accept_defaults`
    unset_variables: dict[str, str] = {}
    cut_off_terms: str = ""  # what automatic failover costs if a host loses contact with the others
    # the volumes from Docker Compose that the job would take over; send them as `adopt`
    adopts: tuple[str, ...] = ()
    # some hosts without which the job would stay down
    risks: tuple[HostForecastView, ...] = ()
    # the verdict on the job's data, if it has any
    projects: tuple[ProjectView, ...] = ()


class NeededMove(msgspec.Struct, frozen=True, kw_only=True):
    """A move that restarts `tasks`. `reference` names its volumes in the request to start it."""

    reference: str
    data: str  # the volumes, as the job's file names them
    source: str
    target: str
    tasks: tuple[str, ...]

    def describe(self) -> str:
        restarts = f", which restarts {', '.join(self.tasks)}" if self.tasks else ""
        return f"{self.data} will move from {self.source} to {self.target}{restarts}"


class PreparedJob(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that a client needs before it submits a job. `job` is the one it would replace."""

    job: JobView | None = None
    # evidence that the submitted job only happens to have the same name
    signs_of_other_job: tuple[str, ...] = ()
    # the edits, data and protection that submitting would discard, and the harm that a copy could do
    losses: tuple[str, ...] = ()
    # the builds that would run again, although they were rolled back
    rolled_back: tuple[str, ...] = ()
    # maps each site that the job may not have to the reason
    refused_sites: dict[str, str] = {}
    takeover: TakeoverView = TakeoverView()
    weakenings: tuple[
        str, ...
    ] = ()  # those of an existing job's losses that concern its protection
    # the moves that bring data together, if the job needs that and the caller may move it
    moves: tuple[NeededMove, ...] = ()


class VolumeSetView(msgspec.Struct, frozen=True, kw_only=True):
    """Volumes that a drain moves together, and the tasks that use them.

    `target` is the node that they would move to. If it is null, `reason` says why they stay.
    `engine_names` are the volumes' names in the container engine, in the same order.
    """

    volumes: tuple[str, ...]
    engine_names: tuple[str, ...]
    tasks: tuple[str, ...]
    target: str | None
    reason: str = ""


class NodePlanView(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted result of an action on a node.

    `fits` is true if every task that must leave the node can be placed. `jobs` lists the affected
    jobs. For a drain, `volumes` lists the node's volumes. For a loss, `forecast` has each job's fate.
    """

    node: str
    action: str
    fits: bool
    jobs: tuple[JobEffectView, ...]
    cut: str
    index: int
    volumes: tuple[VolumeSetView, ...] = ()
    forecast: HostForecastView | None = None
    warnings: tuple[str, ...] = ()
    # the protection that a drain would suspend, and so the reasons to ask the user first
    losses: tuple[str, ...] = ()
