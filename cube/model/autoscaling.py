"""A group's autoscaling policy, the leader's decisions under it, and their wording."""

import enum
from typing import assert_never

import msgspec

from cube.model.ids import TaskId
from cube.model.units import format_duration, plural

TOLERANCE_PERCENT = 10  # a use this close to the target changes nothing
WINDOW_MS_MAX = 3_600_000  # bounds the recommendations that the leader remembers


class Autoscale(msgspec.Struct, frozen=True):
    """The range of a group's count, and the CPU use that each task should have on average.

    `cpu_permille` is relative to the CPU that a task reserves. The count falls only as far as every
    recommendation of the last `scale_down_after_ms` allows.
    """

    min: int = 1
    max: int = 1
    cpu_permille: int = 700
    scale_down_after_ms: int = 300_000

    def clamp(self, count: int) -> int:
        return max(self.min, min(self.max, count))


class ScaleReason(enum.StrEnum):
    """Why the leader changed a group's count, or left it as it was."""

    ABOVE_TARGET = "above_target"
    BELOW_TARGET = "below_target"
    ON_TARGET = "on_target"
    AT_MAX = "at_max"
    AT_MIN = "at_min"
    WINDOW = "window"
    NO_FIGURES = "no_figures"
    NOT_READY = "not_ready"
    ROLLOUT = "rollout"
    UNPLACED = "unplaced"
    REVOKED = "revoked"


class ScaleDecision(msgspec.Struct, frozen=True, kw_only=True):
    """One decision about a group's count.

    `cpu_permille` is the average use of the `measured` tasks, relative to their reservation.
    `wanted` is the count that this use calls for, before any limit. The state machine sets `at_ms`.
    """

    reason: ScaleReason
    before: int
    count: int
    wanted: int = 0
    measured: int = 0
    cpu_permille: int = 0
    target_permille: int = 0
    at_ms: int = 0

    @property
    def is_change(self) -> bool:
        return self.count != self.before


class CpuSample(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The CPU time that an attempt has used until `at_ms`, which is on its node's clock."""

    task_id: TaskId
    attempt: int
    at_ms: int
    cpu_ms: int


def describe_policy(policy: Autoscale, reserved_milli: int) -> str:
    """Return the policy in words, with the target in cores."""
    cores = reserved_milli * policy.cpu_permille / 1_000_000
    return (
        f"{policy.min} to {policy.max} tasks, targeting {cores:g} cores each "
        f"({policy.cpu_permille / 10:g}% of the {reserved_milli / 1000:g} reserved)"
    )


def describe(decision: ScaleDecision, policy: Autoscale) -> str:
    """Return what was decided and why."""
    what = f"kept {plural(decision.count, 'task')}"
    if decision.is_change:
        what = f"scaled from {decision.before} to {plural(decision.count, 'task')}"
    return f"{what}: {_why(decision, policy)}"


def _why(decision: ScaleDecision, policy: Autoscale) -> str:
    use = f"CPU at {decision.cpu_permille / 10:.0f}% (target {decision.target_permille / 10:g}%)"
    others = f"{decision.before - decision.measured} of {decision.before}"
    match decision.reason:
        case ScaleReason.ABOVE_TARGET | ScaleReason.BELOW_TARGET | ScaleReason.ON_TARGET:
            return use
        case ScaleReason.AT_MAX:
            return f"{use} calls for {decision.wanted}, but max is {decision.count}"
        case ScaleReason.AT_MIN:
            return f"{use}, and min is {decision.count}"
        case ScaleReason.WINDOW:
            window = format_duration(policy.scale_down_after_ms)
            return f"{use}; tasks are removed once the load has been low for {window}"
        case ScaleReason.NO_FIGURES:
            return "some tasks have no CPU figures, because they are new or their node is silent"
        case ScaleReason.NOT_READY:
            return f"{use}, but {others} tasks are not ready"
        case ScaleReason.ROLLOUT:
            return f"{use}; no tasks are removed during a rollout"
        case ScaleReason.UNPLACED:
            return "more tasks could not be placed, and would block the rollout"
        case ScaleReason.REVOKED:
            return f"{use}, but the job needs a grant that its application has lost"
        case _:
            assert_never(decision.reason)
