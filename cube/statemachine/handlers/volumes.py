"""Volumes make their slots sticky: a slot's tasks go where its volumes are, or nowhere.

The first task that is placed makes its node the volume's home. cube.model.storage.volumes
describes how the record
outlives the job and the node; below the level KEPT_DATA it is forgotten instead. The data is never touched.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from cube.model.cluster import Job, Node
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec
from cube.model.levels import KEPT_DATA
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.volumes import (
    RelocateVolume,
    Volume,
    records_of,
    retired_id,
    shared_by,
    volumes_of,
)
from cube.statemachine.draft import Draft

RETIRED_MAX = 10_000  # records in the cluster; beyond that the oldest are forgotten

Records = tuple[tuple[str, int, str], ...]  # group, slot and volume


def elsewhere(draft: Draft, job: Job, records: Records, at: NodeId) -> bool:
    """Whether one of the volumes is on another node than this one."""
    return any(
        volume is not None and volume.node_id != at
        for volume in (draft.volume(job.volumes_id, *record) for record in records)
    )


def settle(draft: Draft, job: Job, records: Records, at: NodeId) -> None:
    """The volumes are on this node from now on."""
    for name, slot, source in records:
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


def sticky(job: Job, name: str, group: GroupSpec, slot: int) -> Records:
    """What ties the slot to a node. A group that runs everywhere has a task on every node anyway, and on
    each its own volumes."""
    return () if job.spec.is_everywhere(group) else records_of(name, slot, group)


def follow_spec(draft: Draft, job: Job) -> None:
    """Bring the job's records in line with its versions.

    The newest version inherits the places of volumes that the job already has under another group, or had
    earlier. Records that no remembered version or run of the job uses are retired.
    """
    if draft.level >= KEPT_DATA:
        _inherit(draft, job)
    runs = () if job.cron is None else [draft.job(run.job_id) for run in job.cron.runs]
    specs = [version.spec for one in (job, *runs) if one is not None for version in one.versions]
    used = {
        (name, source)
        for spec in specs
        for group_name, group in spec.groups.items()
        for name, _, source in records_of(group_name, 0, group)
    }
    retire(draft, [one for one in draft.volumes_under(job.id) if (one.group, one.name) not in used])


def _inherit(draft: Draft, job: Job) -> None:
    """Give each slot that has no record for a volume the place that the volume had before."""
    mounted = {
        (name, source)
        for name, group in job.spec.groups.items()
        if not job.spec.is_everywhere(group)
        for source in volumes_of(group)
    }
    if not mounted:
        return
    own, retired = draft.volumes_under(job.id), draft.volumes_under(retired_id(job.name))
    # The records of a group that was renamed, or that handed its volume to another group.
    orphans = [one for one in own if (one.group, one.name) not in mounted]
    for name, source in sorted(mounted):
        earlier = [one for one in (*orphans, *retired) if one.name == source]
        # A group's own records come first: two groups may each have had a volume of this name.
        for one in [one for one in earlier if one.group == name] or earlier:
            if not one.is_for_all:
                _copy_record(draft, job, one, name, one.slot)
        if source in shared_by(job.spec.groups[name]):  # it may not have been shared before
            for one in [one for one in (*own, *retired) if one.name == source][:1]:
                _copy_record(draft, job, one, "", 0)
    for one in retired:
        if draft.volume(job.id, one.group, one.slot, one.name) is not None:
            draft.drop_volume(one)


def _copy_record(draft: Draft, job: Job, volume: Volume, group: str, slot: int) -> None:
    if draft.volume(job.id, group, slot, volume.name) is None:
        draft.put_volume(msgspec.structs.replace(volume, job_id=job.id, group=group, slot=slot))


def retire(draft: Draft, volumes: Iterable[Volume]) -> None:
    """Keep the records under the name of their job, where a later version or job finds them."""
    kept = []
    for volume in volumes:
        draft.drop_volume(volume)
        if draft.level >= KEPT_DATA:
            kept.append(msgspec.structs.replace(volume, job_id=retired_id(volume.job)))
            draft.put_volume(kept[-1])
    if kept:
        retired = {one for one in (*_every_record(draft), *kept) if one.is_retired}
        oldest_first = sorted(retired, key=lambda one: (one.created_at_ms, one.job, one.key))
        for volume in oldest_first[:-RETIRED_MAX]:
            draft.drop_volume(volume)


def _every_record(draft: Draft) -> Iterator[Volume]:
    """Yield the records of the jobs that had volumes before this entry."""
    for job_id in sorted(draft.base.volumes):
        yield from draft.volumes_under(job_id)


def lose_with(draft: Draft, node: Node) -> None:
    """Mark the volumes of a removed node as lost, so that their slots wait."""
    for volume in _every_record(draft):
        if volume.node_id != node.id:
            continue
        if draft.level >= KEPT_DATA:
            draft.put_volume(msgspec.structs.replace(volume, lost_with=node.name))
        else:
            draft.drop_volume(volume)


def relocate(draft: Draft, body: RelocateVolume) -> Outcome:
    """Point the records of a lost or retired volume to another node, or forget them."""
    if body.to and draft.node(body.to) is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no node {body.to}")
    found = [
        one
        for one in _every_record(draft)
        if (one.name, one.node_id) == (body.name, body.node_id)
        and (one.lost_with or one.is_retired)
    ]
    for volume in found:
        if body.to:
            draft.put_volume(msgspec.structs.replace(volume, node_id=body.to, lost_with=""))
        else:
            draft.drop_volume(volume)
    for job_id in dict.fromkeys(one.job_id for one in found):
        job = draft.job(job_id)
        if job is None:
            continue
        runs = () if job.cron is None else [draft.job(run.job_id) for run in job.cron.active]
        for one in filter(None, (job, *runs)):  # the event also wakes the scheduler
            draft.put_job(one, "volume_recovered" if body.to else "volume_emptied")
    return Done(changed=bool(found))


def moved_volumes(job: Job, spec: JobSpec, stable: int) -> Rejected | None:
    """A volume of a group with a count is on the node that its slot remembers, one of a group that runs
    everywhere on each node. Its data would not be found again after a change from one to the other: of the
    newest version, or of `stable`, the one that a failure goes back to."""
    for older in (job.spec, job.spec_of(stable)):
        for name, group in spec.groups.items():
            before = None if older is None else older.groups.get(name)
            if before is None or before.everywhere == group.everywhere:
                continue
            kept = [one for one in volumes_of(group) if one in volumes_of(before)]
            if kept:
                return Rejected(
                    RejectReason.REFUSED,
                    f"{job.name}/{name} cannot change between count and everywhere with the data of volume "
                    f"{kept[0]}: give the volume another name, or remove the job first",
                )
    return None
