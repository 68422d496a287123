"""Start and end restore tests, and their copies. See cube.model.storage.verifications."""

from msgspec.structs import replace

from cube.data.recovery.isolated_specs import isolated
from cube.data.recovery.project_backups import project_records
from cube.model import commands as c
from cube.model.cluster import JOBS_MAX, ClusterState, Job, JobVersion, Node, in_mesh
from cube.model.job import DriverName, JobType
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.previews import is_preview
from cube.model.storage.copy_names import is_test_copy
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode, VolumeFailure
from cube.model.storage.requests import new_name
from cube.model.storage.standbys import DISCARDED_MAX, DiscardedCopy
from cube.model.storage.verifications import (
    CHOSEN_MAX,
    EndVerification,
    OpenTestCopy,
    RestoreTest,
    StartTestCopy,
    StartVerification,
    Verification,
    VerifyCommand,
)
from cube.model.storage.volumes import retired_id
from cube.statemachine.actors import announce, failure_detail
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, deployments, jobs, network, volume_operations
from cube.statemachine.handlers.volumes import follow_spec


def change(draft: Draft, body: VerifyCommand) -> Outcome:
    """Apply a command. One for a test that is no longer running changes nothing."""
    if isinstance(body, StartVerification):
        return _start(draft, body)
    unfinished = draft.storage.verification_of(body.project).unfinished
    test = next((test for test in unfinished if test.id == body.id), None)
    match body:
        case StartTestCopy() if test:
            return _start_copy(draft, test, body)
        case OpenTestCopy() if test and test.choice:
            opened = replace(test, opened_at_ms=draft.now_ms, result=body.result)
            _put_chosen(draft, body.project, opened)
        case EndVerification() if test:
            _end(draft, test, body)
        case _:
            return Rejected(RejectReason.NOT_FOUND, "the test has ended")
    return Done()


def can_isolate(state: ClusterState, node: Node) -> bool:
    """Return True if the node can keep a container from reaching anything but its own job."""
    return DriverName.DOCKER in node.facts.drivers and in_mesh(state.settings, node)


def refusal(state: ClusterState, body: StartVerification) -> str:
    """Return why the test cannot start, or ""."""
    job = state.job_named(body.project)
    if job is None or job.spec.type is not JobType.SERVICE or not project_records(state, job.name):
        return f"{body.project} is not a project with volumes"
    if is_preview(state.apps, job.name):
        return f"{job.name} is a preview, and previews are not backed up"
    node = state.nodes.get(body.node_id)
    if node is None or not (node.accepts_tasks and can_isolate(state, node)):
        return "the node cannot run an isolated copy"
    running = state.storage.running_tests()
    for project, test in running:
        take_turns = test.choice is None and body.choice is None
        is_in_the_way = take_turns and (project == job.name or test.node_id == node.id)
        # A caller can choose the id, and would get the other project's copy by repeating it.
        if is_in_the_way or test.id == body.id:
            return f"another test is running on {state.name_of_node(test.node_id)}"
    chosen = [test for _, test in running if test.choice]
    if body.choice and len(chosen) >= CHOSEN_MAX:
        return f"{CHOSEN_MAX} temporary copies are running; end one: cube rm {chosen[0].copy}"
    copy = RestoreTest(id=body.id, node_id=node.id, started_at_ms=0)
    is_free = is_test_copy(copy.copy) and copy.copy_id not in state.jobs
    return "" if is_free and not project_records(state, copy.copy) else "the test's id is invalid"


def _start(draft: Draft, body: StartVerification) -> Outcome:
    if why := refusal(draft.base, body):
        return Rejected(RejectReason.REFUSED, why)
    test = RestoreTest(id=body.id, node_id=body.node_id, started_at_ms=draft.now_ms)
    if rejection := apps.own_copy(draft, body.project, test.copy):
        return rejection
    if body.choice:
        _put_chosen(draft, body.project, replace(test, choice=body.choice))
        announce(draft, "temporary_copy_started", body.project)
        return Done()
    _put(draft, body.project, replace(draft.storage.verification_of(body.project), running=test))
    announce(draft, "restore_test_started", body.project)
    return Done()


