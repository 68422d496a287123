"""Tests for the choice of the failed attempts that a node keeps."""

from typing import Any

import pytest

from cube.model.diagnostics.failures import Failure
from cube.model.ids import JobId
from cube.model.launch import LogChunk
from cube.worker.core.retention import Retention, completed, last_bytes, surplus
from tests.fakes.failures import failure

MIB, HOUR_MS = 1 << 20, 3_600_000
OWNERS = {JobId("shop"): "retail", JobId("cart"): "retail", JobId("blog"): "press"}
OUTPUT = [LogChunk("stderr", b"x" * 95_000, 1)]  # ten failures fit into 1 MiB


def record(crashes: list[dict[str, Any]], budget_bytes: int = MIB) -> list[tuple[str, int]]:
    """Add failures one at a time, and return the job and position of each that is left."""
    kept: list[Failure] = []
    for number, changes in enumerate(crashes, 1):
        new = failure(**{"attempt": number, "at_ms": number} | changes)
        kept.append(completed(new, OUTPUT, kept))
        doomed = surplus(kept, OWNERS, 0, budget_bytes)
        kept = [one for one in kept if one not in doomed]
    return [(one.job_id, one.attempt) for one in kept]


def test_crash_loop_keeps_its_first_and_last_crashes() -> None:
    assert [number for _, number in record([{}] * 100)] == [1, 2, 3, *range(94, 101)]


def test_crash_loop_pushes_out_no_crash_of_a_job_that_uses_more_space() -> None:
    blog = [{"job_id": "blog", "version": version} for version in range(6)]
    assert record([*blog, *[{}] * 50]) == [
        *(("blog", number) for number in range(1, 7)),
        *(("shop", number) for number in (7, 8, 9, 56)),
    ]


@pytest.mark.parametrize(
    "change", [{"version": 2}, {"exit_code": 9}, {"slot": 1}, {"at_ms": 2 * HOUR_MS}]
)
def test_different_or_much_later_crash_begins_a_loop_of_its_own(change: dict[str, int]) -> None:
    assert ("shop", 21) in record([*[{}] * 20, *[change] * 20])


def test_application_cannot_take_more_than_its_share_by_using_many_jobs_and_versions() -> None:
    blog = [{"job_id": "blog", "version": version} for version in range(5)]
    flood = [{"job_id": ("shop", "cart")[n % 2], "version": n} for n in range(50)]
    assert [job for job, _ in record([*blog[:4], *flood])].count("blog") == 4


def test_expired_failures_and_those_of_removed_jobs_are_deleted() -> None:
    old, new, removed = failure(at_ms=10), failure(at_ms=11), failure(at_ms=11, job_id="gone")
    assert surplus([old, new, removed], OWNERS, 10, MIB) == [old, removed]


def test_number_of_failures_is_bounded_however_large_the_budget() -> None:
    failures = [failure(attempt=number, at_ms=number) for number in range(1, 2_501)]
    assert len(surplus(failures, OWNERS, 0, 1 << 40)) == 500


@pytest.mark.parametrize(
    ("free_mib", "budget_mib"), [(None, 256), (5_000, 256), (1_000, 100), (960, 60), (0, 8)]
)
def test_budget_shrinks_to_keep_the_disk_free(free_mib: int | None, budget_mib: int) -> None:
    limits = Retention(for_ms=1, size_bytes=256 * MIB, free_min_bytes=1_000 * MIB)
    free_bytes = None if free_mib is None else free_mib * MIB
    assert limits.budget_bytes(100 * MIB, free_bytes) == budget_mib * MIB


def test_only_the_end_of_large_output_is_kept() -> None:
    chunks = [LogChunk("stdout", data) for data in (b"first\n", b"x" * MIB, b"last\n")]
    data = b"".join(chunk.data for chunk in last_bytes(chunks))
    assert data.lstrip(b"x") == b"last\n"
    assert 255 << 10 < len(data) <= 256 << 10
