"""Parse mounts of secrets and configs. Each is mounted as a read-only, in-memory file.

In a container, `target` is a path. If `target` is a plain name or is omitted, the file is placed
under /run/secrets or /run/configs. A process shares the node's file system, so it looks up the file
by name in $CUBE_SECRETS_DIR or $CUBE_CONFIGS_DIR. These variables are set in containers too.
"""

import re

from cube.jobfile.group_keys import MOUNT
from cube.model.job import DriverName, MountSpec, MountType
from cube.model.parsing.tree_reader import Table, kind, shown
from cube.model.security.privileges import is_proc_path
from cube.model.storage.stored_values import KIND_OF_MOUNT, NAME, NAME_ACCEPTED

DIRECTORY = {MountType.SECRET: "/run/secrets", MountType.CONFIG: "/run/configs"}
VARIABLE = {MountType.SECRET: "CUBE_SECRETS_DIR", MountType.CONFIG: "CUBE_CONFIGS_DIR"}
MODE = {MountType.SECRET: 0o400, MountType.CONFIG: 0o444}

_MODE = re.compile(r"0?[0-7]{3}")
_FILE = re.compile(r"(?!\.{1,2}$)[A-Za-z0-9._-]{1,128}")
_PATH = re.compile(r"(/[^/\x00]+)+")


def read_stored_mount(table: Table, type_: MountType, driver: DriverName) -> MountSpec:
    """Read a secret or config mount. The caller must close the table."""
    source = table.text("source", pattern=NAME, accepted=NAME_ACCEPTED)
    if not table.has("source"):
        table.error("source", f"is required and must be the name of a {KIND_OF_MOUNT[type_].value}")
    if table.raw("read_only") is False:
        table.error("read_only", "secrets and configs are always read-only", "remove it")
    if table.has("size"):
        table.error("size", "applies only to tmpfs mounts")
    return MountSpec(
        type=type_,
        target=_target(table, type_, driver, source),
        source=source,
        read_only=MOUNT.read(table, "read_only") or True,
        mode=_mode(table, MODE[type_]),
        uid=MOUNT.read(table, "uid"),
        gid=MOUNT.read(table, "gid"),
        copy_to=MOUNT.read(table, "copy_to"),
    )


def _target(table: Table, type_: MountType, driver: DriverName, source: str) -> str:
    target: str = MOUNT.read(table, "target") or source
    if not table.ok("target", "source") or not target:
        return ""
    if driver is DriverName.PROCESS:
        if not _FILE.fullmatch(target):
            table.error(
                "target",
                "must be a plain file name, because a process uses the node's file system",
                f"remove it, or write a file name; the file is placed in ${VARIABLE[type_]}",
            )
        return target
    if not target.startswith("/"):
        if not _FILE.fullmatch(target):
            table.error(
                "target", f"{shown(target)} is neither an absolute path nor a plain file name"
            )
        return f"{DIRECTORY[type_]}/{target}"
    if not _PATH.fullmatch(target) or not {".", ".."}.isdisjoint(target.split("/")):
        table.error("target", "must be an absolute file path without ..")
    return reject_kernel_path(table, "target", target)


def reject_kernel_path(table: Table, key: str, path: str) -> str:
    """Return `path`, or record an error and return "" if it leads into /proc."""
    if is_proc_path(path):
        table.error(key, f"{shown(path)} is reserved for the kernel")
        return ""
    return path


def _mode(table: Table, default: int) -> int:
    value = table.raw("mode")
    if value is None:
        return default
    accepted = 'write an octal mode such as "0400"'
    if not isinstance(value, str):
        table.error("mode", f"must be text, not {kind(value)}", accepted)
    elif not _MODE.fullmatch(value):
        table.error("mode", f"{shown(value)} is not accepted", accepted)
    elif int(value, 8) & 0o444 == 0:
        table.error("mode", "would make the file unreadable", accepted)
    else:
        return int(value, 8)
    return default
