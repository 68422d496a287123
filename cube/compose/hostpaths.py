"""Translate bind mounts of paths relative to the compose file.

Such paths do not exist on the nodes. If any service may write to the path, the mount becomes a
volume named after the path, regardless of its contents. The files are copied into that volume
(cube.data.specs.project_files). If all services mount the path read-only, each file is shipped with the
job and mounted individually. Peers do not share the volume (see own_copies.py).

A mounted path below another one has a volume of its own, which is also mounted at its place in the
outer path. All services therefore see the same files, without a host path that a task could
replace with a link. In an application's job, which cannot nest volumes, the two stay separate.

A file is shipped as a config, or as a secret if only its owner may read it. A path with many, large
or binary files is shipped as one bundle instead (cube.model.storage.bundles). A writable path with
a database's files is rejected. Once `cube volume import` has created the volume of such a
directory, or of a large one, the directory is left alone.

What belongs to the user who deploys is given to the task's user. All other owners are kept.
"""

import posixpath
import shlex
import stat
from collections.abc import Mapping

from cube.compose.notes import Weight
from cube.compose.preparation import BundleToSend, ValueToStore
from cube.compose.section import Reading, storage_name
from cube.compose.stored_values import add_value
from cube.compose.surroundings import LocalFile, LocalFiles
from cube.data.specs.project_files import FILE_VOLUME_SUFFIX
from cube.model.parsing.tree_reader import shown
from cube.model.storage.bundles import NO_OWNER, KeptOwner, repository_of
from cube.model.storage.stored_values import NAME, StoredKind, StoredRef
from cube.model.storage.volumes import plain_path

FILES_MAX = 32  # a directory with more is a bundle, because each file takes a mount
TAG_CHARS_MAX = 128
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
_VOLUMES = (
    "data that containers write to {} is stored in volumes, not in the project directory; see "
    "cube volume ls"
)
_WIDENED = (
    "all users in the container can read {}, not just the owning group; use chmod 600 to "
    "restrict access"
)
READ_ALL = 0o444
_OTHERS_READ = 0o044
# A temporary key that marks the per-file mounts generated for a directory. It is removed once all
# mounts are known.
_PART = "part"
_NESTED = "nested"  # likewise marks the mounts of a path below another one, and holds their target

Mounts = list[dict[str, object]]
Files = Mapping[str, LocalFile]


def path_name(project: str, path: str) -> str:
    """Return the name of the volume, config or secret that represents a local path.

    This name cannot collide with resources declared in the compose file, which are named
    PROJECT_NAME.
    """
    return storage_name(f"{project}.{path.replace('/', '_')}").rstrip("._-")


def own_copy_name(volume: str, group: str) -> str:
    """Return the name of the volume that a group gets instead of one that it would share."""
    stem = volume.removesuffix(FILE_VOLUME_SUFFIX)
    return f"{stem}--{group}{volume.removeprefix(stem)}"


def mounts_of(
    reading: Reading, at: str, mount: dict[str, object], source: str, group: str
) -> Mounts:
    """Return the mounts that replace a group's bind mount of `source`.

    `mount` holds all fields except type and source. The result is empty if an error was recorded or
    the path still has to be inspected.
    """
    path = posixpath.normpath(source)
    below = sorted(other for other in reading.local_paths if _is_below(other, path))
    if unknown := [other for other in (path, *below) if other not in reading.inputs.mounted]:
        reading.paths_to_inspect.update(dict.fromkeys(unknown))
        return []
    inner = {
        other: other.removeprefix(f"{path}/") for other in below if _is_written(reading, other)
    }
    if inner and _is_written(reading, path) and not reading.inputs.may_nest_volumes:
        reading.note(
            at,
            f"will not include the data in {shown(min(inner))}, because jobs in an application "
            f"cannot use nested volumes; to share the data, mount {shown(path)} in all services",
            Weight.DANGER,
        )
        inner = {}
    mounts = _own_mounts(reading, at, mount, path, tuple(inner.values()))
    for one in mounts:
        if path in reading.copied_for_each and one["type"] == "volume":
            one["source"] = name = own_copy_name(str(one["source"]), group)
            if (other := reading.volumes.setdefault(name, path)) != path:
                reading.errors.add(
                    at, f"maps to the volume {name}, which is already used for {shown(other)}"
                )
    for other, name in inner.items():
        target = posixpath.join(str(mount["target"]), name)
        deeper = tuple(n.removeprefix(f"{name}/") for n in inner.values() if _is_below(n, name))
        parts = _own_mounts(reading, at, {**mount, "target": target}, other, deeper)
        mounts += [{**part, _NESTED: target} for part in parts]
        sentence = (
            f"{shown(other)} is mounted inside this path, so containers cannot rename or remove it"
        )
        topic = "{} are mounted inside other paths, so containers cannot rename or remove them"
        reading.note(at, sentence, Weight.NOTE, topic, shown(other))
    return mounts


