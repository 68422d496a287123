"""API views of the failed attempts that nodes keep."""

import msgspec


class FailureView(msgspec.Struct, frozen=True, kw_only=True):
    """A failed attempt, whose task may no longer exist.

    `repeat` is true if the attempt failed like several others shortly before it.
    """

    id: str
    task: str
    task_id: str
    attempt: int
    version: int
    node: str
    at: str | None
    exit_code: int | None
    reason: str
    message: str
    repeat: bool


class FailuresView(msgspec.Struct, frozen=True, kw_only=True):
    """The failed attempts of a job.

    If `total` is too large to list, repeats are left out first. `missing` maps the name of each
    node that could not be asked to the reason.
    """

    job_id: str
    items: tuple[FailureView, ...] = ()
    total: int = 0
    missing: dict[str, str] = {}
