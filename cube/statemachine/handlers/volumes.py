"""Track which node stores each volume, so that a slot's tasks run only on that node.

A volume belongs to the node where its first task is placed. cube.model.storage.volumes describes
how a volume's record outlives the job and the node. The volume's data is never touched.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

import msgspec

from cube.data.deploys.database_accounts import changed_logins, logins_of
from cube.data.deploys.database_outsiders import has_had_outsiders, is_outsider
from cube.data.deploys.major_upgrades import database_volumes
from cube.data.protection.unchanged_files import is_loose, is_stranded_cache
from cube.data.specs.anonymous_volumes import is_scratch, keeps_volume_at
from cube.data.volumes import owners as volume_owners
from cube.data.volumes.claims import records_named
from cube.data.volumes.dropped_volumes import is_due_back, is_due_to_drop
from cube.data.volumes.ownership import external_volumes
from cube.data.volumes.replaced_volumes import replaced_volumes
from cube.data.volumes.sets import VolumeSet, set_or_alone, tasks_of_set
from cube.model.cluster import Job, Node
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec
from cube.model.levels import LEVEL_0_7, LEVEL_0_8
from cube.model.lifecycle import Desired, TaskState
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.reasons import StopReason
from cube.model.security.apps import App, NameKind
from cube.model.spelling import Spelling
from cube.model.storage.operations import SetAsideCopy, data_key
from cube.model.storage.requests import OperationKind
from cube.model.storage.state import NO_STORAGE
from cube.model.storage.volumes import (
    RelocateVolume,
    Volume,
    plain_path,
    records_of,
    retired_id,
    shared_by,
    volumes_of,
)
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import failover_records, standbys, volume_copies
from cube.statemachine.handlers.projects import find_databases
from cube.statemachine.handlers.tasks import set_desired

# maximum number of records kept for volumes that no job uses any more
RETIRED_MAX = 10_000

Records = tuple[tuple[str, int, str], ...]  # each record is (group name, slot number, volume name)


def is_on_other_node(draft: Draft, job: Job, records: Records, at: NodeId) -> bool:
    """Return True if any of the volumes is on a node other than `at`, and is not loose."""
    return any(
        volume is not None and volume.node_id != at and not is_loose(draft.base, volume)
        for volume in (draft.volume(job.volumes_id, *record) for record in records)
    )


def assign_to_node(draft: Draft, job: Job, records: Records, at: NodeId) -> None:
    """Assign all unassigned and loose volumes to the node `at`."""
    for name, slot, source in records:
        volume = draft.volume(job.volumes_id, name, slot, source)
        if volume is not None and volume.node_id != at and is_loose(draft.base, volume):
            _leave_behind(draft, set_or_alone(draft.base, volume.node_id, source))
        if draft.volume(job.volumes_id, name, slot, source) is None:
            draft.put_volume(
                Volume(
                    name=source,
                    node_id=at,
                    job_id=job.volumes_id,
                    job=job.name,
                    group=name,
                    slot=slot,
                    created_at_ms=draft.now_ms,
                )
            )


def _leave_behind(draft: Draft, volume_set: VolumeSet) -> None:
    """Drop a loose set's records, and set its copies aside. See cube.data.protection.unchanged_files."""
    node_id = volume_set.node_id
    may_have_data = not is_stranded_cache(draft.base, volume_set)
    for record in volume_set.records:
        draft.drop_volume(record)
    for name in volume_set.names:
        copy = SetAsideCopy(
            node_id=node_id,
            name=name,
            copy_id=draft.storage.data_of(node_id, name).copy_id,
            replaced_by=OperationKind.MOVE,
            at_ms=draft.now_ms,
            is_kept=may_have_data,
            is_unexamined=may_have_data,
        )
        volume_copies.set_aside(draft, copy)
        volume_copies.put_placeholder(draft, node_id, name, f"{draft.index}")
    # A lost task would otherwise resume with the old copy when its node returns.
    for old in tasks_of_set(draft.base, volume_set):
        task = draft.task(old.id)
        if task is not None and (not task.ended or task.state is TaskState.LOST):
            set_desired(draft, task, Desired.STOP, StopReason.REPLACED)
    prune_copies(draft)


def sticky(job: Job, name: str, group: GroupSpec, slot: int) -> Records:
    """Return the volume records that tie the slot to a node.

    A group that runs on every node has no such records, because each node has its own task and its
    own volumes.
    """
    return () if job.spec.is_everywhere(group) else records_of(name, slot, group)


