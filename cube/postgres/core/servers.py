"""Decide whether a running PostgreSQL server can have a standby."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.postgres.core.commits import PREFIX

MAJOR_MIN = 13  # the first with max_slot_wal_keep_size
SETTINGS = (
    "data_directory",
    "fsync",
    "hba_file",
    "max_replication_slots",
    "max_wal_senders",
    "port",
    "server_version_num",
    "synchronous_commit",
    "synchronous_standby_names",
    "wal_level",
)
# Seeding takes two senders and a backup a third, while a dead standby's may linger.
_MINIMUMS = {"max_wal_senders": 4, "max_replication_slots": 3}


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a running server.

    `settings` has the values of SETTINGS, and `fixed` names those that are set on the command line.
    `stray` is a path with data that a base backup would leave out, or "". `unsafe_default` names a
    database or role whose sessions do not wait for a standby, or is "".
    """

    system_id: str
    settings: Mapping[str, str]
    fixed: tuple[str, ...] = ()
    is_standby: bool = False
    owner: str = ""
    stray: str = ""
    unsafe_default: str = ""
    can_write_hba: bool = True

    @property
    def directory(self) -> str:
        return self.settings["data_directory"].rstrip("/")


def path_in_volume(directory: str, mounted_at: str) -> str | None:
    """Return the directory's path relative to a mount, or None if it is not inside."""
    root = mounted_at.rstrip("/")
    return directory[len(root) + 1 :] if f"{directory}/".startswith(f"{root}/") else None


def refusal(server: Server, mounted_at: str) -> VolumeFailure | None:
    """Return why a standby of the volume at `mounted_at` could not keep the promise, or None."""
    settings = server.settings
    if (major := int(settings["server_version_num"]) // 10_000) < MAJOR_MIN:
        return VolumeFailure(FailureCode.POSTGRES_TOO_OLD, str(major))
    if path_in_volume(server.directory, mounted_at) is None:
        return VolumeFailure(FailureCode.DATA_OUTSIDE, server.directory)
    if server.stray:
        return VolumeFailure(FailureCode.DATA_OUTSIDE, server.stray)
    if server.is_standby:
        return VolumeFailure(FailureCode.UNSAFE_SETTING, "standby.signal")
    if server.unsafe_default:
        return VolumeFailure(FailureCode.UNSAFE_SETTING, server.unsafe_default)
    waits_for = settings["synchronous_standby_names"]
    is_unsafe = {
        "fsync": settings["fsync"] != "on",
        "wal_level": settings["wal_level"] == "minimal",
        "synchronous_commit": settings["synchronous_commit"] != "on",
        "synchronous_standby_names": "synchronous_standby_names" in server.fixed
        or bool(waits_for and not waits_for.startswith(PREFIX)),
        "hba_file": not server.can_write_hba,
        **{name: int(settings[name]) < least for name, least in _MINIMUMS.items()},
    }
    name = next((name for name, is_wrong in is_unsafe.items() if is_wrong), "")
    return VolumeFailure(FailureCode.UNSAFE_SETTING, f"{name}={settings[name]}") if name else None


def backup_refusal(server: Server, mounted_at: str) -> VolumeFailure | None:
    """Return why the server's base backups and WAL could not be relied on, or None."""
    # A backup is complete even if some sessions do not wait for the standby.
    return refusal(msgspec.structs.replace(server, unsafe_default=""), mounted_at)
