"""Handlers that start and show the test of a project's backup."""

from http import HTTPStatus

from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.storage.lookup import require_repository
from cube.api.handlers.storage.operations import new_operation_id
from cube.api.lookup import find_job
from cube.api.render import rfc3339
from cube.data.explain.verifications import describe_gaps, describe_test_failure, tests_of
from cube.model.cluster import ClusterState, Job
from cube.model.views.volumes import VerificationView
from cube.volumes.core.verification import NO_ISOLATION, request_for


async def verify_project(call: Call) -> Reply[VerificationView]:
    """Start a test of a project's newest backup in an isolated copy, unless one is running."""
    data = await read_empty_body(call)
    await call.catch_up()
    job = find_job(call.state, call.path("volume"))
    require_repository(call.state)
    if tests_of(call.state, job).running is None:
        if (request := request_for(call.state, job, new_operation_id(call))) is None:
            hint = "cube node ls    (the network needs an agent that runs as root)"
            raise Problem("refused", NO_ISOLATION, hint=hint)
        if any(test.node_id == request.node_id for _, test in call.state.storage.running_tests()):
            detail = "another project is being tested, and each node runs one test at a time"
            raise Problem("refused", detail, hint="the same command in a few minutes")
        _ = await call.propose(request, data)
    return call.json(_view(call.state, job), HTTPStatus.ACCEPTED)


async def show_verification(call: Call) -> Reply[VerificationView]:
    """Show the running test of a project's backup, or else the last one."""
    return call.json(_view(call.state, find_job(call.state, call.path("volume"))))


def _view(state: ClusterState, job: Job) -> VerificationView:
    tests = tests_of(state, job)
    if (test := tests.running or tests.last) is None:
        hint = f"cube volume verify {job.name}"
        raise Problem("not_found", f"the backup of {job.name} has not been tested", hint=hint)
    result = test.result
    if test is tests.running:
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
        duration=max(0, test.ended_at_ms - test.started_at_ms) / 1000,
        backup_at=rfc3339(result.backup_at_ms),
        checked=result.checked,
        untested=tuple(describe_gaps(test)),
        failure=describe_test_failure(state, job.name, test),
    )