def _start_copy(draft: Draft, test: RestoreTest, body: StartTestCopy) -> Outcome:
    original = draft.job_named(body.project)
    entry = None if original is None else original.entry_of(body.version)
    if entry is None:
        return Rejected(RejectReason.NOT_FOUND, f"{body.project} no longer has v{body.version}")
    if why := apps.revoked(draft, entry.spec):
        return Rejected(RejectReason.FORBIDDEN, why)
    if draft.job(test.copy_id) is not None or draft.job_count() >= JOBS_MAX:
        return Rejected(RejectReason.LIMIT, "the cluster has no room for another job")
    spec = isolated(entry.spec, test.copy, test.node_id, test.service)
    if not spec.groups:
        return Rejected(RejectReason.REFUSED, f"{body.project} has no service in a container")
    version = JobVersion(
        1,
        spec,
        draft.now_ms,
        draft.actor,
        uses=entry.uses,
        reason=f"a test of the backup of {body.project}",
        digests=entry.digests,
        pinned=entry.pinned,
        looked_up=entry.looked_up,
        platforms=entry.platforms,
        format=entry.format,
    )
    job = Job(id=test.copy_id, name=spec.name, versions=(version,), created_at_ms=draft.now_ms)
    job = network.with_addresses(draft, job, spec)
    draft.put_job(deployments.begin(draft, job), "submitted")
    follow_spec(draft, job)
    return Done()


def _end(draft: Draft, test: RestoreTest, body: EndVerification) -> None:
    _delete_copy(draft, test)
    failure = body.result.failure
    failure = failure and replace(failure, detail=failure.detail[:DETAIL_CHARS_MAX])
    result = replace(body.result, failure=failure)
    ended = replace(test, ended_at_ms=draft.now_ms, result=result)
    if test.choice:
        _put_chosen(draft, body.project, ended)
        return
    record = replace(draft.storage.verification_of(body.project), running=None)
    if result.is_conclusive:
        _put(draft, body.project, replace(record, decided=ended, skipped=None))
        kind = "restore_test_failed" if failure else "restore_test_passed"
    else:
        _put(draft, body.project, replace(record, skipped=ended))
        kind = "restore_test_skipped"
    announce(draft, kind, body.project, failure_detail(failure))


def _delete_copy(draft: Draft, test: RestoreTest) -> None:
    """Remove the copy's job, and leave its Docker volumes to their node to delete."""
    restores = [one for one in draft.storage.active() if new_name(one.request) == test.copy]
    for restore in restores[:1]:  # the parts of a restore fail together
        volume_operations.fail(draft, restore, VolumeFailure(FailureCode.CANCELLED))
    _ = jobs.delete(draft, c.DeleteJob(test.copy))
    records = draft.volumes_under(retired_id(test.copy))
    for record in records:
        draft.drop_volume(record)
    storage = draft.storage
    places = sorted({(record.node_id, record.name) for record in records})
    copies = [storage.data_of(*place) for place in places]
    discarded = tuple(
        DiscardedCopy(node_id=copy.node_id, name=copy.name, copy_id=copy.copy_id)
        for copy in copies
        if draft.node(copy.node_id)
    )
    draft.storage = replace(
        storage,
        data={key: data for key, data in storage.data.items() if data not in copies},
        discarded=(storage.discarded + discarded)[-DISCARDED_MAX:],
    )
    apps.release_copy(draft, test.copy)


def _put_chosen(draft: Draft, project: str, test: RestoreTest) -> None:
    """Store a test that has a choice, and drop the oldest of those that have ended."""
    record = draft.storage.verification_of(project)
    tests = [*(one for one in record.chosen if one.id != test.id), test]
    dropped = [one for one in tests if one.ended_at_ms][:-CHOSEN_MAX]
    kept = tuple(one for one in tests if one not in dropped)
    _put(draft, project, replace(record, chosen=kept))


def _put(draft: Draft, project: str, verification: Verification) -> None:
    """Store the project's record, and drop those of the projects that have been removed."""
    records = {**draft.storage.verifications, project: verification}
    kept = {
        name: records[name]
        for name in sorted(records)
        if records[name].unfinished or draft.job_named(name)
    }
    draft.storage = replace(draft.storage, verifications=kept)
