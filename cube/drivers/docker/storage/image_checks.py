"""Reject an application's container if its image or volumes would harm the node's engine.

The functions block, and raise DriverFailed with a permanent error.
"""

from collections.abc import Iterable, Sequence
from functools import partial

import msgspec
import requests

from cube.data.specs.anonymous_volumes import clean_path
from cube.data.specs.project_files import directory_in_task, is_file_volume
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import Raw
from cube.drivers.docker.request import check_volume_paths
from cube.drivers.docker.storage.files import KERNEL_MOUNTS, resolved, stat_path
from cube.drivers.docker.storage.scratch import scratch_container
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec

# Limit the size of labels, because every event and listing repeats a container's labels, and the
# agent cannot read past an event that is longer than connection.LINE_BYTES_MAX.
LABELS_BYTES_MAX = 64 << 10
# maximum volumes per image; the engine must create them all before a single call times out
VOLUMES_MAX = 64
_FILE_TYPE = 0x8F280000  # Go's ModeType; none of these bits is set for a regular file
_ACCOUNT_FILES = ("/etc/passwd", "/etc/group")


def check_image(
    client: Client,
    node_id: str,
    image: Raw,
    volumes: Sequence[MountSpec],
    sealed: Sequence[str] = (),
) -> None:
    """Check an inspected image, together with the volumes that the job mounts.

    `sealed` holds the paths of read-only bundles. No task can change them, so they may contain volumes.
    """
    config = image.get("Config") or {}
    if len(msgspec.json.encode(config.get("Labels"))) > LABELS_BYTES_MAX:
        raise _rejected(f"the image's labels are longer than {LABELS_BYTES_MAX} bytes")
    declared = config.get("Volumes") or {}
    if len(declared) > VOLUMES_MAX:
        raise _rejected(f"the image declares more than {VOLUMES_MAX} volumes")
    with scratch_container(client, node_id, image["Id"]) as scratch:
        check_container(client, scratch, declared, volumes, sealed)


def check_container(
    client: Client,
    scratch: str,
    declared: Iterable[str],
    volumes: Sequence[MountSpec],
    sealed: Sequence[str] = (),
) -> None:
    """Check the files of a container that is not running. `declared` holds its image's VOLUMEs."""
    directories = [clean_path(path) for path in (*map(directory_in_task, volumes), *declared)]
    check_volume_paths(*directories)
    sealed = [clean_path(path) for path in sealed]
    for directory in (*directories, *sealed):
        _check_mount_point(client, scratch, directory, directories)
    files = [clean_path(mount.target) for mount in volumes if is_file_volume(mount)]
    targets = [*directories, *sealed, *(_resolve(client, scratch, path) for path in files)]
    check_volume_paths(*targets)
    for name in _ACCOUNT_FILES:
        _check_account_file(client, scratch, name, targets)


def blocks_engine(client: Client, container_id: str) -> bool:
    """Return True if a task has left account files with which its container would hang at start.

    No process exists yet at that point, so only a restart of the engine would end the hang.
    """
    stat = partial(stat_path, client, container_id)
    try:
        paths = [resolved(name, stat, behind=True) for name in _ACCOUNT_FILES]
        return any(path is None or stat(path)[0] & _FILE_TYPE for path in paths)
    except requests.HTTPError:
        return False


def _check_mount_point(client: Client, scratch: str, path: str, volumes: Sequence[str]) -> None:
    """Reject a mount point that a symlink could redirect to /dev.

    The runtime resolves each mount point after making the earlier mounts. Nested volumes are
    therefore rejected too, because a task could create a symlink in the outer volume at any time.
    """
    for top in volumes:
        if path.startswith(f"{top}/"):
            raise _rejected(f"the volume at {path} is inside the volume at {top}; use only one")
    if (found := _resolve(client, scratch, path)) != path:
        raise _rejected(
            f"volume path {path} is a symbolic link to {found}; mount the volume at that path instead"
        )


def _check_account_file(client: Client, scratch: str, name: str, volumes: Sequence[str]) -> None:
    """Reject an /etc/passwd or /etc/group that could block a reader forever, such as a FIFO.

    The engine reads the file while it holds the container's lock, so every later request about the
    container would hang too. A task could put a FIFO into a volume at any time.
    """
    path = _resolve(client, scratch, name)
    for top in (*KERNEL_MOUNTS, *volumes):
        if any(f"{place}/".startswith(f"{top.rstrip('/')}/") for place in (name, path)):
            raise _rejected(f"{name} must be part of the image, but it is in {top}")
    # Do not fetch the file, because the engine reads the account files when it builds an archive.
    if stat_path(client, scratch, path)[0] & _FILE_TYPE:
        raise _rejected(f"{name} must be a regular file")


def _resolve(client: Client, scratch: str, path: str) -> str:
    found = resolved(path, partial(stat_path, client, scratch), behind=True)
    if found is None:
        raise _rejected("a volume path has too many components")
    return found


def _rejected(message: str) -> DriverFailed:
    return DriverFailed("not_allowed", message, transient=False)
