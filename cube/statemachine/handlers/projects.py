"""Act on what the nodes find in a project's volumes. See cube.data.specs.plan."""

from msgspec.structs import replace

from cube.data.specs.databases import likely_databases, postgres_major
from cube.data.specs.plan import is_joined, parts_of, streamed_volume
from cube.data.volumes.sets import VolumeSet, set_or_alone
from cube.model.cluster import Job
from cube.model.ids import JobId
from cube.model.storage.operations import (
    Contents,
    DataState,
    FailureCode,
    VolumeData,
    VolumeFailure,
)
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import ProjectDatabase, Stream
from cube.model.storage.volumes import Volume, volumes_of
from cube.statemachine.draft import Draft

# These refusals last until the user changes the server.
_UNSUITABLE = (
    FailureCode.NOT_POSTGRES,
    FailureCode.POSTGRES_TOO_OLD,
    FailureCode.UNSAFE_SETTING,
    FailureCode.DATA_OUTSIDE,
)


def find_databases(draft: Draft, job_id: JobId) -> None:
    """Update Job.databases after a new version, or after a node has found a data directory."""
    job = draft.job(job_id)
    if job is None or not (job.spec.has_max_loss or job.databases):
        return
    # Move each refusal to the current job version, because old versions are eventually pruned.
    databases = {
        name: replace(one, version=job.version) if one.refusal else one
        for name, one in job.databases.items()
        if _is_current(job, name, one)
    }
    for record in sorted(draft.volumes_under(job.id), key=lambda record: record.key):
        found = ProjectDatabase(volume=record.name, is_anonymous=bool(record.target))
        has_database = draft.storage.data_of(record.node_id, record.name).databases
        if has_database and _is_current(job, record.group, found):
            databases.setdefault(record.group, found)
    if databases != job.databases:
        draft.put_job(replace(job, databases=databases), "")


def _is_current(job: Job, group: str, found: ProjectDatabase) -> bool:
    """Return True if `found` still applies to the group.

    A record stops applying when the group's volume changes, or when a refused server has changed
    enough to be checked again.
    """
    if group not in parts_of(job.spec):
        return False
    is_same = _server_key(job, group, found.version) == _server_key(job, group, job.version)
    if found.refusal and not is_same:
        return False
    spec = job.spec.groups[group]
    if likely := likely_databases(spec):
        return found.volume in likely  # a data directory elsewhere is probably a backup
    return found.is_anonymous or found.volume in volumes_of(spec)


def _server_key(job: Job, name: str, version: int) -> object:
    """Return a value that changes when a server may have become suitable.

    The database has no standby while it is checked again, so the value ignores minor upgrades.
    """
    entry = job.entry_of(version)
    if entry is None or (group := entry.spec.groups.get(name)) is None:
        return None
    image = postgres_major(group.image) or group.image
    return image, group.command, group.env, group.mounts, entry.group_restarts.get(name)


def note_verdict(draft: Draft, standby: Standby, stream: Stream) -> None:
    """Record whether the primary node has accepted a project's database server for streaming.

    A refused database is joined to the project's other data. Only the first verdict counts.
    Otherwise, any database user could silently void the guarantee that no commit is lost.
    """
    refusal = stream.refusal
    if refusal is None and stream.database and stream.database.beside:
        refusal = VolumeFailure(FailureCode.DATA_OUTSIDE, stream.database.beside)
    if refusal is not None and refusal.code not in _UNSUITABLE:
        return
    records = set_or_alone(draft.base, *standby.key).records
    for record in (record for record in records if record.name in standby.names):
        _put_verdict(
            draft, record, stream.checked_version, None if standby.has_own_copy else refusal
        )


def refuse_database(draft: Draft, volume_set: VolumeSet, failure: VolumeFailure) -> bool:
    """Join a database to its project's other data if its WAL cannot be archived. Return True if so."""
    if failure.code not in _UNSUITABLE:
        return False
    jobs = ((draft.job(record.job_id), record) for record in volume_set.records)
    changes = [_put_verdict(draft, record, job.version, failure) for job, record in jobs if job]
    return any(changes)


def _put_verdict(draft: Draft, record: Volume, version: int, refusal: VolumeFailure | None) -> bool:
    """Record the first verdict on the server of a job's version. Return True if this is that."""
    job = draft.job(record.job_id)
    if job is None or streamed_volume(job, record.group) != record.name:
        return False
    known = job.databases.get(record.group)
    found = ProjectDatabase(
        volume=record.name, is_anonymous=record.is_anonymous, version=version, refusal=refusal
    )
    if (known and known.version) or not _is_current(job, record.group, found):
        return False
    draft.put_job(replace(job, databases=job.databases | {record.group: found}), "")
    return True


def is_spool(draft: Draft, emptied: VolumeData) -> bool:
    """Return True if the emptied volume seems to be a queue directory in an intact project.

    A queue is emptied routinely. Setting the standby's copy aside each time would leave the whole
    project unprotected.
    """
    volume_set = set_or_alone(draft.base, emptied.node_id, emptied.name)
    owners = ((draft.job(job_id), group) for job_id, group, _ in volume_set.slots)
    is_in_project = any(job and is_joined(job, group) for job, group in owners)
    if emptied.state is DataState.WIPED or not is_in_project:
        return False
    names = set(volume_set.names) - {emptied.name}
    others = (draft.storage.data_of(emptied.node_id, name) for name in names)
    return any(data.contents is Contents.FILLED and not data.is_unchanged for data in others)