def _is_below(path: str, top: str) -> bool:
    if top == ".":
        return path.partition("/")[0] not in (".", "..")
    return path.startswith(f"{top}/") and not path.removeprefix(f"{top}/").startswith("..")


def is_nested(reading: Reading, path: str) -> bool:
    """Return True if the path's volume would be mounted inside another, or contain another."""
    return any(
        _is_below(path, other) or (_is_below(other, path) and _is_written(reading, other))
        for other in reading.local_paths
    )


def has_content(mounted: LocalFiles) -> bool:
    """Return True unless the path is only a place to which tasks will write."""
    files = (file for name, file in mounted.files.items() if name not in _PLACEHOLDER_FILES)
    return mounted.is_large or any(file.data for file in files)


def is_within(name: str, tops: tuple[str, ...]) -> bool:
    return any(f"{name}/".startswith(f"{top}/") for top in tops)


def _is_written(reading: Reading, path: str) -> bool:
    """Return True if a service writes to the path, or to a directory above this directory."""
    mounted = reading.inputs.mounted[path]
    is_directory = mounted is None or mounted.is_directory
    return any(
        top == path or (is_directory and _is_below(path, top)) for top in reading.writable_paths
    )


def _own_mounts(
    reading: Reading, at: str, mount: dict[str, object], path: str, inner: tuple[str, ...]
) -> Mounts:
    """Return the mounts for a path, apart from the `inner` names that have their own volumes."""
    mounted = reading.inputs.mounted[path]
    is_shared = _is_written(reading, path) and path not in reading.copied_for_each
    is_script = path in reading.init_scripts
    is_read_only = is_script or (mount.get("read_only") is True and not is_shared)
    # Older runtimes cannot create mount points in a read-only tmpfs, so only its mode protects it.
    cover: Mounts = [{"type": "tmpfs", "target": str(mount["target"]).rstrip("/"), "mode": "0755"}]
    if mounted is None:
        if not is_read_only:
            return _volume(reading, at, mount, path)
        if not inner:
            reading.note(
                at,
                f"{shown(path)} does not exist in {reading.inputs.directory}, so an empty "
                "directory is mounted; create it, or remove the mount",
                topic="{} do not exist, so empty directories are mounted; create them, or remove "
                "the mounts",
                subject=shown(path),
            )
        return [{**cover[0], "read_only": not inner}]
    files = {
        name: file
        for name, file in mounted.files.items()
        if name not in _PLACEHOLDER_FILES and not is_within(name, inner)
    }
    is_bundle = mounted.is_large or not _fit_into_job(reading, path, files, is_read_only)
    if files and not is_read_only:
        is_bundle |= any(not is_within(name, inner) for name in mounted.odd_directories)
    empty = [name for name in mounted.empty_directories if not is_within(name, inner)]
    if empty and not is_bundle:
        more = f" and {len(empty) - 1} more" if len(empty) > 1 else ""
        reading.note(
            at,
            f"empty directories are skipped: {shown(f'{path}/{empty[0]}')}{more}; add a file such "
            "as .gitkeep to any that the service needs",
            topic="empty directories in {} are skipped; add a file such as .gitkeep to any that the "
            "service needs",
            subject=shown(path),
        )
    if not files and not mounted.trouble and not mounted.is_large:
        if is_read_only:
            return cover if inner or is_script else _volume(reading, at, mount, path)
        return _volume(reading, at, mount | _ownership(mounted), path)
    is_inside = any(_is_below(path, top) for top in reading.writable_paths)
    if is_read_only and is_inside and not is_script:
        reading.note(
            at,
            f"{shown(path)} is mounted as a copy, so it does not reflect what containers write to "
            "its directory; remove :ro to see their changes",
        )
    if mounted.trouble:
        return _imported(reading, at, mount, path, mounted.trouble)
    if is_bundle:
        return _bundle(reading, at, mount, path, inner, is_read_only=is_read_only)
    target = str(mount["target"]).rstrip("/")
    if is_read_only:
        # A tmpfs hides whatever the image has in this directory, as a bind mount would.
        shipped = _files(reading, at, target, path, files, is_copied=False)
        return cover + shipped if mounted.is_directory else shipped
    if mounted.is_directory and ("" in mounted.kept_owners or mounted.mode & stat.S_ISGID):
        owner = _owner_keys(mounted.kept_owners.get("", NO_OWNER))
        mount = mount | owner | {"mode": f"{mounted.mode | 0o700:04o}"}
    volume = _volume(reading, at, mount, path, files)
    return volume + _files(reading, at, target, path, files, is_copied=True) if volume else []


