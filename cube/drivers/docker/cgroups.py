"""What this host's kernel counts of a container, in its control groups: at once, and without its engine,
which takes up to a second for the same.

Nothing is known here of containers on another host, nor where this process sees other groups than the
engine.
"""

from __future__ import annotations

from collections.abc import Iterable

from cube.drivers.docker.labels import Raw
from cube.drivers.process.host import oom_kills, read_text
from cube.drivers.process.usage import cpu_ms_of, memory_of
from cube.model.launch import TaskStats

ROOT = "/sys/fs/cgroup"
NO_LIMIT_BYTES = 1 << 60


def groups_of(inspected: Raw, root: str = ROOT) -> dict[str, str]:
    """Directories of a running container's groups by controller; version 2 has one, without a name."""
    pid = inspected["State"].get("Pid") or 0
    found = {}
    for line in read_text(f"/proc/{pid}/cgroup").splitlines() if pid else ():
        _, controllers, path = line.split(":", 2)
        if inspected["Id"] in path:  # it may be the pid of a program of ours
            for name in controllers.split(","):
                found[name] = f"{root}/{name}{path}" if name else f"{root}{path}"
    return found


def kills_in(inspected: Raw, root: str = ROOT) -> int:
    """How many of its processes the kernel has killed for want of memory: the engine's API does not count
    them."""
    groups = groups_of(inspected, root)
    return oom_kills([groups[name] for name in ("memory", "") if name in groups])


def usage_of(inspected: Raw, at_ms: int, root: str = ROOT) -> TaskStats | None:
    """None: ask its engine."""
    groups = groups_of(inspected, root)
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
        memory_limit_bytes=_limit(groups.get("memory", unified)),
        pids=int(pids),
        read_bytes=read,
        written_bytes=written,
        received_bytes=received,
        sent_bytes=sent,
    )


def _limit(directory: str) -> int | None:
    """Version 1 says "none" by a number that no host has."""
    for name in ("memory.limit_in_bytes", "memory.max"):
        text = read_text(f"{directory}/{name}").strip()
        if text.isdigit() and int(text) < NO_LIMIT_BYTES:
            return int(text)
    return None


def _io(blkio: str, unified: str) -> tuple[int, int]:
    """`8:0 Read 4096` in version 1, `8:0 rbytes=4096 wbytes=0 …` in version 2."""
    if blkio:
        rows = [
            line.split()[1:]
            for line in read_text(f"{blkio}/blkio.throttle.io_service_bytes").splitlines()
        ]
    else:
        words = read_text(f"{unified}/io.stat").split()
        rows = [word.split("=") for word in words if "=" in word]
    return _sum(rows, ("Read", "rbytes")), _sum(rows, ("Write", "wbytes"))


def _sum(rows: Iterable[list[str]], names: tuple[str, str]) -> int:
    return sum(int(row[1]) for row in rows if len(row) == 2 and row[0] in names)


def _network(inspected: Raw) -> tuple[int | None, int | None]:
    """Of its own interfaces. None: it has those of the host, or of another container."""
    mode = inspected["HostConfig"].get("NetworkMode") or ""
    if mode == "host" or mode.startswith("container:"):
        return None, None
    received = sent = 0
    for line in read_text(f"/proc/{inspected['State']['Pid']}/net/dev").splitlines()[2:]:
        name, _, numbers = line.partition(":")
        if name.strip() != "lo":
            fields = numbers.split()
            received, sent = received + int(fields[0]), sent + int(fields[8])
    return received, sent