def follow_spec(draft: Draft, job: Job) -> None:
    """Update the job's volume records to match its versions.

    The newest version inherits the location of any volume that the job used earlier or uses in
    another group. A record is retired if none of the job's retained versions or runs uses it.
    """
    inherit_volumes(draft, job)
    mark_external(draft, job)
    _mark_rotated(draft, job)
    find_databases(draft, job.id)
    runs = [draft.job(run.job_id) for cron in job.crons for run in cron.runs]
    specs = [
        version.spec for owner in (job, *runs) if owner is not None for version in owner.versions
    ]
    used = {
        (name, source)
        for spec in specs
        for group_name, group in spec.groups.items()
        for name, _, source in records_of(group_name, 0, group)
    }
    retire(
        draft,
        [
            volume
            for volume in draft.volumes_under(job.id)
            if (volume.group, volume.name) not in used
            and not any(_mounts_anonymous(spec, volume) for spec in specs)
        ],
    )


def mark_external(draft: Draft, job: Job) -> None:
    """Mark the records of the job's external volumes, because the records outlive its versions."""
    records = draft.volumes_under(job.id)
    external = external_volumes(job) if records else set()
    for record in records:
        if record.name in external and not record.is_external:
            draft.put_volume(msgspec.structs.replace(record, is_external=True))


def mark_outsiders(draft: Draft, job: Job) -> None:
    """Mark the job's databases that have outsiders, and those that the job itself can reach."""
    state = draft.base
    for host in (state.jobs[job_id] for job_id in state.volumes if job_id in state.jobs):
        for known in database_volumes(state, host):
            is_own = host.id == job.id
            is_shared = has_had_outsiders(state, known) if is_own else is_outsider(job, host)
            if is_shared and (record := draft.volume(host.id, known.group, known.slot, known.name)):
                draft.put_volume(msgspec.structs.replace(record, had_guests=True))


def _mark_rotated(draft: Draft, job: Job) -> None:
    """Mark the accounts whose passwords the job's newest version changes."""
    if draft.level < LEVEL_0_8 or not (records := draft.volumes_under(job.id)):
        return
    changes = changed_logins(draft.base, job.spec, job.versions[-1].uses)
    logins = [change.new for change in changes if change.is_automatic]
    for record in records:
        if kinds := {login.kind for login in logins if login.source == plain_path(record.name)}:
            rotated = tuple(sorted(kinds.union(record.rotated)))
            draft.put_volume(msgspec.structs.replace(record, rotated=rotated))


def keep_accounts(draft: Draft, job: Job) -> None:
    """Copy the accounts of the job's databases to their records, which outlive its versions."""
    uses = job.versions[-1].uses
    found = {name: list(logins_of(draft.base, job.spec, name, uses)) for name in job.spec.groups}
    for record in draft.volumes_under(job.id):
        of_group = found.get(record.group, ())
        if accounts := tuple(one.account for one in of_group if one.source == record.name):
            draft.put_volume(msgspec.structs.replace(record, accounts=accounts))


def inherit_volumes(draft: Draft, job: Job) -> None:
    """Give the slots of the job's newest version the records of the volumes that exist already."""
    _inherit_named(draft, job)
    _inherit_anonymous(draft, job)


def _inherit_named(draft: Draft, job: Job) -> None:
    """Fill in each slot's missing volume records from the volumes' previous locations."""
    mounted = {
        (name, source)
        for name, group in job.spec.groups.items()
        if not job.spec.is_everywhere(group)
        for source in volumes_of(group)
    }
    if not mounted:
        return
    _leave_stranded_files(draft, job, mounted)
    own, retired = draft.volumes_under(job.id), draft.volumes_under(retired_id(job.name))
    # The records of a group that was renamed, or that handed its volume to another group.
    orphans = [record for record in own if (record.group, record.name) not in mounted]
    for name, source in sorted(mounted):
        earlier = [record for record in (*orphans, *retired) if record.name == source]
        # Prefer the group's own records, because two groups may each have had a volume with this
        # name.
        for record in [record for record in earlier if record.group == name] or earlier:
            if not record.is_for_all:
                _copy_record(draft, job, record, name, record.slot)
        # The volume is now shared but may not have been before, so take its location from any
        # earlier record.
        if source in shared_by(job.spec.groups[name]):
            for record in [record for record in (*own, *retired) if record.name == source][:1]:
                _copy_record(draft, job, record, "", 0)
    for record in retired:
        if draft.volume(job.id, record.group, record.slot, record.name) is not None:
            draft.drop_volume(record)


def _leave_stranded_files(draft: Draft, job: Job, mounted: set[tuple[str, str]]) -> None:
    """Set aside the unchanged files that a slot mounts again after it has moved to another node.

    Their records would tie the slot to two nodes. It gets a new copy instead.
    """
    homes = {(one.group, one.slot): one.node_id for one in draft.volumes_under(job.id)}
    for retired in draft.volumes_under(retired_id(job.name)):
        name = retired.name
        node_id = retired.node_id
        has_moved = homes.get((retired.group, retired.slot), node_id) != node_id
        if not has_moved or (retired.group, name) not in mounted:
            continue
        records = tuple(one for one in records_named(draft.base, name) if one.node_id == node_id)
        is_unused = all(record.job_id == retired.job_id for record in records)
        if is_unused and draft.storage.data_of(node_id, name).is_unchanged:
            files = VolumeSet(node_id=node_id, names=(name,), slots=(), records=records)
            _leave_behind(draft, files)


