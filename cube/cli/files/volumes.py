"""Compare the volumes of a job that is about to be submitted with those in the cluster."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from cube.cli.files.stored_values import PendingValue
from cube.cli.files.task_files import read_file
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.job import JobSpec, MountSpec
from cube.model.storage import copies
from cube.model.storage.stored_values import KIND_OF_MOUNT, StoredRef
from cube.model.views.tasks import TaskView

# local files that are copied into a volume, keyed by their names within the volume
Copies = dict[str, PendingValue]


def volume_names(client: Client, job: str) -> set[str]:
    """Return the names of the job's volumes and of any unclaimed volumes on the nodes' disks."""
    names = {volume.name for volume in client.volumes() if volume.job == job} | _retired_names(
        client, job
    )
    # No volume records are kept for task groups that run on every node.
    with contextlib.suppress(ApiProblem):
        groups = client.job(job).spec.get("groups")
        for group in groups.values() if isinstance(groups, dict) else ():
            names.update(str(mount.get("source")) for mount in group.get("mounts", ()))
    for node in client.nodes():
        if node.status == "ready":
            with contextlib.suppress(ApiProblem):
                items = client.node_volumes(node.name).items
                names.update(item.name for item in items if not item.claims)
    return names


def imported_names(client: Client) -> frozenset[str]:
    """Return the names of the cluster's volumes, including those that no job has mounted yet."""
    names: set[str] = set()
    with contextlib.suppress(ClientError):
        names.update(one.name for one in (*client.volumes(), *client.volumes(retired=True)))
        for node in client.nodes():
            with contextlib.suppress(ApiProblem):
                names.update(item.reference for item in client.node_volumes(node.name).items)
    return frozenset(names)


def _retired_names(client: Client, job: str) -> set[str]:
    return {item.name for item in client.volumes(retired=True) if item.job == job}


def copy_conflicts(
    client: Client, old: JobSpec | None, new: JobSpec, values: Sequence[PendingValue]
) -> list[str]:
    """Return a warning for each writable file that has changed both locally and in its volume."""
    wanted = _copies_by_volume(new, {item.value.ref: item for item in values})
    if not wanted:
        return []
    tasks = [task for task in (client.tasks(old.name) if old else ()) if task.state == "running"]
    retired = _retired_names(client, new.name)
    conflicts: list[str] = []
    for volume, files in wanted.items():
        mounts = {
            name: mount
            for name, group in (old.groups.items() if old else ())
            for mount in group.mounts
            if mount.is_sticky and mount.source == volume
        }
        readers = {task.node_id: task for task in tasks if task.group in mounts}
        try:
            for task in readers.values():
                conflicts += _conflicts_in(client, task, mounts[task.group], files)
        except (ClientError, ValueError):
            readers = {}
        if (mounts or volume in retired) and not readers:
            conflicts += [
                f"{item.value.origin} has changed here, and may have changed in volume {volume} too: "
                "checking that takes a running task, an operator's token and a file of at most 4 MiB"
                for item in files.values()
                if item.stored is not None and item.is_changed
            ]
    return conflicts


def _copies_by_volume(spec: JobSpec, values: Mapping[StoredRef, PendingValue]) -> dict[str, Copies]:
    by_volume: dict[str, Copies] = {}
    for group in spec.groups.values():
        for mount in group.mounts:
            volume = copies.volume_at(mount.copy_to, group.mounts) if mount.copy_to else None
            if volume and (value := values.get(StoredRef(KIND_OF_MOUNT[mount.type], mount.source))):
                by_volume.setdefault(volume.source, {})[copies.name_in(volume, mount.target)] = (
                    value
                )
    return by_volume


def _conflicts_in(
    client: Client, task: TaskView, volume: MountSpec, files: Copies
) -> Iterator[str]:
    directory = copies.directory_in_task(volume)
    manifest = read_file(
        client, task.id, f"{directory}/{copies.MANIFEST}", copies.MANIFEST_BYTES_MAX
    )
    base = copies.parse_manifest(manifest)
    for name, item in files.items():
        wanted = copies.digest_of(item.value.data)
        if base.get(name) == wanted:
            continue
        data = read_file(client, task.id, f"{directory}/{name}", copies.FILE_BYTES_MAX)
        present = None if data is None else copies.digest_of(data)
        if (
            present
            and copies.copy_step(base.get(name), present, wanted) is copies.CopyStep.CONFLICT
        ):
            yield (
                f"{item.value.origin} has changed both here and in {task.name}; the task's version would "
                f"be moved to {directory}/{copies.backup_name(name, present)}"
            )