def _bundle(
    reading: Reading,
    at: str,
    mount: dict[str, object],
    path: str,
    inner: tuple[str, ...],
    *,
    is_read_only: bool,
) -> Mounts:
    """Return the mounts for a path that is sent as a bundle, and add it to `reading.to_send`."""
    name = path_name(reading.project, path)
    mounted = reading.inputs.mounted[path]
    assert mounted is not None
    if mounted.is_directory and name in reading.inputs.imported:
        return _imported(reading, at, mount, path, "has been imported")
    bundle = mounted.pack(inner, not is_read_only)
    if isinstance(bundle, str):
        return _imported(reading, at, mount, path, bundle)
    item = BundleToSend(path, repository_of(reading.project), name[:TAG_CHARS_MAX], bundle)
    reading.to_send[path] = item
    target = str(mount["target"]).rstrip("/")
    files: dict[str, object] = {"type": "files", "source": item.source, "target": target}
    if is_read_only:
        return [files]
    volume = _volume(reading, at, mount, path, mounted.files or {path: LocalFile(b"")})
    return [*volume, files | {"copy_to": target}] if volume else []


def _owner_keys(owner: KeptOwner) -> dict[str, object]:
    pairs = zip(("uid", "gid"), owner, strict=True)
    return {key: number for key, number in pairs if number is not None}


def _ownership(directory: LocalFiles) -> dict[str, object]:
    """Return the mount keys for an empty directory that is private or meant for another user."""
    uid, gid = directory.owner
    is_shared = directory.mode & (stat.S_IWOTH | stat.S_ISGID)
    if not (uid or gid or is_shared or not directory.mode & 0o077):
        return {}
    return {"uid": uid, "gid": gid, "mode": f"{directory.mode:04o}"}


def _imported(
    reading: Reading, at: str, mount: dict[str, object], path: str, trouble: str
) -> Mounts:
    """Mount the volume into which a directory was imported, or say how to import it."""
    name = path_name(reading.project, path)
    mounted = reading.inputs.mounted[path]
    absolute_path = posixpath.normpath(posixpath.join(reading.inputs.directory, path))
    hint = (
        f"add it to the image, or mount {absolute_path}:{mount['target']} to use a copy on the node"
    )
    if mounted is not None and "" not in mounted.files:
        if name in reading.inputs.volumes and reading.volumes.setdefault(name, path) == path:
            problem = (
                f"{shown(path)} {trouble}, so it is not uploaded; containers use the volume {name}"
            )
            reading.note(at, problem, Weight.DANGER)
            return [{**mount, "type": "volume", "source": name}]
        command = f"cube volume import {name} {shlex.quote(absolute_path)}"
        hint = f"if it contains data, first run {command}; otherwise {hint}"
    reading.errors.add(
        at, f"{shown(path)} {trouble}, so it cannot be uploaded with the project", hint
    )
    return []


