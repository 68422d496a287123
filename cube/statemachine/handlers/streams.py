"""Record the steps of streaming standbys. See cube.model.storage.streams.

The log decides between a failover and everything that could take commits from the standby's copy:
whichever comes first rules out the other.
"""

from msgspec.structs import replace

from cube.data.protection.standby_tasks import standby_spec
from cube.data.recovery.volume_options import archives_wal
from cube.data.specs.plan import streamed_volume
from cube.data.volumes.sets import set_of, set_or_alone
from cube.model import commands as c
from cube.model.levels import LEVEL_0_7
from cube.model.lifecycle import Desired, NodeStatus
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.reasons import StopReason
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode, VolumeFailure, engine_name
from cube.model.storage.standbys import Standby, StandbyCopy
from cube.model.storage.streams import (
    Database,
    RecordArchive,
    RecordCommits,
    RecordStream,
    ReleaseCommits,
    ServerFault,
    StartStandbyTask,
    Stream,
    StreamCommand,
    StreamStep,
)
from cube.model.storage.volumes import Volume
from cube.statemachine.actors import announce, failure_detail
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import one_offs, projects, removals
from cube.statemachine.handlers.standbys import out_of_sync, replace_standby, take_old_copy
from cube.statemachine.handlers.tasks import set_desired
from cube.statemachine.handlers.volume_copies import put_data

_PROMOTING = Rejected(RejectReason.REFUSED, "the standby is being promoted")
_OUTDATED = Rejected(RejectReason.REFUSED, "the standby has changed")


def change(draft: Draft, body: StreamCommand) -> Outcome:
    if isinstance(body, ReleaseCommits):
        return _release(draft, body)
    if isinstance(body, RecordArchive):
        return _record_archive(draft, body)
    if isinstance(body, RecordCommits):
        return _record_commits(draft, body)
    standby = draft.storage.standby(body.id)
    if standby is None or standby.stream is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no streaming standby {body.id}")
    if isinstance(body, StartStandbyTask):
        return _start_task(draft, standby, standby.stream, body)
    if draft.storage.promotion_of(*standby.key):
        return _PROMOTING
    after = _after(draft, standby, standby.stream, body)
    if after is None:
        return _OUTDATED
    _put(draft, standby, after)
    if after.stream and body.step in (StreamStep.PREPARED, StreamStep.REFUSED):
        projects.note_verdict(draft, after, after.stream)
    return Done()


def _release(draft: Draft, body: ReleaseCommits) -> Outcome:
    data = draft.storage.data_of(body.node_id, body.name)
    if data.copy_id != body.copy_id or set_of(draft.base, body.node_id, body.name) is None:
        return Rejected(RejectReason.REFUSED, f"this is no longer the current copy of {body.name}")
    if draft.storage.promotion_of(body.node_id, body.name):
        return _PROMOTING
    node = draft.node(body.node_id)
    if body.has_waited and node and body.status_at_ms not in (0, node.status_at_ms):
        # The node may have died since, and the release would then only prevent the failover.
        return Rejected(RejectReason.REFUSED, "the node's status has changed since it asked")
    standby = draft.storage.standby_of(body.node_id, body.name)
    if standby is not None and (stream := standby.stream) is not None:
        copy = standby.copy and out_of_sync(standby.copy, draft.now_ms if body.has_waited else 0)
        if copy is not None and standby.in_sync:
            stream = replace(stream, since_ms=copy.at_ms, lag_bytes=0)
        _put(draft, standby, replace(standby, copy=copy, stream=stream, round=standby.round + 1))
    elif body.is_final:
        put_data(draft, replace(data, is_replicated=False))
    return Done()


def _record_archive(draft: Draft, body: RecordArchive) -> Outcome:
    data = draft.storage.data_of(body.node_id, body.name)
    failure = _shortened(body.failure)
    if not data.timeline:
        volume_set = set_or_alone(draft.base, body.node_id, body.name)
        if draft.level < LEVEL_0_7 or not archives_wal(draft.base, volume_set):
            return Rejected(RejectReason.NOT_FOUND, f"the node has no database in {body.name}")
        if failure is None:
            data = replace(data, timeline=f"{draft.index}")
        elif projects.refuse_database(draft, volume_set, failure):
            failure = None  # it is now backed up with the project's other data
    idle_since_ms = (data.idle_since_ms or draft.now_ms) if body.is_idle else 0
    put_data(draft, replace(data, archive_failure=failure, idle_since_ms=idle_since_ms))
    return Done()


def _record_commits(draft: Draft, body: RecordCommits) -> Outcome:
    name = body.reading.volume
    task = draft.task(body.task_id)
    if task is None or set_of(draft.base, body.node_id, name) is None:
        return Rejected(RejectReason.NOT_FOUND, f"the task or the node's volume {name} is gone")
    if any(reading.volume == name for reading in task.commit_readings):
        return Done(changed=False)
    draft.note_task(replace(task, commit_readings=(*task.commit_readings, body.reading)))
    return Done()


def _shortened(failure: VolumeFailure | None) -> VolumeFailure | None:
    return failure and replace(failure, detail=failure.detail[:DETAIL_CHARS_MAX])


