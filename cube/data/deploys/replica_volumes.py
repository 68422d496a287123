"""Let the replicas of a compose service share their volumes, as they do under Docker Compose.

A volume exists once on each node, so replicas share it by running on one node. Whether they can
depends on where their data already is, so GroupSpec.shares_volumes has no key in any file. The agent
sets it when it reads a job, and the state machine when it scales one.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from cube.data.specs.anonymous_volumes import clean_path, keeps_volume_at
from cube.data.specs.database_servers import server_of
from cube.data.specs.databases import is_database_path
from cube.data.specs.project_files import FILE_VOLUME_SUFFIX, copied_volumes
from cube.data.specs.written_names import written_name
from cube.data.volumes.claims import NAMES_SHOWN_MAX
from cube.model.checkouts import Checkout
from cube.model.cluster import ClusterState
from cube.model.job import GroupSpec, JobSpec, MountType
from cube.model.spelling import COMPOSE, Spelling
from cube.model.storage.volumes import Volume, retired_id, shared_by, volumes_of
from cube.model.units import listed


def with_sharing(
    state: ClusterState, spec: JobSpec, format_: str, checkout: Checkout | None
) -> JobSpec:
    """Return the spec with `shares_volumes` set for the groups whose replicas belong on one node."""
    known = state.job_named(spec.name)
    before = known.spec.groups if known else {}

    def shares(name: str, group: GroupSpec) -> bool:
        if not _is_undecided(spec, group) or _conflict(spec, group):
            return False
        if name in before and before[name].shares_volumes:
            return bool(volumes_of(group))
        if format_ != COMPOSE or len(_homes(state, spec, name)) > 1:
            return False
        return bool(_data_volumes(state, spec, name, checkout))

    # An unchanged file must not make a new version.
    if known and known.spec == spec:
        return spec
    changed = {
        name: replace(group, shares_volumes=not group.shares_volumes)
        for name, group in spec.groups.items()
        if shares(name, group) != group.shares_volumes
    }
    return replace(spec, groups=spec.groups | changed) if changed else spec


def _is_undecided(spec: JobSpec, group: GroupSpec) -> bool:
    """Return True if the group has replicas and its spec does not say whether they share a node."""
    is_spread = spec.is_everywhere(group) or 0 < group.placement.max_per_node < group.count
    is_gathered = any(mount.shared for mount in group.mounts)
    return group.count > 1 and not (is_spread or is_gathered or group.disposable)


def _conflict(spec: JobSpec, group: GroupSpec) -> str:
    """Return why the group's replicas cannot be gathered on one node, or ""."""
    if any(port.host for port in group.ports.values()) or group.docker.network_mode == "host":
        return "each needs its host's ports"
    if group.partner:
        return f"each runs beside a replica of {group.partner}"
    for mount in group.mounts:
        if mount.is_sticky and is_database_path(group, clean_path(mount.target)):
            return "two PostgreSQL servers would corrupt one data directory"
    if (server := server_of(group)) and server.is_certain and server.source in volumes_of(group):
        return "two database servers would corrupt one data directory"
    return ""


def _records(state: ClusterState, spec: JobSpec, name: str) -> Iterator[Volume]:
    """Yield the existing records that will tie the group's slots to nodes."""
    group = spec.groups[name]
    mounted = volumes_of(group)
    job = state.job_named(spec.name)
    for job_id in (retired_id(spec.name), *([job.id] if job else [])):
        for record in state.volumes.get(job_id, {}).values():
            is_own = record.is_anonymous and record.group == name and not record.is_dropped
            if record.name in mounted or (is_own and keeps_volume_at(group, record.target)):
                yield record


def _homes(state: ClusterState, spec: JobSpec, name: str) -> list[str]:
    records = _records(state, spec, name)
    return sorted({one.lost_with or state.name_of_node(one.node_id) for one in records})


def _data_volumes(
    state: ClusterState, spec: JobSpec, name: str, checkout: Checkout | None
) -> list[str]:
    """Return the volumes that the group may write to, except those with only the project's files.

    Settings and code are often mounted without `:ro`. However, a directory may hold uploads, so it
    counts as data unless Git tracks all of its files. With `max_loss`, every directory counts.
    """
    group = spec.groups[name]
    untracked = checkout.untracked if checkout and not spec.max_loss_ms else {}
    files = {
        volume
        for volume in copied_volumes(group)
        if volume.endswith(FILE_VOLUME_SUFFIX) or untracked.get(volume) == ()
    }
    for record in _records(state, spec, name):
        data = state.storage.data_of(record.node_id, record.name)
        if data.contents and not data.is_unchanged:
            files.discard(record.name)
    written = (one for one in group.mounts if one.type is MountType.VOLUME and not one.read_only)
    return sorted({mount.source for mount in written} - files)


def warnings(
    state: ClusterState, spec: JobSpec, spelling: Spelling, checkout: Checkout | None
) -> Iterator[str]:
    """Yield a `path: message` line for each service whose replicas unexpectedly share nothing."""
    for name, group in spec.groups.items() if spelling.is_compose else ():
        if not _is_undecided(spec, group) or shared_by(spec.groups.get(group.partner, group)):
            continue
        why = _conflict(spec, group)
        if not why and len(homes := _homes(state, spec, name)) > 1:
            why = f"they already have volumes on {listed(homes, NAMES_SHOWN_MAX)}"
        if why and (volumes := _data_volumes(state, spec, name, checkout)):
            names = listed([written_name(spelling, one) for one in volumes], NAMES_SHOWN_MAX)
            yield (
                f"{spelling.group(name, 'mounts')}: replicas on different nodes use separate copies "
                f"of {names}, because {why}; if that is intended, set "
                f"{spelling.setting('placement.max_per_node', 1)}"
            )