def _mounts_anonymous(spec: JobSpec, record: Volume) -> bool:
    group = spec.groups.get(record.group)
    return record.is_anonymous and group is not None and keeps_volume_at(group, record.target)


def _inherit_anonymous(draft: Draft, job: Job) -> None:
    """Give each slot the anonymous volumes that it had before, under this job or its namesake."""
    own, retired = draft.volumes_under(job.id), draft.volumes_under(retired_id(job.name))
    taken = {(record.group, record.slot, record.target) for record in own}
    # If two volumes claim one place, the newer one was taken over from Docker Compose on request.
    for record in sorted(retired, key=lambda one: -one.created_at_ms):
        place = record.group, record.slot, record.target
        if place in taken or not _mounts_anonymous(job.spec, record):
            continue
        if is_scratch(job.spec.groups[record.group], record.target):
            continue
        if not record.is_dropped or is_due_back(draft.base, job, record):
            inherited = msgspec.structs.replace(
                record, job_id=job.id, unmounted_in=0, is_dropped=False, is_purged=False
            )
            taken.add(place)
            draft.drop_volume(record)
            draft.put_volume(inherited)


def drop_unmounted(draft: Draft, job: Job) -> None:
    """Retire the anonymous volumes that the job has no use for. See cube.data.volumes.dropped_volumes."""
    due = [record for record in draft.volumes_under(job.id) if is_due_to_drop(job, record)]
    retire(draft, [msgspec.structs.replace(record, is_dropped=True) for record in due])
    for record in due:
        where = f"on {draft.base.name_of_node(record.node_id)}"
        announce(draft, "volume_dropped", record.name, where)


def retire_replaced(draft: Draft, job: Job) -> None:
    """Retire the named volumes that the job's newest version, now stable, has replaced."""
    replaced = replaced_volumes(job, draft.volumes_under(job.id))
    retire(draft, replaced)
    for record in replaced:
        # Keep the standby's copy for a rollback, but stop its server before it connects to the
        # database that replaced its primary.
        standby = draft.storage.standby_of(record.node_id, record.name)
        task = draft.task(standby.stream.task_id) if standby and standby.stream else None
        if task is not None and task.live:
            set_desired(draft, task, Desired.STOP, StopReason.TASK_STOPPED)


def _copy_record(draft: Draft, job: Job, volume: Volume, group: str, slot: int) -> None:
    if draft.volume(job.id, group, slot, volume.name) is None:
        target = volume.target if group == volume.group else ""
        draft.put_volume(
            msgspec.structs.replace(
                volume,
                job_id=job.id,
                group=group,
                slot=slot,
                target=target,
                unmounted_in=0,
                is_dropped=False,
                is_purged=False,
            )
        )


def retire(draft: Draft, volumes: Iterable[Volume]) -> None:
    """Store the volume records under their job's name, so that a later job can find them."""
    kept = []
    for volume in volumes:
        draft.drop_volume(volume)
        kept.append(msgspec.structs.replace(volume, job_id=retired_id(volume.job)))
        draft.put_volume(kept[-1])
    if kept:
        retired = {one for one in (*_every_record(draft), *kept) if one.is_retired}
        for volume in _surplus(draft.apps, retired):
            draft.drop_volume(volume)


def _surplus(apps: dict[str, App], retired: set[Volume]) -> list[Volume]:
    """Return the retired volume records to drop so that at most RETIRED_MAX remain.

    The oldest records are taken from the owners that have the most. An application therefore cannot
    evict the records of an owner that has fewer. Jobs outside any application count as one owner.
    """
    if len(retired) <= RETIRED_MAX:
        return []
    owners = {name: app for app, record in apps.items() for name in record.owned}
    counts: Counter[str] = Counter()
    ranked = []
    for volume in sorted(retired, key=lambda one: (one.created_at_ms, one.job, one.key))[::-1]:
        owner = owners.get(NameKind.JOB.of(volume.job), "")
        counts[owner] += 1
        ranked.append((counts[owner], volume))
    ranked.sort(key=lambda item: item[0])
    return [volume for _, volume in ranked[RETIRED_MAX:]]


def _every_record(draft: Draft) -> Iterator[Volume]:
    """Yield the volume records of the jobs that had volumes before this log entry."""
    for job_id in sorted(draft.base.volumes):
        yield from draft.volumes_under(job_id)


