"""Translate the `driver_opts` of a top-level volume into the mount that they describe.

Docker's local driver passes `type`, `device` and `o` to mount(2). A bind becomes an ordinary bind
mount, so that it passes the same checks. Anything else but a tmpfs becomes a `filesystem` mount.
"""

from __future__ import annotations

from cube.compose.notes import Weight
from cube.compose.preparation import ValueToStore
from cube.compose.section import ComposeSection, Reading, storage_name
from cube.compose.stored_values import add_value
from cube.compose.tmpfs import read_tmpfs_options
from cube.model.job import NETWORK_FS_TYPES
from cube.model.parsing.tree_reader import shown
from cube.model.storage.filesystems import PROPAGATIONS, split_credentials
from cube.model.storage.stored_values import StoredKind, StoredRef

_BIND = {"bind", "rbind"}
_BIND_DEFAULTS = {"", "defaults", "rw", "private", "rprivate"}


def driver_mount(volume: ComposeSection, name: str, users: int) -> dict[str, object] | None:
    """Return a mount without a target, or None for an ordinary volume or after an error.

    `users` is the number of services that mount the volume. A bind mount's source may be relative.
    """
    given = volume.pairs("driver_opts")
    if not given or not any(given.values()):  # unset variables leave the options empty
        return None
    reading, at = volume.reading, volume.at("driver_opts")
    for key in sorted(given.keys() - {"type", "device", "o"}):
        reading.errors.add(
            at, f"the option {shown(key)} is not honoured", "accepted: type, device, o"
        )
    fs_type, device, options = (given.get(key) or "" for key in ("type", "device", "o"))
    words = [word.strip() for word in options.split(",")]
    if not device or not (fs_type or _BIND.intersection(words)):
        reading.errors.add(at, "needs a type and a device", "write type: nfs and device: :/path")
        return None
    if _BIND.intersection(words):
        return _bind(reading, at, device, words)
    if fs_type == "tmpfs":
        return _tmpfs(reading, at, options, users)
    mount: dict[str, object] = {"type": "filesystem", "fs_type": fs_type, "source": device}
    mount["options"], credentials = split_credentials(options)
    if credentials:
        mount["options_secret"] = _store(reading, at, name, credentials)
    if fs_type in NETWORK_FS_TYPES:
        sentence = (
            "tasks on all nodes share this network volume, and Cube neither moves it nor backs it "
            "up; give a database x-cube: {at_most_one: true}"
        )
    else:
        sentence = (
            f"each node has a {shown(device, 120)} of its own: tasks stay on the one where they "
            "first run, which deploy.placement.constraints can name; Cube does not back it up"
        )
    reading.note(at, sentence)
    return mount


def _bind(reading: Reading, at: str, device: str, words: list[str]) -> dict[str, object]:
    mount: dict[str, object] = {"type": "bind", "source": device}
    for word in words:
        if word == "ro":
            mount["read_only"] = True
        elif word in PROPAGATIONS:
            mount["options"] = word
        elif word not in _BIND | _BIND_DEFAULTS:
            reading.note(
                at,
                f"the option {shown(word.partition('=')[0])} is not set on a bind mount; set "
                "it where the node mounts that directory",
            )
    reading.note(
        at,
        "becomes a bind mount, so an empty directory is not filled with the image's files, and "
        "Cube does not back up a directory of a node; remove driver_opts if you need either",
    )
    return mount


def _tmpfs(reading: Reading, at: str, options: str, users: int) -> dict[str, object] | None:
    if users > 1:
        sentence = (
            "services cannot share a tmpfs, so this is an ordinary volume: it is on disk, keeps its "
            "files and has none of the options; give each service its own tmpfs if it can do "
            "without the others' files"
        )
        reading.note(at, sentence, Weight.DANGER)
        return None
    reading.note(
        at,
        "becomes a tmpfs of each task, with nosuid and nodev, which starts without the image's files",
        Weight.NOTE,
    )
    return read_tmpfs_options(reading, at, f"exec,{options}")  # a volume is not noexec


def _store(reading: Reading, at: str, volume: str, credentials: str) -> str:
    """Store the options that contain a password as a secret, and return its name."""
    ref = StoredRef(StoredKind.SECRET, storage_name(f"{reading.project}.{volume}.options"))
    if reading.inputs.directory:
        add_value(reading, at, ValueToStore(ref, credentials.encode(), at))
    else:
        problem = "has a password, and the API does not store a secret with a job"
        reading.errors.add(at, problem, "cube run FILE does")
    return ref.name
