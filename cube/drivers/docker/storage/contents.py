"""Find out whether a volume holds data, and whether a task has written to it.

An agent that can read the engine's directory looks at names and times there, and follows no links.
Any other agent asks the engine, and sees only the first few files. The functions block.
"""

import contextlib
import itertools
import os
import posixpath
import re
import stat
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

import docker.errors

from cube.data.specs.anonymous_volumes import SCRATCH_PATHS, clean_path, is_within
from cube.drivers.docker import containers
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.labels import LABEL_TASK, Found, NodeLabels, Raw, time_ns
from cube.drivers.docker.mounts import anonymous_mounts
from cube.drivers.docker.storage.scratch import read_entry
from cube.host.trees import read_start, scan
from cube.model.ids import TaskId
from cube.model.storage.operations import Contents, DataDirectory
from cube.ports.volumes import AnonymousVolume, FoundVolume

ENTRIES_MAX = 500_000  # a volume with more counts as written
INSPECTED_MAX = 3  # for more volumes, one listing is cheaper
SEARCHED_MAX = 16  # directories that may be PostgreSQL's, in each volume
SEARCHED_ENTRIES_MAX = 64  # in each of them
_SEARCHED_PATH = re.compile(r"[\w.-]{1,32}(/[\w.-]{1,32})?", re.ASCII)  # such as 18/docker
# These come and go with a program, or are left by its crash.
_NO_DATA = re.compile(r"lost\+found|core(\.\d+)?|.*\.(pid|lock)", re.DOTALL)


def contents_by_name(client: Client, names: Collection[str]) -> dict[str, FoundVolume]:
    """Return what each of the volumes holds, omitting those that cannot be examined."""
    volumes = client.volumes().get("Volumes") if len(names) > INSPECTED_MAX else None
    listed = {one["Name"]: one for one in volumes or ()}
    found = {}
    for name in names:
        try:
            volume = listed.get(name) or client.inspect_volume(name)
            if (contents := _contents(client, volume)) is not None:
                databases = data_directories(volume["Mountpoint"])
                found[name] = FoundVolume(contents, _identity(volume), databases)
        except docker.errors.NotFound:
            found[name] = FoundVolume(Contents.ABSENT)
    return found


def data_directories(top: str) -> tuple[DataDirectory, ...]:
    """Return the directories near the top of a volume in which PostgreSQL has run, and could again."""
    found = []
    paths = [""]
    for path in itertools.islice(paths, SEARCHED_MAX):  # the list grows meanwhile
        try:
            # A base backup lacks the first, and pg_upgrade --link renames the second.
            for name in "postmaster.opts", "global/pg_control":
                read_start(top, f"{path}/{name}", 0)
            found.append(DataDirectory(path, int(read_start(top, f"{path}/PG_VERSION", 3))))
        except OSError, ValueError:
            with contextlib.suppress(OSError), scan(top, path) as entries:
                first = itertools.islice(entries, SEARCHED_ENTRIES_MAX)
                names = sorted(one.name for one in first if one.is_dir(follow_symlinks=False))
                below = (posixpath.join(path, name) for name in names)
                paths.extend(filter(_SEARCHED_PATH.fullmatch, below))
    return tuple(found)


def _identity(volume: Raw) -> str:
    """Return a value that changes if the volume or its directory is replaced, but not with its files.

    Inode numbers are reused at once, and some engines derive CreatedAt from the last write.
    """
    try:
        parent = os.stat(os.path.dirname(volume["Mountpoint"]))
        return f"{parent.st_mtime_ns}-{os.stat(volume['Mountpoint']).st_ino}"
    except OSError:
        return str(volume.get("CreatedAt", ""))


def contents_of(client: Client, name: str) -> Contents | None:
    """Return what a volume holds, or None if it exists but cannot be examined."""
    try:
        return _contents(client, client.inspect_volume(name))
    except docker.errors.NotFound:
        return Contents.ABSENT


def _contents(client: Client, volume: Raw) -> Contents | None:
    if volume.get("Driver") != "local" or volume.get("Options"):
        return None  # its files are there only while it is mounted
    if not _is_readable(volume["Mountpoint"]):
        return _ask_engine(client, volume["Name"])
    try:
        with os.scandir(volume["Mountpoint"]) as entries:
            return contents_with(entry.name for entry in entries if _is_stored(entry))
    except FileNotFoundError:
        return Contents.ABSENT
    except OSError:
        return _ask_engine(client, volume["Name"])


def _is_readable(mount_point: str) -> bool:
    """Return True if the volume's directory, which contains its mount point, is on this host."""
    return os.access(os.path.dirname(mount_point), os.R_OK | os.X_OK)


def _is_stored(entry: os.DirEntry[str]) -> bool:
    return entry.is_symlink() or entry.is_file() or entry.is_dir()


def contents_with(names: Iterable[str]) -> Contents:
    """Return what a volume holds, given the names of the files and directories at its top."""
    contents = Contents.EMPTY
    for name in itertools.filterfalse(_NO_DATA.fullmatch, names):
        if not name.startswith("."):
            return Contents.FILLED
        contents = Contents.HIDDEN
    return contents


def _ask_engine(client: Client, name: str) -> Contents | None:
    """Read the start of a volume through a task's container that mounts all of it."""
    for user in client.containers(all=True, filters={"volume": name, "label": LABEL_TASK})[:1]:
        with contextlib.suppress(docker.errors.APIError, ContainerHung):
            inspected = client.inspect_container(user["Id"])
            asked = inspected["HostConfig"].get("Mounts") or ()
            if any(one.get("VolumeOptions", {}).get("Subpath") for one in asked):
                return None
            paths = (one["Destination"] for one in inspected["Mounts"] if one.get("Name") == name)
            if entry := read_entry(client, user["Id"], f"{next(paths)}/.", 0):
                stored = (posixpath.normpath(one.name) for one in entry.children if not one.isdev())
                found = contents_with(path.partition("/")[0] for path in stored)
                return found if entry.is_complete else Contents.FILLED
    return None