def prune_copies(draft: Draft) -> None:
    """Drop the unneeded records of Docker volumes. Do not call this after retiring a volume."""
    if draft.storage == NO_STORAGE:
        return
    recorded = {(volume.node_id, volume.name) for volume in _every_record(draft)}
    standbys.prune(draft, recorded)
    volume_copies.prune(draft, recorded)


def mark_volumes_lost(draft: Draft, node: Node) -> None:
    """Mark the volumes of a removed node as lost, so that their slots are not placed elsewhere."""
    for volume in _every_record(draft):
        if volume.node_id == node.id:
            draft.put_volume(msgspec.structs.replace(volume, lost_with=node.name))


def relocate(draft: Draft, body: RelocateVolume) -> Outcome:
    """Point the records of a lost or retired volume to another node, or drop them."""
    if body.to and draft.node(body.to) is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no node {body.to}")
    matches = [
        volume
        for volume in _every_record(draft)
        if (volume.name, volume.node_id) == (body.name, body.node_id)
        and (volume.lost_with or volume.is_retired)
    ]
    storage = draft.storage
    if matches and body.to and (rejection := _recover_copy(draft, body)):
        return rejection
    for volume in matches:
        if body.to:
            draft.put_volume(msgspec.structs.replace(volume, node_id=body.to, lost_with=""))
        else:
            draft.drop_volume(volume)
    for job_id in dict.fromkeys(volume.job_id for volume in matches):
        job = draft.job(job_id)
        if job is None:
            continue
        runs = () if job.cron is None else [draft.job(run.job_id) for run in job.cron.active]
        # storing the job emits an event, which wakes the scheduler
        for owner in filter(None, (job, *runs)):
            draft.put_job(owner, "volume_recovered" if body.to else "volume_emptied")
    if not body.to and any(volume.lost_with for volume in matches):
        volume_copies.keep_moved_copies(draft, body.name)
    elif not body.to and matches and not _is_recorded(draft, body.node_id, body.name):
        series = storage.data_of(body.node_id, body.name).series
        failover_records.detach_volume(draft, body.name, series)
    if not body.to and _is_unused_copy(draft, body):
        volume_copies.put_placeholder(draft, body.node_id, body.name, f"{draft.base.index}")
    prune_copies(draft)
    return Done(changed=bool(matches) or draft.storage != storage)


def _recover_copy(draft: Draft, body: RelocateVolume) -> Rejected | None:
    """Reassign a lost volume's data to node `body.to`.

    Return a rejection if that node already has a different volume with the same name.
    """
    lost, present = (draft.storage.data_of(at, body.name) for at in (body.node_id, body.to))
    if not (present.must_exist or _is_recorded(draft, body.to, body.name)):
        volume_copies.hand_over(draft, body.name, body.node_id, body.to)
    elif present.copy_id != lost.copy_id:
        node = draft.base.name_of_node(body.to)
        return Rejected(
            RejectReason.REFUSED, f"node {node} already has a different volume named {body.name}"
        )
    return None


def _is_unused_copy(draft: Draft, body: RelocateVolume) -> bool:
    has_copy = data_key(body.node_id, body.name) in draft.storage.data
    return has_copy and not _is_recorded(draft, body.node_id, body.name)


def _is_recorded(draft: Draft, node_id: NodeId, name: str) -> bool:
    return any((one.node_id, one.name) == (node_id, name) for one in _every_record(draft))


def foreign_data(draft: Draft, spec: JobSpec, spelling: Spelling) -> Rejected | None:
    """Reject a spec that would use another job's volume unasked, or run two servers on a database."""
    found = volume_owners.refusal(draft.base, spec, spelling) if draft.level >= LEVEL_0_7 else None
    if found is None:
        return None
    return Rejected(RejectReason.REFUSED, "; ".join([found.why, *found.hint.splitlines()]))


def moved_volumes(draft: Draft, job: Job, spec: JobSpec, stable: int) -> Rejected | None:
    """Reject a spec that switches between `count` and `everywhere` for a group that has a volume.

    With `count`, a volume is on the node recorded for its slot. With `everywhere`, each node has
    its own volume. Tasks would therefore not find their data after a switch. The spec is compared
    with both the newest version and `stable`, the rollback target of a failed deployment.
    """
    for older in (job.spec, job.spec_of(stable)):
        for name, group in spec.groups.items():
            before = None if older is None else older.groups.get(name)
            if before is None or before.everywhere == group.everywhere:
                continue
            common = [volume for volume in volumes_of(group) if volume in volumes_of(before)]
            common += [
                record.name
                for record in draft.volumes_under(job.id)
                if record.group == name and _mounts_anonymous(spec, record)
            ]
            if common:
                return Rejected(
                    RejectReason.REFUSED,
                    f"{job.name}/{name} cannot switch between count and everywhere while volume "
                    f"{common[0]} has data; use a different volume name, or remove the job first",
                )
    return None
