"""Read a container's resource usage directly from this host's cgroups.

This is immediate, whereas the engine takes up to a second. It does not work if this process
sees different cgroups than the engine does.
"""

from collections.abc import Iterable

from cube.drivers.docker.labels import Raw
from cube.drivers.process.host import oom_kills, read_text
from cube.drivers.process.usage import cpu_ms_of, memory_of
from cube.model.launch import TaskStats

ROOT = "/sys/fs/cgroup"
NO_LIMIT_BYTES = 1 << 60


def cgroup_directories(inspected: Raw, root: str = ROOT) -> dict[str, str]:
    """Return a running container's cgroup directories by controller ("" for cgroup v2)."""
    pid = inspected["State"].get("Pid") or 0
    directories = {}
    for line in read_text(f"/proc/{pid}/cgroup").splitlines() if pid else ():
        _, controllers, path = line.split(":", 2)
        if inspected["Id"] in path:  # the pid may belong to an unrelated local process
            for name in controllers.split(","):
                directories[name] = f"{root}/{name}{path}" if name else f"{root}{path}"
    return directories


def count_oom_kills(inspected: Raw, root: str = ROOT) -> int:
    """Return the number of OOM kills in the container, which the engine's API does not report."""
    groups = cgroup_directories(inspected, root)
    return oom_kills([groups[name] for name in ("memory", "") if name in groups])


def usage_of(inspected: Raw, at_ms: int, root: str = ROOT) -> TaskStats | None:
    """Return the container's resource usage, or None if the engine must be queried instead."""
    groups = cgroup_directories(inspected, root)
    unified = groups.get("", "")
    cpu_ms = cpu_ms_of(groups.get("cpuacct", unified))
    memory_bytes = memory_of(groups.get("memory", unified))
    pids = read_text(f"{groups.get('pids', unified)}/pids.current").strip()
    if cpu_ms is None or memory_bytes is None or not pids.isdigit():
        return None
    read, written = _io(groups.get("blkio", ""), unified)
    received, sent = _network(inspected)
    return TaskStats(
        at_ms=at_ms,
        cpu_ms=cpu_ms,
        memory_bytes=memory_bytes,
        memory_limit_bytes=_memory_limit(groups.get("memory", unified)),
        pids=int(pids),
        read_bytes=read,
        written_bytes=written,
        received_bytes=received,
        sent_bytes=sent,
    )


def _memory_limit(directory: str) -> int | None:
    """Return the memory limit, or None. cgroup v1 represents "no limit" as a huge number."""
    for name in ("memory.limit_in_bytes", "memory.max"):
        text = read_text(f"{directory}/{name}").strip()
        if text.isdigit() and int(text) < NO_LIMIT_BYTES:
            return int(text)
    return None


def _io(blkio: str, unified: str) -> tuple[int, int]:
    """Return the number of bytes read and written.

    Lines look like `8:0 Read 4096` in cgroup v1 and `8:0 rbytes=4096 wbytes=0 …` in v2.
    """
    if blkio:
        rows = [
            line.split()[1:]
            for line in read_text(f"{blkio}/blkio.throttle.io_service_bytes").splitlines()
        ]
    else:
        fields = read_text(f"{unified}/io.stat").split()
        rows = [field.split("=") for field in fields if "=" in field]
    return _sum(rows, ("Read", "rbytes")), _sum(rows, ("Write", "wbytes"))


def _sum(rows: Iterable[list[str]], names: tuple[str, str]) -> int:
    return sum(int(row[1]) for row in rows if len(row) == 2 and row[0] in names)


def _network(inspected: Raw) -> tuple[int | None, int | None]:
    """Return the bytes received and sent on the container's own interfaces.

    Both values are None if the container shares the network of the host or of another container.
    """
    mode = inspected["HostConfig"].get("NetworkMode") or ""
    if mode == "host" or mode.startswith("container:"):
        return None, None
    received = sent = 0
    for line in read_text(f"/proc/{inspected['State']['Pid']}/net/dev").splitlines()[2:]:
        name, _, numbers = line.partition(":")
        if name.strip() != "lo":
            fields = numbers.split()
            received = received + int(fields[0])
            sent = sent + int(fields[8])
    return received, sent
