"""The record of a failed attempt, which its node keeps after the cluster has forgotten the task."""

from collections.abc import Iterable

import msgspec

from cube.model.ids import JobId, TaskId, task_name

# A crash loop's first few attempts usually show its cause. The later ones are only repeats.
FIRST_OF_LOOP = 3


class Failure(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An attempt that failed.

    The record belongs to `job_id`, which for a cron run is the cron job's id. A later job with the
    same name has another id. Times use the node's wall clock.
    """

    task_id: TaskId
    attempt: int
    job_id: JobId
    job: str
    group: str
    slot: int
    version: int
    reason: str
    message: str
    exit_code: int | None = None
    at_ms: int = 0
    output_until_ms: int = 0  # the time of the last output, or 0 if there is none
    size_bytes: int = 0  # the size of the output
    earlier: int = 0  # the number of earlier failures in the same crash loop

    @property
    def id(self) -> str:
        return f"{self.task_id}-{self.attempt}"

    @property
    def name(self) -> str:
        return task_name(self.job, self.group, self.slot)

    @property
    def is_repeat(self) -> bool:
        return self.earlier >= FIRST_OF_LOOP


class KeptFailures(msgspec.Struct, frozen=True, kw_only=True):
    """How much disk space a node's failed attempts take, and the limits that apply to them."""

    count: int = 0
    size_bytes: int = 0
    size_bytes_max: int = 0
    for_ms: int = 0


def least_useful_first(failures: Iterable[Failure]) -> list[Failure]:
    """Sort one job's failures: the repeats by age, then the others by age, and the newest last."""
    by_age = sorted(failures, key=lambda failure: (failure.at_ms, failure.attempt))
    return sorted(by_age[:-1], key=lambda failure: not failure.is_repeat) + by_age[-1:]
