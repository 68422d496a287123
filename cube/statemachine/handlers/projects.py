"""Record which of a project's groups run PostgreSQL. See cube.model.projects."""

from __future__ import annotations

from msgspec.structs import replace

from cube.model.cluster import Job
from cube.model.ids import JobId
from cube.model.projects import parts_of, streamed_volume
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import ProjectDatabase, Stream
from cube.model.volume_sets import set_or_alone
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
    if job is None or not (job.spec.max_loss_ms or job.databases):
        return
    # A refusal is carried forward, because its version is pruned in time.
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
    """Return False if the group has another volume by now, or a server that deserves another try."""
    if (part := parts_of(job.spec).get(group)) is None:
        return False
    if found.refusal and not job.same_container(group, found.version, job.version):
        return False
    return not part.database if found.is_anonymous else found.volume in part.declared.volumes


def note_verdict(draft: Draft, standby: Standby, stream: Stream) -> None:
    """Record whether a home has accepted a project's server, or else join it to the other data.

    Only the first verdict counts. Otherwise, any user of the database could end the promise that no
    commit is lost, and nobody would be told.
    """
    refusal = stream.refusal
    if refusal is None and stream.database and stream.database.beside:
        refusal = VolumeFailure(FailureCode.DATA_OUTSIDE, stream.database.beside)
    if refusal is not None and refusal.code not in _UNSUITABLE:
        return
    for record in set_or_alone(draft.base, standby.source, standby.names[0]).records:
        job = draft.job(record.job_id)
        if job is None or streamed_volume(job, record.group) != record.name:
            continue
        if (known := job.databases.get(record.group)) is None or not known.version:
            found = ProjectDatabase(
                volume=record.name,
                is_anonymous=bool(record.target),
                version=stream.checked_version,
                refusal=None if standby.has_own_copy else refusal,
            )
            if _is_current(job, record.group, found):
                draft.put_job(replace(job, databases=job.databases | {record.group: found}), "")