def anonymous_volumes(
    client: Client, node_labels: NodeLabels, task_ids: Collection[TaskId]
) -> dict[TaskId, list[AnonymousVolume]]:
    """Implement cube.ports.volumes.VolumeInspector.anonymous_volumes."""
    volumes: dict[TaskId, list[AnonymousVolume]] = {}
    for task_id, found in _newest_started(client, node_labels, task_ids).items():
        if not found.has_volumes:
            volumes[task_id] = []
        elif inspected := _inspect_started(client, found.id):
            own = [
                AnonymousVolume(target, name, is_written(client, inspected, name))
                for target, name in sorted(anonymous_mounts(inspected).items())
                if not node_labels.is_adopted(name)
            ]
            # A volume that is being deleted with its container looks changed.
            if not any(one.is_written for one in own) or _inspect_started(client, found.id):
                volumes[task_id] = own
    return volumes


def volume_paths(
    client: Client, node_labels: NodeLabels, task_ids: Collection[TaskId]
) -> dict[TaskId, set[str]]:
    """Implement cube.ports.volumes.VolumeInspector.volume_paths."""
    return {
        task_id: {clean_path(mount["Destination"]) for mount in mounts if mount.get("Name")}
        for task_id, found in _newest_started(client, node_labels, task_ids).items()
        if (inspected := _inspect_started(client, found.id))
        for mounts in [inspected.get("Mounts") or ()]
    }


def scratch_volumes(client: Client, node_labels: NodeLabels, task_id: TaskId) -> dict[str, str]:
    """Map the path of each scratch volume that an ended task has written to its name."""
    found = _newest_started(client, node_labels, [task_id]).get(task_id)
    if found is None or found.is_running or not found.has_volumes:
        return {}
    inspected = _inspect_started(client, found.id) or {}
    return {
        target: name
        for target, name in anonymous_mounts(inspected).items()
        if is_within(target, SCRATCH_PATHS) and not node_labels.is_adopted(name)
        if is_written(client, inspected, name)
    }


def _newest_started(
    client: Client, node_labels: NodeLabels, task_ids: Collection[TaskId]
) -> dict[TaskId, Found]:
    return {
        found.task_id: found
        for found in containers.listing(client, node_labels)
        if found.task_id in task_ids and not found.is_unstarted
    }


def _inspect_started(client: Client, container_id: str) -> Raw | None:
    """Inspect a container, unless it has never started, is being removed or hangs."""
    try:
        inspected = containers.inspect(client, container_id)
    except ContainerHung:
        return None
    if inspected is None or inspected["State"]["Status"] in ("removing", "dead"):
        return None
    return inspected if time_ns(inspected["State"]["StartedAt"]) else None


def is_written(client: Client, inspected: Raw, name: str) -> bool:
    """Return True if a container's anonymous volume may hold more than its image's files."""
    if any(bind.startswith(f"{name}:") for bind in inspected["HostConfig"].get("Binds") or ()):
        return True  # the container inherited it for that reason
    mounts = {one.get("Name"): one for one in inspected["Mounts"]}
    if _is_readable(mounts[name]["Source"]):
        times_ns = time_ns(inspected["Created"]), _started_ns(inspected)
        top = clean_path(mounts[name]["Destination"])
        inner = {posixpath.relpath(one["Destination"], top) for one in inspected["Mounts"]}
        with contextlib.suppress(OSError):
            return has_newer_files(mounts[name]["Source"], *times_ns, inner)
    return _ask_engine(client, name) is not Contents.EMPTY


def _started_ns(inspected: Raw) -> int:
    """Return a time just before the container's program started.

    The engine records StartedAt late, after a task's first writes. It writes the host name earlier.
    """
    if inspected["Id"] in (path := inspected.get("HostnamePath") or ""):  # not a partner's file
        with contextlib.suppress(OSError):
            return os.stat(path).st_mtime_ns
    return time_ns(inspected["State"]["StartedAt"])


def has_newer_files(top: str, created_ns: int, started_ns: int, mounted: Collection[str]) -> bool:
    """Return True if a task has changed the directory that the engine filled from its image.

    The engine copies the files with their old modification times, after `created_ns`. The change
    times alone would miss what the task wrote before its latest start, at `started_ns`.
    `mounted` holds the relative paths of mount points. May raise OSError.
    """
    # The engine creates these, such as `18` in PostgreSQL's VOLUME for a mount at 18/docker.
    above_mounts = {str(parent) for path in mounted for parent in PurePosixPath(path).parents}
    pending = [""]
    count = 0
    while pending:
        with scan(top, directory := pending.pop()) as entries:
            for entry in entries:
                if (path := posixpath.join(directory, entry.name)) in mounted:
                    continue
                info = entry.stat(follow_symlinks=False)
                if path in above_mounts and stat.S_ISDIR(info.st_mode):
                    pending.append(path)
                    continue
                count = count + 1
                is_new = stat.S_ISREG(info.st_mode) and info.st_mtime_ns > created_ns
                if is_new or info.st_ctime_ns > started_ns or count > ENTRIES_MAX:
                    return True
                if stat.S_ISDIR(info.st_mode):
                    pending.append(path)
    return bool(count) and os.stat(top).st_mtime_ns > started_ns  # a file was deleted