def _after(draft: Draft, standby: Standby, stream: Stream, body: RecordStream) -> Standby | None:
    """Return the standby after the step, or None if the step is outdated."""
    failure = _shortened(body.failure)
    match body.step:
        case StreamStep.PREPARED if body.database is not None:
            return replace(standby, stream=_prepared(draft, standby, stream, body.database))
        case StreamStep.REFUSED:
            stream = replace(stream, refusal=failure, checked_version=body.number)
            return replace(standby, stream=stream)
        case StreamStep.IN_SYNC if standby.copy and standby.has_own_copy and not stream.refusal:
            if body.number != standby.round + 1:
                return None
            return replace(
                standby,
                round=body.number,
                copy=replace(standby.copy, in_sync=True, at_ms=draft.now_ms),
                stream=replace(stream, since_ms=draft.now_ms),
                failure=None,
                failures=0,
                failed_failovers=0,
            )
        case StreamStep.LAGGING:
            # The primary is at work again, so its next outage gets new attempts to fail over.
            stream = replace(stream, lag_bytes=body.number)
            return replace(standby, stream=stream, failed_failovers=0)
        case StreamStep.PROBED:
            since_ms = stream.fault_since_ms
            if stream.fault in (None, ServerFault.RECOVERING):
                since_ms = max(0, draft.now_ms - max(0, body.number))
            stream = replace(stream, fault=body.fault, fault_since_ms=since_ms if body.fault else 0)
            return replace(standby, stream=stream)
        case StreamStep.REFILLING if body.number == stream.fills + 1:
            since_ms = draft.now_ms if standby.in_sync else stream.since_ms
            return replace(
                standby,
                round=standby.round + 1,
                copy=None if standby.has_own_copy else standby.copy,
                stream=replace(stream, fills=body.number, percent=0, since_ms=since_ms),
            )
        case StreamStep.SEEDING:
            return replace(standby, stream=replace(stream, percent=body.number))
        case StreamStep.FILLED if body.number == stream.fills and not standby.has_own_copy:
            copy = StandbyCopy(
                node_id=standby.target,
                copy_id=stream.copy_id,
                at_ms=stream.since_ms,
                size_bytes=body.size_bytes,
                names=standby.names,
            )
            return replace(standby, round=standby.round + 1, copy=copy, failure=None, failures=0)
        case StreamStep.WORKING:
            return replace(
                standby, failure=failure, failures=standby.failures + 1 if failure else 0
            )
        case _:
            return None


def _prepared(draft: Draft, standby: Standby, stream: Stream, found: Database) -> Stream:
    """Record the primary's server, and stop a task that was made for another container."""
    known = stream.database
    stream = replace(stream, checked_version=found.version)
    if known is not None and standby.copy is not None and known.system_id != found.system_id:
        # The copy may be all that is left of the earlier database, so it must not be seeded again.
        return replace(stream, refusal=VolumeFailure(FailureCode.OTHER_DATABASE))
    if known is None:
        stream = take_old_copy(draft, standby, stream)
    task = draft.task(stream.task_id)
    child = None if task is None else draft.job(task.job_id)
    job = None if child is None else draft.job(child.parent)
    if known is not None and task is not None and job is not None:
        is_same = job.same_container(task.group, known.version, found.version)
        if not is_same or known.owner != found.owner:
            set_desired(draft, task, Desired.STOP, StopReason.TASK_STOPPED)
    return replace(stream, database=found, refusal=None)


def _start_task(draft: Draft, standby: Standby, stream: Stream, body: StartStandbyTask) -> Outcome:
    volume_set = set_of(draft.base, *standby.key)
    node = draft.node(standby.target)
    database = stream.database
    if body.previous != stream.task_id or draft.task(body.task_id) is not None:
        return _OUTDATED
    if node is None or node.status is not NodeStatus.READY or node.drain_deadline_ms is not None:
        return Rejected(RejectReason.REFUSED, "the standby's node is not accepting tasks")
    if database is None or volume_set is None or not volume_set.slots:
        return Rejected(RejectReason.REFUSED, "the standby has no database yet")
    name = standby.volume

    def is_server(record: Volume) -> bool:
        owner = draft.job(record.job_id)
        return owner is not None and streamed_volume(owner, record.group) == name

    users = [record for record in volume_set.records if record.name == name]
    server = max(users, key=lambda record: (is_server(record), not record.is_for_all))
    group = server.group
    job = draft.job(server.job_id)
    entry = None if job is None else job.entry_of(database.version) or job.versions[-1]
    if job is None or job.deleted or entry is None or group not in entry.spec.groups:
        return Rejected(RejectReason.NOT_FOUND, "the standby's job is gone")
    if previous := draft.task(stream.task_id):
        removals.forget_run(draft, previous.job_id)
    place = c.StartOneOff(
        job=job.name, group=group, slot=server.slot, node_id=node.id, task_id=body.task_id
    )
    spec = standby_spec(entry.spec, group, name, database.owner, [server] if server.target else [])
    volume = engine_name(name, stream.copy_id)
    one_offs.start_standby(draft, place, job, entry, spec, volume)
    _put(draft, standby, replace(standby, stream=replace(stream, task_id=body.task_id)))
    return Done()


def _put(draft: Draft, before: Standby, after: Standby) -> None:
    replace_standby(draft, before, after)
    name = ", ".join(after.names)
    node = draft.base.name_of_node(after.target)
    was_failing, failure = _problem(before), _problem(after)
    if after.in_sync != before.in_sync:
        announce(
            draft, f"volume_standby_{'synced' if after.in_sync else 'unsynced'}", name, f"on {node}"
        )
    if failure is not None and was_failing is None:
        announce(draft, "volume_standby_failed", name, failure_detail(failure))


def _problem(standby: Standby) -> VolumeFailure | None:
    return (standby.stream and standby.stream.refusal) or standby.failure
