"""Find the tasks and copies that belong to a streaming standby. See cube.model.storage.streams."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from cube.data.specs.plan import asks_for_stream, streamed_volume
from cube.data.specs.project_files import volume_at
from cube.data.volumes.one_offs import one_off_spec
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_of, tasks_of_set
from cube.data.volumes.task_volumes import anonymous_volumes_of, mounted_by
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec, MountSpec, MountType
from cube.model.lifecycle import TaskState
from cube.model.storage.operations import SetAsideCopy, VolumeData
from cube.model.storage.requests import set_aside_source
from cube.model.storage.standbys import Standby
from cube.model.storage.state import Storage
from cube.model.storage.streams import LAST_ERROR, LOG_PIPE, RUN_DIRECTORY
from cube.model.storage.volumes import Volume
from cube.model.task import Task

RUN_DIRECTORY_BYTES = 1 << 20
# The image's entrypoint never runs, because it would create a new database in an empty copy. The
# target's agent starts the server instead, which then outlives that agent.
_MAIN = f"""mkfifo {LOG_PIPE} && while IFS= read -r line; do
    printf '%s\\n' "$line"
    case $line in *"the primary server"* | *"WAL stream"* | *walreceiver*) ;;
    *FATAL:* | *PANIC:*) printf '%s\\n' "$line" >{LAST_ERROR} ;; esac
done 0<>{LOG_PIPE}"""


def standby_spec(
    spec: JobSpec, name: str, volume: str, owner: str, anonymous: Iterable[Volume] = ()
) -> JobSpec:
    """Return the spec of the task that runs a standby of the group's `volume`, as `UID:GID`."""
    spec = one_off_spec(spec, name, (), ("sh", "-c", _MAIN))
    group = spec.groups[name]
    run = MountSpec(MountType.TMPFS, RUN_DIRECTORY, size_bytes=RUN_DIRECTORY_BYTES, mode=0o1777)
    data = (MountSpec(MountType.VOLUME, record.target, record.name) for record in anonymous)
    group = replace(
        group,
        user=owner,
        mounts=(*_without_other_volumes(group, volume), *data, run),
        docker=replace(group.docker, init=True),
        stop_signal="SIGKILL",  # everything that the standby has confirmed is on its disk
        time_limit_ms=0,
    )
    return replace(spec, groups={name: group})


def _without_other_volumes(group: GroupSpec, volume: str) -> Iterator[MountSpec]:
    """Yield the group's mounts, with the project's own files in place of their writable copies."""
    for mount in group.mounts:
        holder = volume_at(mount.copy_to, group.mounts) if mount.copy_to else None
        if holder and holder.source != volume:
            yield replace(mount, copy_to="", read_only=True)
        elif not mount.is_sticky or mount.source == volume:
            yield mount


def database_task(state: ClusterState, node_id: NodeId, name: str) -> Task | None:
    """Return the task that runs the volume's database, unless it is stopping or about to."""
    volume_set = set_of(state, node_id, name)
    node = state.nodes.get(node_id)
    if volume_set is None or node is None or node.shutdown is not None:
        return None
    if name in state.storage.held_names(node_id):
        return None
    tasks = [task for task in tasks_of_set(state, volume_set) if not task.one_off]
    tasks = [task for task in tasks if name in mounted_by(state, task)]
    if any(asks_for_stream(job, name) for job in jobs_of_set(state, volume_set)):
        tasks = [task for task in tasks if _is_server(state, task, name)]
    return next(filter(_is_running, tasks), None)


def _is_server(state: ClusterState, task: Task, name: str) -> bool:
    job = state.jobs.get(task.job_id)
    return job is not None and streamed_volume(job, task.group) == name


def newest_task(state: ClusterState, volume_set: VolumeSet, name: str) -> Task | None:
    """Return the newest task of the database in this volume of the set, even if it has ended."""
    tasks = [
        task
        for task in state.tasks_of_node(volume_set.node_id)
        if (task.job_id, task.group, task.slot) in volume_set.slots
        if _is_server(state, task, name)
    ]
    return max(tasks, key=lambda task: task.fence, default=None)


def is_checked(state: ClusterState, standby: Standby) -> bool:
    """Return True if the primary has accepted or refused the server that is running now, or ran last."""
    stream = standby.stream
    if stream is None or not (stream.database or stream.refusal):
        return False
    task = database_task(state, *standby.key)
    return task is None or state.jobs[task.job_id].same_container(
        task.group, stream.checked_version, task.version
    )


def is_leaving(state: ClusterState, standby: Standby) -> bool:
    """Return True if the standby is still in sync, but its task is stopping, as after an update."""
    task = state.tasks.get(standby.stream.task_id) if standby.stream else None
    return standby.in_sync and task is not None and not task.live


def mount_point(state: ClusterState, task: Task, name: str) -> str:
    """Return the path in the task's container at which the volume's root is mounted.

    If the task mounts only a subdirectory, return the volume's name. No data directory is inside
    that, so the server is refused.
    """
    group = state.group_of(task)
    mounts = () if group is None else group.mounts
    paths = [one.target for one in mounts if one.source == name and not one.subpath]
    paths += [one.target for one in anonymous_volumes_of(state, task) if one.name == name]
    return paths[0] if paths else name


def standby_task(state: ClusterState, standby: Standby) -> Task | None:
    """Return the streaming standby's task if it is running."""
    task = state.tasks.get(standby.stream.task_id) if standby.stream else None
    return task if task and task.node_id == standby.target and _is_running(task) else None


def _is_running(task: Task) -> bool:
    return task.live and task.state is TaskState.RUNNING and task.restart_after < task.attempt


def reusable_copies(storage: Storage, data: VolumeData) -> dict[NodeId, SetAsideCopy]:
    """Return the volume's old copies that a standby may overwrite, by node.

    A volume that Cube has only adopted is never changed.
    """
    if data.is_missing:
        return {}
    being_read = {set_aside_source(one.request) for one in storage.active()}
    return {
        copy.node_id: copy
        for copy in storage.set_aside
        if copy.is_reusable and (copy.name, copy.series) == (data.name, data.series)
        if copy.node_id != data.node_id and copy.engine_name not in being_read
        if not (copy.lost or copy.is_adopted)
    }
