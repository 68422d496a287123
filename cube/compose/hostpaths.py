"""Mounts of paths beside the compose file. A cluster has no such directory, so the path is translated:

- If any service may write to it, it becomes a volume that is named after the path, whatever it contains.
  Its files are copied into that volume (cube.model.storage.copies).
- If it is read-only everywhere, each file travels with the job and is mounted by itself.

A file travels as a config, or as a secret if only its owner may read it. A path is refused if its files are
too many or too large, or if they are writable and binary: that is data which is here and not on the nodes.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping

from cube.compose.preparation import ValueToStore
from cube.compose.section import Reading, kept_name
from cube.compose.stored_values import add_value
from cube.compose.surroundings import LocalFile
from cube.model.parsing.tree_reader import shown
from cube.model.storage.copies import FILE_VOLUME_SUFFIX
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.model.units import format_size

FILES_MAX = 32  # of one directory: each is a mount, of which a group has 64
_NO_DATA = frozenset(
    {".gitkeep", ".gitignore", ".keep"}
)  # they keep an empty directory in a repository
_OF_SITES = (".gif", ".ico", ".jpeg", ".jpg", ".otf", ".png", ".ttf", ".webp", ".woff", ".woff2")
_OTHERS_READ = 0o044
_PART = "part"  # a key of mounts that are a file of a mounted directory, until all are known
_RUNS = 0o100

Mounts = list[dict[str, object]]
Files = Mapping[str, LocalFile]


def path_name(project: str, path: str) -> str:
    """The name of the volume, config or secret that stands for the path. What the file itself names is
    called PROJECT_NAME, so the two never meet."""
    return kept_name(f"{project}.{path.replace('/', '_')}").rstrip("._-")


def mounts_of(reading: Reading, at: str, mount: dict[str, object], source: str) -> Mounts:
    """What a bind mount of this path becomes; `mount` is all of it but its type and source. Empty: an
    error says why, or the path has to be looked at first."""
    path = posixpath.normpath(source)
    if path not in reading.inputs.mounted:
        reading.looks[path] = None
        return []
    mounted = reading.inputs.mounted[path]
    is_read_only = mount.get("read_only") is True and path not in reading.writable_paths
    if mounted is None:
        if is_read_only:  # nobody could ever write to it
            reading.errors.add(at, f"there is no {shown(path)} in {reading.inputs.directory}")
            return []
        return _volume(reading, at, mount, path)
    files = {name: one for name, one in mounted.files.items() if name not in _NO_DATA}
    if not files and not mounted.trouble:
        return _volume(reading, at, mount, path)
    trouble = mounted.trouble or _trouble(files, is_read_only=is_read_only)
    if trouble:
        here = posixpath.normpath(posixpath.join(reading.inputs.directory, path))
        target = mount["target"]
        reading.errors.add(
            at, f"{shown(path)} {trouble}, so it cannot travel with the job",
            f"{here}:{target} is this path on a node, NAME:{target} a volume that begins empty; what "
            "never changes belongs into the image",
        )  # fmt: skip
        return []
    target = str(mount["target"]).rstrip("/")
    if is_read_only:
        # A tmpfs hides what the image has in the directory, as a bind mount would.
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


def _trouble(files: Files, *, is_read_only: bool) -> str:
    """Why these files cannot travel; empty: they can."""
    if len(files) > FILES_MAX:
        return f"has more than {FILES_MAX} files"
    has_text = any(_is_text(one.data) for one in files.values())
    for name, one in files.items():
        what = f"has {shown(name)}, which" if name else ""
        bytes_max = _kind(one).bytes_max
        if len(one.data) > bytes_max:
            return f"{what} is larger than {format_size(bytes_max)}".strip()
        is_settings = _is_text(one.data) or (has_text and name.lower().endswith(_OF_SITES))
        if not is_read_only and not is_settings:
            return f"{what} is not text, and may be written to".strip()
    return ""


def _kind(one: LocalFile) -> StoredKind:
    is_private = bool(one.data) and not one.mode & _OTHERS_READ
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
    found: Mounts = []
    for name, one in sorted(files.items()):
        said = posixpath.join(path, name) if name else path
        kind = _kind(one)
        ref = StoredRef(kind, path_name(reading.project, said))
        if not add_value(reading, at, ValueToStore(ref, one.data, said, is_file=True)):
            return []
        mode = 0o400 if kind is StoredKind.SECRET else 0o444
        mode |= (0o111 if one.mode & _RUNS else 0) | (0o200 if is_copied else 0)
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
        found.append(tree)
    return found


def settle_parts(mounts: Mounts) -> list[int]:
    """What is mounted by itself hides the file of a directory that is at the same place. The numbers of
    those that stay."""
    own = {mount["target"] for mount in mounts if _PART not in mount}
    return [
        number
        for number, mount in enumerate(mounts)
        if not mount.pop(_PART, False) or mount["target"] not in own
    ]
