"""Measure this machine's resources and load with psutil."""

import os
import platform
import socket
from pathlib import Path

import psutil

from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.errors import Unavailable
from cube.model.job import NETWORK_FS_TYPES
from cube.model.parsing.addresses import is_loopback
from cube.model.resources import Resources
from cube.ports.cluster import MemberStats

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}

_REMOTE_FS_TYPES = (*NETWORK_FS_TYPES, "fuse.glusterfs", "fuse.rclone", "fuse.s3fs", "fuse.sshfs")


def capacity(data_dir: Path) -> Resources:
    """Return the total CPU and memory, and the free space on the data directory's file system."""
    return Resources(
        cpu_milli=(psutil.cpu_count() or 1) * 1000,
        memory_bytes=psutil.virtual_memory().total,
        disk_bytes=psutil.disk_usage(str(data_dir)).free,
    )


def disk_free_bytes(path: str) -> int | None:
    """Return the disk space available to users at `path`, or None if it cannot be determined."""
    try:
        return psutil.disk_usage(path).free
    except OSError:
        return None


def disk_inodes(path: str) -> tuple[int, int] | None:
    """Return the free and the total inodes at `path`, or None if they are unlimited or unknown."""
    try:
        disk = os.statvfs(path)
    except OSError:
        return None
    return (disk.f_favail, disk.f_files) if disk.f_files else None


def disk_space(path: str) -> DiskSpace | None:
    """Return the total and free disk space available to users at `path`, or None on error."""
    try:
        usage = psutil.disk_usage(path)
    except OSError:
        return None
    return DiskSpace(total_bytes=usage.used + usage.free, free_bytes=usage.free)


def attributes() -> dict[str, str]:
    """Return this machine's NodeFacts.attributes, keyed by the names used in placement constraints.

    Architecture names follow the convention of container images.
    """
    machine = platform.machine()
    return {
        "node.os": platform.system().lower(),
        "node.arch": _ARCHITECTURES.get(machine, machine),
        "node.kernel": platform.release(),
        "node.cores": str(psutil.cpu_count() or 1),
    }


def own_addresses() -> list[str]:
    """Return this host's IPv4 addresses, excluding loopback and container bridges."""
    found = []
    for name, addresses in sorted(psutil.net_if_addrs().items()):
        if name.startswith(("docker", "br-", "veth", "virbr", "cube")):
            continue
        found += [entry.address for entry in addresses if entry.family == socket.AF_INET]
    return [address for address in found if not is_loopback(address)]


def stats(data_dir: Path) -> MemberStats:
    """Return the host's resource usage without blocking.

    CPU usage is averaged over the time since the last call. Raise Unavailable if the usage cannot
    be measured.
    """
    try:
        memory = psutil.virtual_memory()
        disk = psutil.disk_usage(str(data_dir))
        return MemberStats(
            cpu_percent=psutil.cpu_percent(interval=None),
            cpu_cores=psutil.cpu_count() or 1,
            load_1m=round(os.getloadavg()[0], 2),
            memory_total_bytes=memory.total,
            memory_used_bytes=memory.total - memory.available,
            disk_total_bytes=disk.total,
            disk_used_bytes=disk.used,
        )
    # psutil reads files, so this process has probably run out of descriptors
    except OSError as error:
        raise Unavailable(f"cannot measure this host's resources: {error}") from error


def is_on_file_server(path: str) -> bool:
    """Return True if the path is on a network file system. This does not wait for its server."""
    mounts = psutil.disk_partitions(all=True)
    around = [one for one in mounts if Path(path).is_relative_to(one.mountpoint)]
    innermost = max(reversed(around), key=lambda one: len(one.mountpoint), default=None)
    return innermost is not None and innermost.fstype in _REMOTE_FS_TYPES
