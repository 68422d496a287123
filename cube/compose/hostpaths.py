"""Translate bind mounts of paths relative to the compose file.

Such paths do not exist on the nodes. If any service may write to the path, the mount becomes a
volume named after the path, regardless of its contents. The files are copied into that volume
(cube.model.storage.copies). If all services mount the path read-only, each file is shipped with the
job and mounted individually.

A file is shipped as a config, or as a secret if only its owner may read it. A path is rejected if
it has too many files or if they are too large. It is also rejected if it is writable and contains
binary files, because such files are application data that exists only on the local machine.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping

from cube.compose.preparation import ValueToStore
from cube.compose.section import Reading, storage_name
from cube.compose.stored_values import add_value
from cube.compose.surroundings import LocalFile
from cube.model.parsing.tree_reader import shown
from cube.model.storage.copies import FILE_VOLUME_SUFFIX
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.model.units import format_size

FILES_MAX = 32  # maximum files per mounted directory; each file uses one of a group's 64 mounts
_PLACEHOLDER_FILES = frozenset(
    {".gitkeep", ".gitignore", ".keep"}
)  # placeholder files whose only purpose is to keep an empty directory in version control
_WEB_ASSET_SUFFIXES = (
    ".gif",
    ".ico",
    ".jpeg",
    ".jpg",
    ".otf",
    ".png",
    ".ttf",
    ".webp",
    ".woff",
    ".woff2",
)
_OTHERS_READ = 0o044
# A temporary key that marks the per-file mounts generated for a directory. It is removed once all
# mounts are known.
_PART = "part"
_OWNER_EXECUTE = 0o100

Mounts = list[dict[str, object]]
Files = Mapping[str, LocalFile]


def path_name(project: str, path: str) -> str:
    """Return the name of the volume, config or secret that represents a local path.

    This name cannot collide with resources declared in the compose file, which are named
    PROJECT_NAME.
    """
    return storage_name(f"{project}.{path.replace('/', '_')}").rstrip("._-")


def mounts_of(reading: Reading, at: str, mount: dict[str, object], source: str) -> Mounts:
    """Return the mounts that replace a bind mount of `source`.

    `mount` holds all fields except type and source. The result is empty if an error was recorded or
    the path still has to be inspected.
    """
    path = posixpath.normpath(source)
    if path not in reading.inputs.mounted:
        reading.paths_to_inspect[path] = None
        return []
    mounted = reading.inputs.mounted[path]
    is_read_only = mount.get("read_only") is True and path not in reading.writable_paths
    if mounted is None:
        if is_read_only:  # a read-only volume would stay empty forever
            reading.errors.add(at, f"there is no {shown(path)} in {reading.inputs.directory}")
            return []
        return _volume(reading, at, mount, path)
    files = {name: file for name, file in mounted.files.items() if name not in _PLACEHOLDER_FILES}
    if not files and not mounted.trouble:
        return _volume(reading, at, mount, path)
    trouble = mounted.trouble or _shipping_problem(files, is_read_only=is_read_only)
    if trouble:
        absolute_path = posixpath.normpath(posixpath.join(reading.inputs.directory, path))
        target = mount["target"]
        reading.errors.add(
            at,
            f"{shown(path)} {trouble}, so it cannot travel with the job",
            f"{absolute_path}:{target} is this path on a node, NAME:{target} a volume that begins "
            "empty; what "
            "never changes belongs into the image",
        )
        return []
    target = str(mount["target"]).rstrip("/")
    if is_read_only:
        # A tmpfs hides whatever the image has in this directory, as a bind mount would.
        cover: Mounts = [{"type": "tmpfs", "target": target}] if mounted.is_directory else []
        return cover + _files(reading, at, target, path, files, is_copied=False)
    volume = _volume(reading, at, mount, path, files)
    return volume + _files(reading, at, target, path, files, is_copied=True) if volume else []


def _volume(
    reading: Reading, at: str, mount: dict[str, object], path: str, files: Files | None = None
) -> Mounts:
    name = path_name(reading.project, path) + (FILE_VOLUME_SUFFIX if files and "" in files else "")
    other = reading.volumes.setdefault(name, path)
    if other != path:
        reading.errors.add(at, f"would be the volume {name}, as {shown(other)} is", "NAME:/path")
        return []
    if not files:
        reading.note(at, f"{shown(path)} has no files yet: its data is in the volume {name}")
    elif not mount.get("read_only"):
        reading.note(
            at,
            f"{shown(path)} is writable, so it is copied into the volume {name}, and each task stays on "
            "the node that has its data; replicas on other nodes have separate data; "
            "add :ro if they only read it",
        )
    return [{**mount, "type": "volume", "source": name}]


def _shipping_problem(files: Files, *, is_read_only: bool) -> str:
    """Return the reason these files cannot be shipped with the job, or "" if they can."""
    if len(files) > FILES_MAX:
        return f"has more than {FILES_MAX} files"
    has_text = any(_is_text(file.data) for file in files.values())
    for name, file in files.items():
        subject = f"has {shown(name)}, which" if name else ""
        bytes_max = _kind(file).bytes_max
        if len(file.data) > bytes_max:
            return f"{subject} is larger than {format_size(bytes_max)}".strip()
        is_settings = _is_text(file.data) or (
            has_text and name.lower().endswith(_WEB_ASSET_SUFFIXES)
        )
        if not is_read_only and not is_settings:
            return f"{subject} is not text, and may be written to".strip()
    return ""


def _kind(file: LocalFile) -> StoredKind:
    is_private = bool(file.data) and not file.mode & _OTHERS_READ
    return StoredKind.SECRET if is_private else StoredKind.CONFIG


def _is_text(data: bytes) -> bool:
    try:
        return "\0" not in data.decode()
    except UnicodeDecodeError:
        return False


def _files(
    reading: Reading, at: str, target: str, path: str, files: Files, *, is_copied: bool
) -> Mounts:
    """Return a secret or config mount for each file, and add the values to `reading.to_store`."""
    mounts: Mounts = []
    for name, file in sorted(files.items()):
        file_path = posixpath.join(path, name) if name else path
        kind = _kind(file)
        ref = StoredRef(kind, path_name(reading.project, file_path))
        if not add_value(reading, at, ValueToStore(ref, file.data, file_path, is_file=True)):
            return []
        mode = 0o400 if kind is StoredKind.SECRET else 0o444
        mode |= (0o111 if file.mode & _OWNER_EXECUTE else 0) | (0o200 if is_copied else 0)
        tree: dict[str, object] = {
            "type": kind.value,
            "source": ref.name,
            "target": f"{target}/{name}" if name else target,
            "mode": f"{mode:04o}",
        }
        if is_copied:
            tree["copy_to"] = target
        elif name:
            tree[_PART] = True
        mounts.append(tree)
    return mounts


def settle_parts(mounts: Mounts) -> list[int]:
    """Return the indexes of the mounts to keep.

    If an explicit mount has the same target as a file from a mounted directory, the explicit mount
    wins.
    """
    explicit_targets = {mount["target"] for mount in mounts if _PART not in mount}
    return [
        number
        for number, mount in enumerate(mounts)
        if not mount.pop(_PART, False) or mount["target"] not in explicit_targets
    ]
