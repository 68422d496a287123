"""Decide whether a running PostgreSQL server can have a standby."""

import posixpath
from collections.abc import Mapping
from typing import Annotated

import msgspec

from cube.model.sessions import one_line
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode, VolumeFailure
from cube.model.units import whole_number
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

# A setting may become a script's argument. PostgreSQL's paths are no longer than this.
_Setting = Annotated[str, msgspec.Meta(max_length=1_024, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")]


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a running server.

    `settings` has the values of SETTINGS, and `fixed` names those that are set on the command line.
    `stray` is a path with data that a base backup would leave out, or "". `unsafe_default` names a
    database or role whose sessions do not wait for a standby, or is "". For `beside`, see Database.
    """

    system_id: Annotated[str, msgspec.Meta(pattern=r"^-?[0-9]{1,19}\Z")]
    settings: Mapping[str, _Setting]
    fixed: tuple[str, ...] = ()
    is_standby: bool = False
    owner: str = ""
    stray: str = ""
    beside: str = ""
    unsafe_default: str = ""
    can_write_hba: bool = True

    @property
    def directory(self) -> str:
        return posixpath.normpath(self.settings["data_directory"])

    def number(self, name: str) -> int:
        """Return the value of a numeric setting, or 0 if it is not a number."""
        return whole_number(self.settings[name]) or 0


def path_in_volume(directory: str, mounted_at: str) -> str | None:
    """Return the directory's path relative to a mount, or None if it is not inside."""
    root = mounted_at.rstrip("/")
    return directory[len(root) + 1 :] if f"{directory}/".startswith(f"{root}/") else None


def depth_in_volume(directory: str, mounted_at: str) -> int:
    """Return how many levels the directory is below a mount, or 0 if it is not inside."""
    path = path_in_volume(directory, mounted_at)
    return path.count("/") + 1 if path else 0


def refusal(server: Server, mounted_at: str) -> VolumeFailure | None:
    """Return why a standby of the volume at `mounted_at` could not keep the promise, or None."""
    settings = server.settings
    if (major := server.number("server_version_num") // 10_000) < MAJOR_MIN:
        return VolumeFailure(FailureCode.POSTGRES_TOO_OLD, str(major))
    if path_in_volume(server.directory, mounted_at) is None:
        return _quoting(FailureCode.DATA_OUTSIDE, server.directory)
    if server.stray:
        return _quoting(FailureCode.DATA_OUTSIDE, server.stray)
    if server.is_standby:
        return VolumeFailure(FailureCode.UNSAFE_SETTING, "standby.signal")
    if server.unsafe_default:
        return _quoting(FailureCode.UNSAFE_SETTING, server.unsafe_default)
    waits_for = settings["synchronous_standby_names"]
    is_unsafe = {
        "fsync": settings["fsync"] != "on",
        "wal_level": settings["wal_level"] == "minimal",
        "synchronous_commit": settings["synchronous_commit"] != "on",
        "synchronous_standby_names": "synchronous_standby_names" in server.fixed
        or bool(waits_for and not waits_for.startswith(PREFIX)),
        "hba_file": not server.can_write_hba,
        "port": not 0 < server.number("port") < 1 << 16,
        **{name: server.number(name) < least for name, least in _MINIMUMS.items()},
    }
    name = next((name for name, is_wrong in is_unsafe.items() if is_wrong), "")
    return _quoting(FailureCode.UNSAFE_SETTING, f"{name}={settings[name]}") if name else None


def _quoting(code: FailureCode, text: str) -> VolumeFailure:
    return VolumeFailure(code, one_line(text, DETAIL_CHARS_MAX))


def backup_refusal(server: Server, mounted_at: str) -> VolumeFailure | None:
    """Return why the server's base backups and WAL could not be relied on, or None."""
    # A backup is complete even if some sessions do not wait for the standby.
    return refusal(msgspec.structs.replace(server, unsafe_default=""), mounted_at)
