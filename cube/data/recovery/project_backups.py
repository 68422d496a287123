"""Decide which volume sets make up a project's backup, and in which order they are copied.

A database's base backup comes first. The other sets are frozen after it, and its WAL is uploaded
after that, so that it can be replayed to the instant of the freeze.
"""

from collections.abc import Iterable

from cube.data.recovery.volume_options import archives_wal, backup_options
from cube.data.specs.plan import Exemption, parts_of
from cube.data.volumes.claims import names_protected_project, records_named
from cube.data.volumes.ownership import is_owner, is_withheld
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_or_alone
from cube.model.cluster import ClusterState
from cube.model.job import JobSpec
from cube.model.storage.operations import OperationStep
from cube.model.storage.requests import StartBackup, StartVolumeOperation
from cube.model.storage.volumes import Volume, VolumeKind, retired_id, written_by


def project_records(state: ClusterState, project: str) -> list[Volume]:
    """Return the records of the volumes that a job owns, even if it has been removed."""
    job = state.job_named(project)
    records = state.volumes.get(retired_id(project) if job is None else job.id)
    if not records:
        return []
    kept = (record for _, record in sorted(records.items()) if not record.is_dropped)
    volumes = (record for record in kept if record.kind is not VolumeKind.HOST_DIRECTORY)
    return [record for record in volumes if is_owner(state, record)]


def retired_records(state: ClusterState, project: str) -> list[Volume]:
    """Return the records of the volumes that a job no longer mounts, and no other job has used."""
    return [
        record
        for record in state.volumes.get(retired_id(project), {}).values()
        if all(other.job == project for other in records_named(state, record.name))
        if not is_withheld(state, record)
    ]


def project_sets(state: ClusterState, project: str) -> list[VolumeSet]:
    """Return the project's sets that have backups turned on, or all of them if none has."""
    records = project_records(state, project)
    found = {set_or_alone(state, record.node_id, record.name) for record in records}
    sets = sorted(found, key=lambda volume_set: (volume_set.names, volume_set.node_id))
    return [found for found in sets if backup_options(state, found).backup_ms] or sets


def is_project(state: ClusterState, name: str) -> bool:
    """Return True if the name stands for a project's volumes.

    A volume with the same name takes precedence, unless the project owns that volume and has
    `max_loss`.
    """
    if records_named(state, name):
        is_volume = not names_protected_project(state, name)
    else:
        is_volume = any(
            data.name == name and data.must_exist for data in state.storage.data.values()
        )
    return not is_volume and bool(project_records(state, name))


def written_originals(state: ClusterState, spec: JobSpec) -> list[Volume]:
    """Return the original project's volumes that a copy deployed as `spec` would write to."""
    job = state.job_named(spec.name)
    originals = {
        project
        for job_id in (retired_id(spec.name), *([job.id] if job else []))
        for record in state.volumes.get(job_id, {}).values()
        for project in record.copied_from
    }
    return [
        record
        for project in sorted(originals - {spec.name})
        for record in project_records(state, project)
        if any(record.name in written_by(group) for group in spec.groups.values())
    ]


def risks_of_copy(state: ClusterState, spec: JobSpec) -> list[str]:
    """Return the harm that `spec` could do, if it starts a project that was restored from another."""
    records = () if state.job_named(spec.name) else project_records(state, spec.name)
    original = next((record.copied_from[0] for record in records if record.copied_from), "")
    if not original:
        return []
    risks = [
        f"{spec.name} has a copy of {original}'s data, so it may mail or charge {original}'s "
        "customers again, and change other systems; to avoid that, give it no real credentials, or "
        "make all its networks internal"
    ]
    if any(group.ingress for group in spec.groups.values()):
        risks.append("its sites would serve that data to visitors; to avoid that, remove them")
    return risks


def is_replayable(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set is a database that can be recovered to any instant."""
    data = state.storage.data_of(*volume_set.key)
    return bool(data.timeline) and archives_wal(state, volume_set)


def scheduled_with(state: ClusterState, due: VolumeSet) -> tuple[str, list[VolumeSet]]:
    """Return the project's name and the volume sets to back up together, including `due`.

    Return ("", []) if `due` is backed up alone. No set is backed up more often than its options
    specify, and peers are never frozen at the same time.
    """
    interval_ms = backup_options(state, due).backup_ms
    for job in jobs_of_set(state, due):
        parts = parts_of(job.spec)
        peers = {name for name, part in parts.items() if part.exemption is Exemption.PEERS}
        sets = [
            found
            for found in (project_sets(state, job.name) if job.spec.max_loss_ms else ())
            if backup_options(state, found).backup_ms <= interval_ms
            and peers.isdisjoint(group for _, group, _ in found.slots)
        ]
        if due in sets and len(sets) > 1:
            return job.name, sets
    return "", []


def backups_of(
    sets: Iterable[VolumeSet], id_: str, *, is_scheduled: bool = False
) -> list[StartBackup]:
    return [
        StartBackup(
            id=id_,
            names=volume_set.named_volumes,
            source=volume_set.node_id,
            target=volume_set.node_id,
            is_scheduled=is_scheduled,
        )
        for volume_set in sets
    ]


def may_copy(request: StartVolumeOperation, state: ClusterState) -> bool:
    """Return False while a part of a project's backup must wait for a base backup."""
    databases = [
        part.id
        for part in state.storage.parts_with(request)
        if part.step is OperationStep.COPYING
        and is_replayable(state, set_or_alone(state, *part.request.key))
    ]
    return not databases or request.id in databases


def are_all_copied(request: StartVolumeOperation, state: ClusterState) -> bool:
    return all(part.step is not OperationStep.COPYING for part in state.storage.parts_with(request))
