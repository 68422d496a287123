"""The results of applying a command.

A rejection is returned as a value and is part of the replicated history.
"""

import enum

import msgspec

from cube.model.ids import JobId, NodeId, TaskId
from cube.model.prose import Prose
from cube.model.storage.stored_values import StoredKind


class RejectReason(enum.StrEnum):
    NOT_FOUND = "not_found"
    # the object's version differs from the one the caller specified (HTTP 412)
    CONFLICT = "conflict"
    # an idempotency key was reused with a different request body (HTTP 409)
    KEY_REUSED = "key_reused"
    REFUSED = "refused"  # the current state does not allow the command (HTTP 409)
    INVALID = "invalid"  # the command is invalid regardless of the state (HTTP 422)
    LIMIT = "limit"  # a cluster limit has been reached (HTTP 409)
    STALE_TERM = "stale_term"  # the command came from a leader that has since been replaced
    FORBIDDEN = "forbidden"  # the token or the application lacks permission (HTTP 403)
    INTERNAL = "internal"  # a bug in apply(); the state is unchanged


class Rejected(msgspec.Struct, frozen=True, tag="rejected"):
    reason: RejectReason
    message: Prose


def stale_term(proposed: int, current: int) -> Rejected:
    """Return the rejection of a command from a leader that has since been replaced."""
    message = f"proposed in term {proposed}, but the current term is {current}"
    return Rejected(RejectReason.STALE_TERM, message)


class Done(msgspec.Struct, frozen=True, tag="done"):
    """A successful result without details. `changed` is False if the command had no effect."""

    changed: bool = True


class JobAccepted(msgspec.Struct, frozen=True, tag="job"):
    job_id: JobId
    name: str
    version: int
    changed: bool
    created: bool
    # The check that the new version waits for (see data.deploys.major_upgrades).
    operation_id: str = ""


class RunStarted(msgspec.Struct, frozen=True, tag="run"):
    """The result of starting a cron job's run manually."""

    job_id: JobId  # id of the run, not of the cron job
    name: str
    run: int


class NodeRegistered(msgspec.Struct, frozen=True, tag="node"):
    node_id: NodeId
    name: str


class RefusedPlacement(msgspec.Struct, frozen=True):
    """A planned placement that no longer fit when the plan was applied.

    `code` is an explain.Reason code.
    """

    job_id: JobId
    group: str
    slot: int
    node_id: NodeId
    code: str


class PlanApplied(msgspec.Struct, frozen=True, tag="plan"):
    """The result of applying a plan.

    `placed` counts the created tasks, and `refused_count` counts the rejected placements. `refused`
    lists up to REFUSED_MAX of those placements.
    """

    placed: int
    refused_count: int = 0
    refused: tuple[RefusedPlacement, ...] = ()


class TaskStopped(msgspec.Struct, frozen=True, tag="task"):
    task_id: TaskId
    changed: bool


class StoredAccepted(msgspec.Struct, frozen=True, tag="stored"):
    """The result of storing a secret or config.

    `job_count` is the number of jobs that got a new version because of the change. `jobs` names the
    first few of them.
    """

    kind: StoredKind
    name: str
    version: int
    changed: bool
    jobs: tuple[str, ...] = ()
    job_count: int = 0


# Maximum number of rejected placements listed in one outcome. The list is used only for logging,
# since the scheduler retries these placements anyway.
REFUSED_MAX = 20

Outcome = (
    Done
    | JobAccepted
    | RunStarted
    | NodeRegistered
    | PlanApplied
    | TaskStopped
    | StoredAccepted
    | Rejected
)
