"""Translate a task's mounts into the fields of the engine's request to create a container.

A `filesystem` mount becomes an anonymous volume of the engine's local driver. The engine ignores
the options for a named volume that already exists, so a name could silently select old options,
local data or another application's credentials. The engine unmounts an anonymous volume before it
removes it with its container, which leaves the data alone.
"""

import os

import msgspec

from cube.data.specs.anonymous_volumes import clean_path
from cube.data.specs.project_files import has_own_owner
from cube.drivers.docker.labels import NodeLabels, Raw
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch
from cube.model.storage.filesystems import host_flag, location_options
from cube.model.storage.operations import ANONYMOUS_NAME

SUBPATH_API_VERSION = (1, 45)  # Docker Engine 26


def mount_fields(launch: Launch, node_labels: NodeLabels) -> dict[str, object]:
    """Return the Mounts, Tmpfs and Binds fields of the container's HostConfig."""
    mounts: list[Raw] = []
    tmpfs: dict[str, str] = {}
    binds: list[str] = []
    for mount in (*launch.mounts, *launch.own_mounts):
        if mount.type is MountType.TMPFS and (options := _tmpfs_options(mount)):
            tmpfs[mount.target] = options
        elif mount.create:  # only with Binds does every engine create a missing directory
            flags = ",".join(filter(None, ["ro" if mount.read_only else "", mount.options]))
            binds.append(":".join(filter(None, [mount.source, mount.target, flags])))
        else:
            mounts.append(_mount(mount, launch, node_labels))
    return {"Mounts": mounts, "Tmpfs": tmpfs, "Binds": binds}


def check_subpaths(launch: Launch, api_version: str) -> None:
    """Raise DriverFailed if the engine would ignore a subpath and mount the whole volume."""
    for mount in launch.mounts:
        if mount.subpath and tuple(map(int, api_version.split("."))) < SUBPATH_API_VERSION:
            message = (
                f"the subpath of the mount at {mount.target} requires Docker Engine 26 or newer; "
                "upgrade this node's engine, or mount the whole volume"
            )
            raise DriverFailed("not_allowed", message, transient=False)


def without_missing_time_zone(launch: Launch) -> Launch:
    """Leave out the mounts of time zone files that this host lacks, as many lack /etc/timezone."""
    mounts = (one for one in launch.mounts if not one.is_time_zone or _has_zone(one.source))
    return msgspec.structs.replace(launch, mounts=tuple(mounts))


def _has_zone(path: str) -> bool:
    # Docker leaves an empty directory at /etc/timezone when a container mounts the missing file.
    return os.path.isfile(path) if path.startswith("/etc/") else os.path.exists(path)


def with_secret_options(launch: Launch) -> Launch:
    """Move the secret options of file systems from the launch spec's files into its mounts.

    Raise DriverFailed if the options would turn a mount into a bind mount, or if a secret selects
    the data. Nobody is asked before a new version of a secret is rolled out.
    """
    if not any(mount.type is MountType.FILESYSTEM for mount in launch.mounts):
        return launch
    files = {file.target: file for file in launch.files if not file.copy_to}
    mounts = list(launch.mounts)
    for index, mount in enumerate(mounts):
        if mount.options_secret:
            secret = files.pop(mount.target).data.decode(errors="replace").strip()
            if location := location_options(secret):
                message = (
                    f"secret {mount.options_secret} contains {location[0].partition('=')[0]}=, so "
                    f"changing it could hide the data at {mount.target}; put it in the mount's options"
                )
                raise DriverFailed("not_allowed", message, transient=False)
            options = ",".join(filter(None, [mount.options, secret]))
            mounts[index] = msgspec.structs.replace(mount, options=options)
        if mount.type is MountType.FILESYSTEM and host_flag(mounts[index].options):
            message = f"the options of the mount at {mount.target} would make it a bind mount"
            raise DriverFailed("not_allowed", message, transient=False)
    kept = tuple(file for file in launch.files if file.copy_to or file.target in files)
    return msgspec.structs.replace(launch, mounts=tuple(mounts), files=kept)


def _mount(mount: MountSpec, launch: Launch, node_labels: NodeLabels) -> Raw:
    body: dict[str, object] = {
        "Type": mount.type.value,
        "Target": mount.target,
        "ReadOnly": mount.read_only,
    }
    options: dict[str, object] = {"NoCopy": True} if mount.no_copy or has_own_owner(mount) else {}
    if mount.subpath:
        options["Subpath"] = mount.subpath
    match mount.type:
        case MountType.VOLUME:
            copy = launch.copy_of(mount.source)
            body["Source"] = copy.engine_name
            no_copy = {"NoCopy": True} if copy.must_exist else {}
            body["VolumeOptions"] = {"Labels": node_labels.volume_labels(), **options, **no_copy}
        case MountType.FILESYSTEM:
            # Without the cluster's labels, the volume is never listed, moved or backed up.
            given = {"type": mount.fs_type, "device": mount.source, "o": mount.options}
            driver = {
                "Name": "local",
                "Options": {key: text for key, text in given.items() if text},
            }
            body |= {"Type": "volume", "VolumeOptions": {"DriverConfig": driver, **options}}
        case MountType.BIND:
            body["Source"] = mount.source
            if mount.options:
                body["BindOptions"] = {"Propagation": mount.options}
        case MountType.TMPFS if mount.size_bytes:
            body["TmpfsOptions"] = {"SizeBytes": mount.size_bytes}
        case MountType.TMPFS:
            pass
        case MountType.SECRET | MountType.CONFIG | MountType.FILES:
            raise AssertionError("FileMounts replaces these with bind mounts")
    return body


def _tmpfs_options(mount: MountSpec) -> str:
    """Return the options for the Tmpfs field, or "" if the Mounts field can describe the mount."""
    special = [
        "exec" if mount.exec else "",
        f"mode={mount.mode:o}" if mount.mode else "",
        "" if mount.uid is None else f"uid={mount.uid}",
        "" if mount.gid is None else f"gid={mount.gid}",
        mount.options,
    ]
    if not any(special):
        return ""
    size = f"size={mount.size_bytes}" if mount.size_bytes else ""
    return ",".join(filter(None, ["ro" if mount.read_only else "rw", *special, size]))


def unnamed_volumes(inspected: Raw) -> set[str]:
    """Return the container's volumes that the engine named, including those of file systems."""
    asked = {one.get("Source") for one in inspected.get("HostConfig", {}).get("Mounts") or ()}
    names = (str(mount.get("Name")) for mount in inspected.get("Mounts") or ())
    return {name for name in names if ANONYMOUS_NAME.fullmatch(name) and name not in asked}


def anonymous_mounts(inspected: Raw) -> dict[str, str]:
    """Map the path of each volume that the container's request did not list to its name."""
    asked = inspected.get("HostConfig", {}).get("Mounts") or ()
    targets = {clean_path(one["Target"]) for one in asked}
    names = unnamed_volumes(inspected)
    return {
        path: mount["Name"]
        for mount in inspected.get("Mounts") or ()
        if mount.get("Name") in names and (path := clean_path(mount["Destination"])) not in targets
    }
