"""Decide what an application must own, and be granted, to take over a running job."""

from typing import NamedTuple

from cube.data.deploys.belongings import is_from_project
from cube.data.deploys.mount_changes import nests_volumes
from cube.data.volumes.ownership import is_owner
from cube.model.cluster import ClusterState, Job
from cube.model.images.repository import split_own
from cube.model.security.app_names import image_aliases, names_in
from cube.model.security.apps import App, NameKind, has_prefix, owners, split_name

# These are links in most images, and nodes do not mount an application's volume behind a link.
_LINKS = {"/var/run": "/run", "/var/lock": "/run/lock"}


class Handover(NamedTuple):
    """The sorted `KIND=VALUE` names that still need to be assigned or granted."""

    assign: tuple[str, ...]
    grant: tuple[str, ...]


def plan_handover(state: ClusterState, app: str, job: Job) -> Handover:
    """Return the changes after which the application's token can deploy the job as it is.

    The application becomes the owner of what belongs to the job, in any version that a rollback
    could bring back. It is granted whatever else the current version uses.
    """
    record = state.apps.get(app, App())
    current = {*names_in(job.spec), *image_aliases(job.spec)}
    volumes = (volume for of_job in state.volumes.values() for volume in of_job.values())
    used = {name for entry in job.versions for name in names_in(entry.spec)} | current
    used |= {
        NameKind.VOLUME.of(volume.name)
        for volume in volumes
        if volume.job == job.name and volume.is_anonymous
    }
    used = {name for name in used if not _is_public_image(state, name)}
    if NameKind.JOB.of(job.name) in record.owned:
        # The token may have written this spec. It must not gain a name that way, or regain one.
        used = {name for name in used if record.may_use(name) and has_prefix(job.name, name)}
    shared = _used_by_others(state, app, job)
    foreign = _volumes_of_others(state, job)
    assign = {
        name
        for name in used - owners(state.apps).keys() - foreign
        if _belongs_to(job.name, name, is_shared=name in shared)
    }
    grant = {name for name in (used & current) - assign if not record.may_use(name)}
    return Handover(tuple(sorted(assign)), tuple(sorted(grant)))


def _is_public_image(state: ClusterState, name: str) -> bool:
    kind, value = split_name(name)
    return kind is NameKind.IMAGE and value not in state.repositories


def _used_by_others(state: ClusterState, app: str, job: Job) -> set[str]:
    others = (other for other in state.jobs.values() if other.name != job.name)
    names = {name for other in others for entry in other.versions for name in names_in(entry.spec)}
    for other_app, record in state.apps.items():
        if other_app != app:
            names.update(record.granted)
    if proxy := split_own(state.settings.ingress.source):
        names.add(NameKind.IMAGE.of(proxy[0]))
    return names


def _volumes_of_others(state: ClusterState, job: Job) -> set[str]:
    """Return the volumes that the job mounts and another job owns, whatever their names suggest."""
    records = state.volumes.get(job.id, {}).values()
    return {NameKind.VOLUME.of(record.name) for record in records if not is_owner(state, record)}


def _belongs_to(job: str, name: str, *, is_shared: bool) -> bool:
    kind, value = split_name(name)
    is_own = value == job or is_from_project(job, value)
    match kind:
        case NameKind.JOB:
            return value == job
        case NameKind.IMAGE:  # a job outside the application could no longer run it
            return not is_shared
        case NameKind.VOLUME:
            return is_own or not is_shared
        case NameKind.SECRET | NameKind.CONFIG | NameKind.NETWORK:
            return is_own or (has_prefix(job, name.replace("_", "-")) and not is_shared)
        case _:
            return False


def unsupported_mount(job: Job) -> str:
    """Return why a node would refuse one of the job's volumes in an application, or ""."""
    for name, group in sorted(job.spec.groups.items()):
        if nests_volumes(group):
            return f"{name} mounts one volume inside another"
        for target in (mount.target for mount in group.mounts if mount.is_engine_volume):
            if target.rstrip("/") == "/etc":
                return f"{name} mounts a volume at /etc"
            for link, directory in _LINKS.items():
                if f"{target}/".startswith(f"{link}/"):
                    return f"{name} mounts a volume in {link}, which is a link to {directory}"
    return ""
