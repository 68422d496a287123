"""Describe the results of restore tests for users. See cube.model.storage.verifications."""

from collections.abc import Iterator

from msgspec.structs import replace

from cube.data.explain.failures import describe_command_failure
from cube.data.recovery.isolated_specs import runs_alone
from cube.data.recovery.project_backups import project_records
from cube.data.volumes.claims import NAMES_SHOWN_MAX
from cube.model.cluster import ClusterState, Job
from cube.model.storage.operations import FailureCode
from cube.model.storage.verifications import Excuse, RestoreTest, Verification
from cube.model.units import format_duration, format_time, listed
from cube.model.views.volumes import FailureView

_EXCUSES = {
    Excuse.NETWORK: "it seems to need something outside the copy",
    Excuse.HOST: "it needs the host's files or privileges, which the copy does not get",
    Excuse.DEPENDENCY: "it waits for a service that was not tested",
}
_BACK_UP = "cube volume backup {project}\ncube volume verify {project}"
# The hints that differ from those for a restore.
_HINTS = {
    FailureCode.WAL_GAP: _BACK_UP,
    FailureCode.RECOVERY: _BACK_UP,
    FailureCode.NOT_ARCHIVED: _BACK_UP,
    FailureCode.NO_DATA: _BACK_UP,
    FailureCode.IMAGE: "push the image again, or deploy one that exists; then:\n" + _BACK_UP,
    FailureCode.REPOSITORY: (
        "restic check --read-data    (with the repository's address and password)\n"
        "if it is damaged, start a new one: cube cluster settings volume_repository=NEW_ADDRESS"
    ),
}


def tests_of(state: ClusterState, job: Job) -> Verification:
    """Return the job's tests, without those of an earlier job of that name."""
    found = state.storage.verification_of(job.name)
    decided, skipped = (
        test if test and test.started_at_ms >= job.created_at_ms else None
        for test in (found.decided, found.skipped)
    )
    return replace(found, decided=decided, skipped=skipped)


def describe_test_failure(
    state: ClusterState, project: str, test: RestoreTest
) -> FailureView | None:
    """Say why a test has failed or had no result, or return None if it has passed."""
    result = test.result
    if (failure := result.failure) is None:
        return None
    node = state.name_of_node(test.node_id)
    again = "the same command" if test.choice else f"cube volume verify {project}"
    name = _history_name(state, project, test.service)
    why, hint = describe_command_failure(failure, name, node, again)
    if failure.code is FailureCode.NO_SUCH_BACKUP and (choice := test.choice):
        is_id = bool(choice.snapshot)
        why += " under that id" if is_id else f" from {format_time(choice.at_ms)} or earlier"
    elif failure.code is FailureCode.WAL_GAP:
        why = f"volume {failure.detail}: {why}"
    elif result.service:
        why = f"service {result.service}: {why}"
    what = f"cannot test the backup of {project}"
    if test.opened_at_ms:
        what = f"the copy of {project} was deleted"
    elif test.choice:
        what = f"cannot start a copy of {project}"
    elif result.is_conclusive:
        what = f"the backup of {project} has failed its test"
    is_newest = test.choice is None or test.choice.is_newest  # a new backup would then help
    if is_newest and failure.code in _HINTS:
        hint = _HINTS[failure.code].format(project=project)
    return FailureView(code=failure.code.value, what=what, why=why, hint=hint)


def _history_name(state: ClusterState, project: str, service: str) -> str:
    """Return the project, or a lone database's volume, whose history shows the times of its WAL."""
    job = state.job_named(project)
    names = {one.name for one in project_records(state, project) if one.group == service}
    return names.pop() if job and len(names) == 1 and runs_alone(job.spec, service) else project


def describe_gaps(test: RestoreTest) -> Iterator[str]:
    """Yield a sentence for each service, database and volume that the test has left out."""
    result = test.result
    for name, excuse in sorted(result.excuses.items()):
        yield f"{name} was not tested, because {_EXCUSES[excuse]}"
    for name in result.unchecked:
        yield (
            f"the database in {name} has started, but its data was not checked, because Cube "
            "cannot log in or its image has no check that Cube knows"
        )
    for name in result.omitted:
        yield f"volume {name} is not in this backup"


def summarize_tests(state: ClusterState, job: Job, now_ms: int) -> str:
    """Say when the project's backup was last tested, or why not. Return "" if it was never tried."""
    tests = tests_of(state, job)
    parts = []
    if decided := tests.decided:
        ago = f"{_in_seconds(now_ms - decided.ended_at_ms)} ago"
        took = _in_seconds(decided.ended_at_ms - decided.started_at_ms)
        passed = f"restore tested {ago}, in {took}"
        result = decided.result
        if gaps := [*sorted(result.excuses), *result.unchecked, *result.omitted]:
            passed += f", except {listed(gaps, NAMES_SHOWN_MAX)}"
        parts.append(f"restore test failed {ago}" if tests.has_failed else passed)
    if tests.running:
        parts.append("a restore test is running")
    elif tests.skipped and (failure := describe_test_failure(state, job.name, tests.skipped)):
        parts.append(f"{'not tested since' if decided else 'restore not tested'}: {failure.why}")
    if copies := [_copy_with_time(test, now_ms) for test in tests.unfinished if test.choice]:
        parts.append(f"temporarily copied as {listed(copies, NAMES_SHOWN_MAX)}")
    return "; ".join(parts)


def _copy_with_time(test: RestoreTest, now_ms: int) -> str:
    left_ms = test.kept_until_ms - now_ms
    is_kept = test.opened_at_ms and left_ms > 0
    return f"{test.copy} for another {_in_seconds(left_ms)}" if is_kept else test.copy


def _in_seconds(duration_ms: int) -> str:
    return format_duration(max(1, duration_ms // 1000) * 1000)
