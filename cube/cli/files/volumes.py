"""Compare the volumes of a job that is about to be submitted with those in the cluster."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from cube.cli.files.bundles import is_last_sent
from cube.cli.files.stored_values import PendingValue
from cube.cli.files.task_files import read_file, survey
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.compose.hostpaths import TAG_CHARS_MAX, path_name
from cube.compose.preparation import BundleToSend
from cube.compose.surroundings import ProjectInputs
from cube.data.deploys.surveys import roots_of
from cube.data.specs.project_files import (
    DIRECTORY_MARK,
    FILE_BYTES_MAX,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    CopyStep,
    backup_name,
    copy_step,
    digest_of,
    directory_in_task,
    entries_in,
    mark_of,
    name_in,
    parse_manifest,
    volume_at,
)
from cube.model.job import JobSpec, MountSpec
from cube.model.storage.bundles import BYTES_MAX, bundles_in, repository_of
from cube.model.storage.stored_values import KIND_OF_MOUNT, StoredRef
from cube.model.units import format_size
from cube.model.views.tasks import TaskView

CONFLICTS_SHOWN_MAX = 40
# local files that are copied into a volume, keyed by their names within the volume
Copies = dict[str, PendingValue]


def with_volumes(client: Client, inputs: ProjectInputs) -> ProjectInputs:
    """Add the names of the cluster's volumes, including those that no job has mounted yet."""
    names: set[tuple[str, str]] = set()  # each with its name in the engine
    imported: set[str] = set()
    with contextlib.suppress(ClientError):
        records = (*client.volumes(), *client.volumes(retired=True))
        names.update((one.name, one.engine_name or one.name) for one in records)
        for node in client.nodes():
            with contextlib.suppress(ApiProblem):
                items = client.node_volumes(node.name).items
                names.update((item.reference, item.name) for item in items)
        # An import makes a copy with a name of its own, but so do a move and a restore.
        for name in {name for name, engine_name in names if name != engine_name}:
            job = name.partition(".")[0]
            is_ours = any(name == path_name(job, path) for path in inputs.mounted)
            jobs = {job}.union(*(record.copied_from for record in records if record.name == name))
            if is_ours and not any(
                _has_got_files(client, owner, owner + name.removeprefix(job)) for owner in jobs
            ):
                imported.add(name)
    volumes = frozenset(name for name, _ in names)
    return replace(inputs, volumes=volumes, imported=frozenset(imported))


def _has_got_files(client: Client, job: str, volume: str) -> bool:
    """Return True if `cube run` has sent local files for the volume before."""
    with contextlib.suppress(ApiProblem):
        groups = client.job(job).spec.get("groups")
        for group in groups.values() if isinstance(groups, dict) else ():
            mounts = group.get("mounts", ())
            targets = {one["target"].rstrip("/") for one in mounts if one.get("source") == volume}
            if any(one.get("copy_to") in targets for one in mounts):
                return True
    return bool(client.registry().digest_at(repository_of(job), volume[:TAG_CHARS_MAX]))


def _retired_volumes(client: Client, job: str) -> dict[str, bool]:
    """Map each of the job's retired volumes to whether it was copied from another project."""
    items = client.volumes(retired=True)
    return {item.name: bool(item.copied_from) for item in items if item.job == job}


