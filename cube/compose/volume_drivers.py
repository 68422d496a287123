"""Translate the `driver_opts` of a top-level volume into the mount that they describe.

Docker's local driver passes `type`, `device` and `o` to mount(2). A bind becomes an ordinary bind
mount, so that it passes the same checks. Anything else but a tmpfs becomes a `filesystem` mount.
"""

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
_RESTRICTIONS = {"nodev", "noexec", "nosuid", "nosymfollow"}


def driver_mount(volume: ComposeSection, name: str, users: int) -> dict[str, object] | None:
    """Return a mount without a target, or None for an ordinary volume or after an error.

    `users` is the number of services that mount the volume. A bind mount's source may be relative.
    """
    given = volume.pairs("driver_opts")
    if not given or not any(given.values()):  # unset variables leave the options empty
        return None
    reading = volume.reading
    at = volume.at("driver_opts")
    for key in sorted(given.keys() - {"type", "device", "o"}):
        reading.errors.add(
            at, f"the option {shown(key)} is not supported", "accepted: type, device, o"
        )
    fs_type, device, options = (given.get(key) or "" for key in ("type", "device", "o"))
    words = [word.strip() for word in options.split(",")]
    if not device or not (fs_type or _BIND.intersection(words)):
        reading.errors.add(
            at, "requires a type and a device", "for example, set type: nfs and device: :/path"
        )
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
            "containers on all nodes share this network volume, and Cube neither moves it nor "
            "backs it up; to let a database leave a dead host, set x-cube: {at_most_one: true}"
        )
    else:
        sentence = (
            f"each node has its own {shown(device, 120)}, which Cube does not back up; containers "
            "stay on the node where they first run, which you can select with "
            "deploy.placement.constraints"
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
        elif word in _RESTRICTIONS:
            hint = "remove it here, and mount the directory with that option on the node"
            reading.errors.add(at, f"the option {word} is not supported for a bind mount", hint)
        elif word not in _BIND | _BIND_DEFAULTS:
            reading.note(
                at,
                f"the option {shown(word.partition('=')[0])} is ignored for a bind mount; set it "
                "when mounting that directory on the node",
            )
    reading.note(
        at,
        "becomes a bind mount, so an empty directory is not populated with the image's files, and "
        "Cube does not back up host directories; remove driver_opts if you need either",
    )
    return mount


def _tmpfs(reading: Reading, at: str, options: str, users: int) -> dict[str, object] | None:
    if users > 1:
        hint = "give each service its own tmpfs, or remove driver_opts to share the files on disk"
        reading.errors.add(at, "services cannot share a tmpfs", hint)
        return None
    reading.note(
        at,
        "becomes a separate tmpfs in each container, mounted with nosuid and nodev and not populated "
        "with the image's files",
        Weight.NOTE,
    )
    return read_tmpfs_options(reading, at, f"exec,{options}")  # a volume is not noexec


def _store(reading: Reading, at: str, volume: str, credentials: str) -> str:
    """Store the options that contain a password as a secret, and return its name."""
    ref = StoredRef(StoredKind.SECRET, storage_name(f"{reading.project}.{volume}.options"))
    if reading.inputs.directory:
        add_value(reading, at, ValueToStore(ref, credentials.encode(), at))
    else:
        problem = "contains a password, but the API cannot store a secret as part of a job"
        reading.errors.add(at, problem, "deploy with `cube run FILE`")
    return ref.name