def _volume(
    reading: Reading, at: str, mount: dict[str, object], path: str, files: Files | None = None
) -> Mounts:
    name = path_name(reading.project, path) + (FILE_VOLUME_SUFFIX if files and "" in files else "")
    other = reading.volumes.setdefault(name, path)
    if other != path:
        reading.errors.add(
            at,
            f"maps to the volume {name}, which is already used for {shown(other)}",
            "use a named volume (NAME:/path)",
        )
        return []
    if not files:
        sentence = f"{shown(path)} has no files yet; its data is stored in the volume {name}"
        reading.note(at, sentence, Weight.NOTE, _VOLUMES, shown(path))
    elif not mount.get("read_only") and path not in reading.copied_for_each:
        reading.note(
            at,
            f"{shown(path)} is copied into the volume {name}, which stores any changes that "
            "containers make",
            Weight.NOTE,
            _VOLUMES,
            shown(path),
        )
    return [{**mount, "type": "volume", "source": name}]


def _fit_into_job(reading: Reading, path: str, files: Files, is_read_only: bool) -> bool:
    """Return True if the files can be shipped as configs and secrets."""
    names = {path_name(reading.project, posixpath.join(path, name)) for name in files}
    if len(files) > (1 if reading.inputs.bundles_all else FILES_MAX) or len(names) < len(files):
        return False
    if not all(map(NAME.fullmatch, names)) or not all(map(str.isprintable, files)):
        return False
    has_text = any(_is_text(file.data) for file in files.values())
    for name, file in files.items():
        is_asset = has_text and name.lower().endswith(_WEB_ASSET_SUFFIXES)
        is_settings = is_read_only or is_asset or _is_text(file.data)
        if len(file.data) > _kind(file).bytes_max or not is_settings:
            return False
    return True


def shipped_mode(mode: int) -> int:
    """Return the permissions that a local file has in a container."""
    # The file's group means nothing in a container, so what the group may read, all may read.
    return mode & 0o777 | (READ_ALL if mode & _OTHERS_READ else 0o400)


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
    mounted = reading.inputs.mounted[path]
    assert mounted is not None
    for name, file in sorted(files.items()):
        file_path = posixpath.join(path, name) if name else path
        kind = _kind(file)
        ref = StoredRef(kind, path_name(reading.project, file_path))
        if not add_value(reading, at, ValueToStore(ref, file.data, file_path, is_file=True)):
            return []
        mode = shipped_mode(file.mode) | (0o200 if is_copied else 0)
        if file.mode & _OTHERS_READ == stat.S_IRGRP:
            subject = shown(file_path)
            reading.note(at, _WIDENED.format(subject), topic=_WIDENED, subject=subject)
        tree: dict[str, object] = {
            "type": kind.value,
            "source": ref.name,
            "target": f"{target}/{name}" if name else target,
            "mode": f"{mode:04o}",
        }
        owner = mounted.kept_owners.get(name, NO_OWNER)
        if is_copied or owner[0] is not None:  # the group alone does not decide who may read it
            tree |= _owner_keys(owner)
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
    listed = {
        plain_path(str(mount["target"]))
        for mount in mounts
        if _PART not in mount and _NESTED not in mount and "copy_to" not in mount
    }
    kept = []
    for number, mount in enumerate(mounts):
        is_part, place = mount.pop(_PART, False), mount.pop(_NESTED, "")
        if plain_path(str(mount["target"] if is_part else place)) not in listed - {""}:
            kept.append(number)
    return kept
