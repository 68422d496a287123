"""Handlers that test a project's backup, and that start, show and delete temporary copies."""

import re
from http import HTTPStatus

import msgspec

from cube.api.bodies import Duration, read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem, invalid
from cube.api.handlers.storage.lookup import find_set_aside, require_repository
from cube.api.handlers.storage.operations import new_operation_id, parse_time_ms
from cube.api.lookup import find_job, shown
from cube.api.render import rfc3339
from cube.data.explain.verifications import describe_gaps, describe_test_failure, tests_of
from cube.model.cluster import TIME_OFF_MS, ClusterState, Job
from cube.model.storage.copy_names import ID_CHARS
from cube.model.storage.operations import FailureCode, SetAsideCopy, VolumeFailure
from cube.model.storage.verifications import (
    CopyChoice,
    EndVerification,
    RestoreTest,
    StartVerification,
)
from cube.model.units import format_duration, format_time, parse_duration_ms
from cube.model.views.volumes import VerificationView
from cube.volumes.core.copy_plans import needed_volumes
from cube.volumes.core.verification import NO_ISOLATION, request_for

KEEP_MS_MAX = 30 * 86_400_000
_SNAPSHOT = re.compile(r"[0-9a-f]{0,64}")


class CopyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request for a temporary copy of a project. The data defaults to the newest backup.

    Choose other data with one of `at` (an RFC 3339 time), `snapshot` (a backup's id) and `set_aside`
    (`NAME` or `NAME@NODE`). With a `service`, the copy opens as soon as that runs; otherwise it is
    tested first. It stays open for `keep`, and then until the last command in it has ended.
    """

    at: str = ""
    snapshot: str = ""
    set_aside: str = ""
    service: str = ""
    keep: Duration = 0


async def verify_project(call: Call) -> Reply[VerificationView]:
    """Start a test of a project's newest backup in an isolated copy, unless one is running."""
    data = await read_empty_body(call)
    await call.catch_up()
    job = find_job(call.state, call.path("volume"))
    require_repository(call.state)
    if tests_of(call.state, job).running is None:
        request = _request(call, job, None)
        tests = (test for _, test in call.state.storage.running_tests() if test.choice is None)
        if any(test.node_id == request.node_id for test in tests):
            detail = "another project is being tested, and each node runs one test at a time"
            raise Problem("refused", detail, hint="the same command in a few minutes")
        _ = await call.propose(request, data)
    return call.json(_last_view(call.state, job), HTTPStatus.ACCEPTED)


async def show_verification(call: Call) -> Reply[VerificationView]:
    """Show the running test of a project's backup, or else the last one."""
    return call.json(_last_view(call.state, find_job(call.state, call.path("volume"))))


async def start_copy(call: Call) -> Reply[VerificationView]:
    """Start an isolated, temporary copy of a project, as it was at any time that is backed up."""
    body, data = await read_json(call, CopyBody)
    await call.catch_up()
    job = find_job(call.state, call.path("volume"))
    id_ = new_operation_id(call)[:ID_CHARS]
    choice = _choice(call, job, body)
    if body.set_aside:
        aside = _set_aside(call.state, job, body)
        choice = msgspec.structs.replace(choice, set_aside=aside.engine_name)
        request = StartVerification(job.name, id_, aside.node_id, choice)
    else:
        require_repository(call.state)
        request = _request(call, job, choice)
    _ = await call.propose(request, data)
    test = _find_copy(call.state, job, id_)
    return call.json(_view(call.state, job, test), HTTPStatus.ACCEPTED)


async def show_copy(call: Call) -> Reply[VerificationView]:
    """Show a temporary copy of a project, or why it has ended."""
    await call.catch_up()  # another node may just have started it
    job = find_job(call.state, call.path("volume"))
    return call.json(_view(call.state, job, _find_copy(call.state, job, call.path("copy"))))


async def delete_copy(call: Call) -> Reply[VerificationView]:
    """Delete a temporary copy of a project, with whatever was changed in it."""
    data = await read_empty_body(call)
    await call.catch_up()
    job = find_job(call.state, call.path("volume"))
    test = _find_copy(call.state, job, call.path("copy"))
    if not test.ended_at_ms:
        failure = None if test.opened_at_ms else VolumeFailure(FailureCode.CANCELLED)
        result = msgspec.structs.replace(test.result, failure=failure)
        _ = await call.propose(EndVerification(job.name, test.id, result), data)
    return call.json(_view(call.state, job, _find_copy(call.state, job, test.id)))


def _request(call: Call, job: Job, choice: CopyChoice | None) -> StartVerification:
    if (request := request_for(call.state, job, new_operation_id(call), choice)) is None:
        hint = "cube node ls    (the network needs an agent that runs as root)"
        raise Problem("refused", NO_ISOLATION, hint=hint)
    return request


def _choice(call: Call, job: Job, body: CopyBody) -> CopyChoice:
    if sum(map(bool, (body.at, body.snapshot, body.set_aside))) > 1:
        raise Problem("invalid", "give only one of at, snapshot and set_aside")
    if not _SNAPSHOT.fullmatch(body.snapshot):
        raise invalid("snapshot", "must be a backup's id, or its beginning")
    if body.service and body.service not in job.spec.groups:
        raise invalid("service", f"{job.name} has no service {shown(body.service)}")
    return CopyChoice(
        at_ms=_past_time_ms(body.at, call.api.now_ms()) if body.at else 0,
        snapshot=body.snapshot,
        service=body.service,
        keep_ms=_keep_ms(body.keep),
    )


def _past_time_ms(text: str, now_ms: int) -> int:
    at_ms = parse_time_ms(text)
    if at_ms > now_ms + TIME_OFF_MS:
        detail = f"{format_time(at_ms)} is in the future"
        raise Problem("refused", detail, hint=f"set --at to a time before {format_time(now_ms)}")
    return min(max(1, at_ms), now_ms)


def _keep_ms(given: Duration) -> int:
    try:
        keep_ms = parse_duration_ms(given)
    except ValueError as error:
        raise invalid("keep", str(error)) from None
    if keep_ms > KEEP_MS_MAX:
        raise invalid("keep", f"must be at most {format_duration(KEEP_MS_MAX)}")
    return keep_ms


def _set_aside(state: ClusterState, job: Job, body: CopyBody) -> SetAsideCopy:
    hint = f"cube volume history {job.name}"
    if (aside := find_set_aside(state, body.set_aside, "")) is None:
        raise Problem("not_found", f"no data was set aside as {shown(body.set_aside)}", hint=hint)
    if aside.name not in needed_volumes(state, job.spec, body.service):
        user = f"{job.name}/{body.service}" if body.service else job.name
        raise Problem("refused", f"{user} does not use volume {aside.name}", hint=hint)
    return aside


def _find_copy(state: ClusterState, job: Job, id_: str) -> RestoreTest:
    for test in tests_of(state, job).chosen:
        if test.id == id_:
            return test
    raise Problem("not_found", f"{job.name} has no recent copy {shown(id_)}", hint="cube status")


def _last_view(state: ClusterState, job: Job) -> VerificationView:
    tests = tests_of(state, job)
    if (test := tests.running or tests.last) is None:
        hint = f"cube volume verify {job.name}"
        raise Problem("not_found", f"the backup of {job.name} has not been tested", hint=hint)
    return _view(state, job, test)


def _view(state: ClusterState, job: Job, test: RestoreTest) -> VerificationView:
    result = test.result
    if test.opened_at_ms and not test.ended_at_ms:
        status = "open"
    elif not test.ended_at_ms:
        status = "starting" if test.copy_id in state.jobs else "restoring"
    elif result.failure is None:
        status = "passed"
    else:
        status = "failed" if result.is_conclusive else "skipped"
    return VerificationView(
        id=test.id,
        project=job.name,
        copy=test.copy,
        node=state.name_of_node(test.node_id),
        status=status,
        started_at=rfc3339(test.started_at_ms),
        duration=max(0, (test.opened_at_ms or test.ended_at_ms) - test.started_at_ms) / 1000,
        backup_at=rfc3339(result.backup_at_ms),
        checked=result.checked,
        untested=tuple(describe_gaps(test)),
        failure=describe_test_failure(state, job.name, test),
    )
