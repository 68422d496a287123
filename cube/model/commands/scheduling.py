"""The leader's plans, and the nodes' reports about their tasks."""

from __future__ import annotations

import msgspec

from cube.model.cron_runs import RunStatus
from cube.model.deployment import DeploymentStep
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.lifecycle import Health, TaskState

PLACEMENTS_MAX = 10_000  # per plan; the scheduler produces at most 3,000
REPORTS_MAX = 1_000  # per ReportTasks command


class GroupPlacement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The placement of some of a group's slots on nodes.

    `slots[i]` goes to `plan.nodes[node_at[i]]` with the host ports `ports[i]`, which are ordered by
    port name. If `replaces` is given, `replaces[i]` is the live task that the new one takes over
    from (start-first); otherwise the slot must be empty. With `counts_on`, a rejected task neither
    counts as a failure nor resets the failure streak (Task.reschedules).
    """

    job_id: JobId
    version: int
    group: str
    slots: tuple[int, ...]
    node_at: tuple[int, ...]
    ports: tuple[tuple[int, ...], ...] = ()
    replaces: tuple[str, ...] = ()
    reason: str = ""
    counts_on: bool = False


class PlannedStop(msgspec.Struct, frozen=True, array_like=True, gc=False):
    task_id: TaskId
    reason: str


class RunStep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The handling of a cron job's due times after `after_ms`, up to `scheduled_at_ms`.

    The last due time starts a run, or is skipped if `starts` is False. The `missed` earlier ones
    get no run; the latest of them is `missed_at_ms`. When the step is applied, the job must still
    be at `version`, no time after `after_ms` may have been handled, and `overlap` must allow the
    run.
    """

    job_id: JobId
    version: int
    after_ms: int
    scheduled_at_ms: int
    starts: bool
    missed: int = 0
    missed_at_ms: int = 0


class RunEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The end of a cron run, identified by the run's own `job_id`.

    It is applied only if all of the run's tasks have finished.
    """

    job_id: JobId
    status: RunStatus
    completed: int
    failed: int
    message: str = ""


class ApplyPlan(msgspec.Struct, frozen=True, tag="plan"):
    """A scheduling plan from the leader of `term`.

    Each part is validated separately when applied, and outdated parts are rejected and counted. The
    order is stops, in-place updates, placements, reaps, run ends, run steps, deployments. `seed`
    generates the new task ids (ids.TaskIds). `seen_index` is the index of the state that the plan
    was based on, or 0 if unknown.
    """

    term: int
    seed: str
    nodes: tuple[NodeId, ...] = ()
    placements: tuple[GroupPlacement, ...] = ()
    stops: tuple[PlannedStop, ...] = ()
    updates: tuple[
        tuple[TaskId, int], ...
    ] = ()  # (task, new version) pairs that need no new container
    reaps: tuple[TaskId, ...] = ()  # finished and released tasks to delete
    run_ends: tuple[RunEnd, ...] = ()
    run_steps: tuple[RunStep, ...] = ()
    deployments: tuple[DeploymentStep, ...] = ()
    is_balanced: bool = False  # True if the rebalancing round is complete
    seen_index: int = 0


class TaskReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's status report for one of its tasks.

    `released` means that nothing of the task remains on the node. `image_checked` means that
    `health` comes from the image's own health check, which only the node can detect.
    """

    task_id: TaskId
    attempt: int
    state: TaskState
    health: Health = Health.NONE
    handle: str = ""
    exit_code: int | None = None
    oom_killed: bool = False
    reason: str = ""
    message: str = ""
    released: bool = False
    image_digest: str = ""
    oom_kills: int = 0
    image_checked: bool = False


class ReportTasks(msgspec.Struct, frozen=True, tag="report"):
    """A batch of reports from the node that runs the tasks.

    Reports about unknown tasks or other nodes' tasks, and invalid state transitions, are ignored.
    """

    node_id: NodeId
    reports: tuple[TaskReport, ...]
