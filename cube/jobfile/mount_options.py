"""Check the keys of a mount that only some types of mount have."""

import re

from cube.data.specs.project_files import is_file_volume
from cube.model.job import MountSpec, MountType
from cube.model.parsing.tree_reader import Table, shown
from cube.model.storage import filesystems
from cube.model.storage.stored_values import NAME, NAME_ACCEPTED

_TMPFS_MODE = re.compile(r"0?[0-7]{3,4}")
_FS_TYPE = re.compile(r"[a-z0-9][a-z0-9._-]{0,31}")
_PASSWORD_IN_SOURCE = re.compile(r"//[^/]*:[^/]*@")
_TYPES_OF_KEY = {
    "fs_type": (MountType.FILESYSTEM,),
    "options_secret": (MountType.FILESYSTEM,),
    "options": (MountType.FILESYSTEM, MountType.BIND, MountType.TMPFS),
    "no_copy": (MountType.VOLUME, MountType.FILESYSTEM),
    "subpath": (MountType.VOLUME, MountType.FILESYSTEM),
}


def tmpfs_mode(table: Table) -> int:
    """Read the permissions of a tmpfs. Return 0 for the engine's default."""
    value = table.raw("mode")
    if value is None:
        return 0
    if isinstance(value, str) and _TMPFS_MODE.fullmatch(value) and int(value, 8):
        return int(value, 8)
    table.error("mode", f"{shown(value)} is not accepted", 'write an octal mode such as "0700"')
    return 0


def check_mount_options(table: Table, mount: MountSpec) -> None:
    """Record an error for each option that is invalid, or that this type of mount does not have."""
    for key, types in _TYPES_OF_KEY.items():
        if getattr(mount, key) and mount.type not in types:
            table.error(key, f"is not supported for {mount.type.value} mounts")
    if mount.subpath.startswith("/") or ".." in mount.subpath.split("/"):
        table.error("subpath", "must be a relative path without ..")
    elif mount.subpath and is_file_volume(mount):
        table.error("subpath", "is not supported for a single-file volume")
    if mount.type is MountType.FILESYSTEM:
        _check_filesystem(table, mount)
    elif mount.type is MountType.BIND and mount.options not in ("", *filesystems.PROPAGATIONS):
        accepted = f"accepted: {', '.join(filesystems.PROPAGATIONS)}"
        table.error("options", f"{shown(mount.options)} is not accepted", accepted)
    elif mount.type is MountType.TMPFS and mount.options:
        for option in mount.options.split(","):
            if not filesystems.TMPFS_OPTION.fullmatch(option):
                accepted = f"accepted: {filesystems.TMPFS_ACCEPTED}"
                table.error("options", f"{shown(option)} is not accepted", accepted)


def _check_filesystem(table: Table, mount: MountSpec) -> None:
    if not _FS_TYPE.fullmatch(mount.fs_type):
        table.error("fs_type", "must be a file system type", "write nfs, cifs or ext4")
    elif not mount.is_network and not mount.source.startswith("/"):
        hint = "alternatively, mount the file system on the node and use a bind mount"
        table.error("source", "must be the absolute path of a device on the node", hint)
    secret_hint = "store password=… in a secret, and set options_secret to its name"
    if _PASSWORD_IN_SOURCE.match(mount.source):
        table.error(
            "source", "contains a password, which anyone with read access could see", secret_hint
        )
    if filesystems.split_credentials(mount.options)[1]:
        table.error(
            "options", "contains a password, which anyone with read access could see", secret_hint
        )
    elif flag := filesystems.host_flag(mount.options):
        bind = table.spelling.pair("type", '"bind"')
        table.error("options", f"{shown(flag)} applies only to bind mounts", f"write {bind}")
    if mount.options_secret and not NAME.fullmatch(mount.options_secret):
        table.error("options_secret", "is not a valid secret name", NAME_ACCEPTED)
