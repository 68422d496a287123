"""Decide which job owns a volume that several jobs mount, or have mounted.

`owners_among` decides, by the claims in `Claim`. Its callers differ only in the records that they
let compete, because backups, protection and placement each need something else of an owner.
"""

import enum
from collections.abc import Iterable, Sequence

from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import VolumeSet, app_of
from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId
from cube.model.job import JobSpec
from cube.model.levels import LEVEL_0_7
from cube.model.security.apps import NameKind, has_prefix
from cube.model.storage.volumes import Volume, named_volumes_of


class Claim(enum.IntEnum):
    """A job's claim to a volume, by the last version that mounted it. The strongest comes first."""

    OWNER = 0
    FIXED_NAME = 1  # the volume is not named after the job
    GUEST = 2  # the job declares the volume external


def owners_among(state: ClusterState, records: Sequence[Volume]) -> list[Volume]:
    """Return the records with the strongest claim to their volume, oldest first.

    Equal claims all count, because two projects from Cube 0.6 may each have data of one name.
    """

    def claim(record: Volume) -> Claim:
        job = state.jobs.get(record.job_id)
        if job is None or state.level < LEVEL_0_7:
            return Claim.GUEST if record.is_external else Claim.OWNER
        specs = (entry.spec for entry in reversed(job.versions))
        spec = next((spec for spec in specs if record.name in named_volumes_of(spec)), job.spec)
        if is_external(spec, record.name):
            return Claim.GUEST
        # The record's `is_external` changes only with the job's next version, so ask the job too.
        is_marked = record.is_external or record.name in external_volumes(job)
        return Claim.FIXED_NAME if is_marked else Claim.OWNER

    if len(records) < 2:
        return list(records)
    strongest = min(map(claim, records))
    owners = (record for record in records if claim(record) is strongest)
    return sorted(owners, key=lambda record: record.created_at_ms)


def is_owner(state: ClusterState, record: Volume) -> bool:
    """Return True if the record's job may back up and restore the volume, even after its removal."""
    others = (other for other in records_named(state, record.name) if other.job != record.job)
    rivals = [other for other in others if not other.is_retired]
    return not is_withheld(state, record) and record in owners_among(state, [record, *rivals])


def guests_of(state: ClusterState, volume_set: VolumeSet) -> set[JobId]:
    """Return the jobs that use one of the set's volumes under the rules of another job."""
    guests: set[JobId] = set()
    for name in volume_set.names:
        records = [one for one in volume_set.records if one.name == name]
        records = [one for one in records if one.job_id in state.jobs]
        unborrowed = [one for one in records if not borrowed_volumes(state, one.job, [name])]
        for owner in owners_among(state, unborrowed or records)[:1]:
            guests.update(one.job_id for one in records if one.job_id != owner.job_id)
    return guests


def shared_records(state: ClusterState, job: Job, name: str) -> list[Volume]:
    """Return the owner's records of a volume that `job` shares with it, sorted by slot.

    Two jobs share a volume if either declares it external.
    """
    is_guest = is_external(job.spec, name)

    def is_shared(record: Volume) -> bool:
        other = state.jobs.get(record.job_id)
        return is_guest or (other is not None and is_external(other.spec, name))

    others = [one for one in records_named(state, name) if one.job != job.name and is_shared(one)]
    others.sort(key=lambda one: one.job)
    in_use = [one for one in others if not one.is_retired]
    if not (owners := owners_among(state, in_use or others)):
        return []
    found = (one for one in others if one.job_id == owners[0].job_id)
    return sorted(found, key=lambda one: (one.slot, one.group))


def is_withheld(state: ClusterState, record: Volume) -> bool:
    """Return True if the volume is another application's, or the job's has lost its grant."""
    name = NameKind.VOLUME.of(record.name)
    app = app_of(state.apps, NameKind.JOB.of(record.job))
    if app_of(state.apps, name) not in ("", app):
        return True
    if state.level < LEVEL_0_7 or not app or record.is_anonymous:
        return False
    return not state.apps[app].may_use(name)


def borrowed_volumes(state: ClusterState, job: str, names: Iterable[str]) -> list[str]:
    """Return the volumes among `names` that the job's application may use but does not own."""
    app = app_of(state.apps, NameKind.JOB.of(job))
    granted = state.apps[app].granted if app else ()
    return [name for name in names if NameKind.VOLUME.of(name) in granted]


def is_external(spec: JobSpec, name: str) -> bool:
    options = spec.volumes.get(name)
    return options is not None and options.external


def external_volumes(job: Job) -> set[str]:
    """Return the volumes that any version of the job mounts but does not own.

    A compose job's volume also counts as external if it is not named after the project.
    """
    names: set[str] = set()
    for entry in job.versions:
        names.update(name for name, options in entry.spec.volumes.items() if options.external)
        if entry.format == "compose":
            names.update(
                name for name in named_volumes_of(entry.spec) if not is_prefixed(job.name, name)
            )
    return names


def is_prefixed(job: str, name: str) -> bool:
    """Return True if the name begins with the job's, as Compose would write it."""
    return has_prefix(job, NameKind.VOLUME.of(name.replace("_", "-")))