def copy_conflicts(
    client: Client,
    old: JobSpec | None,
    new: JobSpec,
    values: Sequence[PendingValue],
    to_send: Sequence[BundleToSend] = (),
) -> list[str]:
    """Return a warning for each writable file that has changed both locally and in its volume."""
    wanted = _copies_by_volume(new, {item.value.ref: item for item in values})
    bundled = _bundles_by_volume(new, {item.source: item for item in to_send})
    # A bundle that the job already copies changes nothing.
    for volume, item in _bundles_by_volume(old, {one.source: one for one in to_send}).items():
        if volume in bundled and bundled[volume].source == item.source:
            del bundled[volume]
    if not wanted and not bundled:
        return []
    tasks = [task for task in (client.tasks(old.name) if old else ()) if task.state == "running"]
    retired = _retired_volumes(client, new.name)
    conflicts: list[str] = []
    for volume in (*wanted, *bundled):
        mounts = {
            name: mount
            for name, group in (old.groups.items() if old else ())
            for mount in group.mounts
            if mount.is_sticky and mount.source == volume
        }
        readers = {task.node_id: task for task in tasks if task.group in mounts}
        files = wanted.get(volume, {})
        bundle = bundled.get(volume)
        if bundle and retired.get(volume) and not _has_got_files(client, new.name, volume):
            continue  # the original project still has whatever this would replace
        try:
            for task in readers.values():
                conflicts += _conflicts_in(client, task, mounts[task.group], files, bundle)
        except ClientError, ValueError:
            readers = {}
        if (mounts or volume in retired) and not readers:
            # Files that are new to the store may have reached the volume in a bundle.
            had_bundle = old is not None and any(bundles_in(old))
            changed = [
                item.value.origin
                for item in files.values()
                if (item.stored is not None or had_bundle) and item.is_changed
            ]
            if bundle and (mounts or not is_last_sent(client.registry(), bundle)):
                changed.append(bundle.origin)
            conflicts += [
                f"{origin} has changed locally and may also have changed in volume {volume}: "
                "checking requires a running task, an operator's token and a file of at most "
                + format_size(BYTES_MAX if bundle else FILE_BYTES_MAX)
                for origin in changed
            ]
    if len(conflicts) > CONFLICTS_SHOWN_MAX:
        conflicts[CONFLICTS_SHOWN_MAX:] = [f"and {len(conflicts) - CONFLICTS_SHOWN_MAX} more"]
    return conflicts


def _copied(spec: JobSpec | None) -> Iterator[tuple[MountSpec, MountSpec]]:
    """Yield each mount that is copied, after the volume that receives it."""
    for group in spec.groups.values() if spec else ():
        for mount in group.mounts:
            if mount.copy_to and (volume := volume_at(mount.copy_to, group.mounts)):
                yield volume, mount


def _bundles_by_volume(
    spec: JobSpec | None, by_source: Mapping[str, BundleToSend]
) -> dict[str, BundleToSend]:
    return {
        volume.source: by_source[mount.source]
        for volume, mount in _copied(spec)
        if mount.source in by_source
    }


def _copies_by_volume(spec: JobSpec, values: Mapping[StoredRef, PendingValue]) -> dict[str, Copies]:
    by_volume: dict[str, Copies] = {}
    for volume, mount in _copied(spec):
        kind = KIND_OF_MOUNT.get(mount.type)
        if kind and (value := values.get(StoredRef(kind, mount.source))):
            by_volume.setdefault(volume.source, {})[name_in(volume, mount.target)] = value
    return by_volume


def _conflicts_in(
    client: Client, task: TaskView, volume: MountSpec, files: Copies, item: BundleToSend | None
) -> Iterator[str]:
    directory = directory_in_task(volume)
    manifest = read_file(client, task.id, f"{directory}/{MANIFEST}", MANIFEST_BYTES_MAX)
    records = parse_manifest(manifest)
    base = {name: record.mark for name, record in records.items()}
    origins = {name: one.value.origin for name, one in files.items()}
    wanted = {name: digest_of(one.value.data) for name, one in files.items()}
    if item is not None:
        listing = item.bundle.listing
        for entry in entries_in(volume, volume.target, listing):
            wanted[entry.name] = mark_of(entry)
            origins[entry.name] = item.origin + ("" if listing.is_file else f"/{entry.name}")
    changed = {
        name for name, mark in wanted.items() if mark not in (base.get(name), DIRECTORY_MARK)
    }
    present: dict[str, str] = {}
    for name in changed if item is None else ():
        data = read_file(client, task.id, f"{directory}/{name}", FILE_BYTES_MAX)
        present |= {} if data is None else {name: digest_of(data)}
    for root in () if item is None else roots_of(changed):
        found = survey(client, task.id, directory, root, changed)
        present |= {name: one.mark for name, one in found.items() if not one.is_link}
    for name, mark in sorted(present.items()):
        step = copy_step(base.get(name), mark, wanted[name])
        if step is CopyStep.CONFLICT and mark not in ("", DIRECTORY_MARK):
            yield (
                f"{origins[name]} has changed both locally and in {task.name}; the task's version would "
                f"be moved to {directory}/{backup_name(name, mark)}"
            )
