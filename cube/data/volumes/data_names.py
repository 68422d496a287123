"""Name a project's data as its file does. Commands still take the volumes' own names."""

from collections.abc import Iterable

from cube.data.specs.written_names import written_name
from cube.data.volumes.claims import NAMES_SHOWN_MAX, records_named
from cube.model.cluster import ClusterState, Job
from cube.model.units import listed


def data_names(state: ClusterState, job: Job, volumes: Iterable[str]) -> str:
    """List some of the job's volumes, as in `images, ./data, /data of redis`."""
    spelling = job.spelling

    def name_of(volume: str) -> str:
        for record in records_named(state, volume):
            if record.is_anonymous and record.job == job.name:
                return f"{record.target} of {record.group}"
        return written_name(spelling, volume)

    names = sorted(set(map(name_of, volumes)), key=lambda name: (name[0] in "./", name))
    return listed(names, NAMES_SHOWN_MAX)


def protected_owner(state: ClusterState, volumes: tuple[str, ...]) -> Job | None:
    """Return the volumes' job if they are protected as one project."""
    owners = {record.job for volume in volumes for record in records_named(state, volume)}
    job = state.job_named(min(owners)) if len(owners) == 1 else None
    return job if job and job.spec.max_loss_ms else None


def data_label(state: ClusterState, volumes: tuple[str, ...]) -> str:
    """Return `wiki (images, ./data)` if the volumes are protected as one project, or else ""."""
    job = protected_owner(state, volumes)
    return f"{job.name} ({data_names(state, job, volumes)})" if job else ""
