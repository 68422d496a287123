"""Enforce resource limits with cgroup v1 or v2, if this host's cgroups are writable.

A task's cgroups are `<hierarchy>/<parent>/<node id>/<task id>.<attempt>`. The path identifies the
owner, so cgroups left over after a crash can be found and safely removed. This module runs in the
agent. It detects the hierarchies and applies a launch's limits. Supervisors use host.py to join,
kill and remove cgroups.
"""

import contextlib
import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

from cube.drivers.process.host import cgroup_pids, read_text, remove_cgroups
from cube.drivers.process.records import SAFE_ID
from cube.model.errors import DriverFailed
from cube.model.launch import Launch

CONTROLLERS = ("cpu", "memory", "pids")
PERIOD_US = 100_000  # the kernel's default CPU period in both cgroup v1 and v2
QUOTA_MIN_US = 1000  # the kernel's minimum CPU quota
SHARES_MIN = 2
SHARES_MAX = 262_144
WEIGHT_MIN = 1
WEIGHT_MAX = 10_000
# a cgroup's default weight, which is also the combined weight of all system services
WEIGHT_PER_CORE = 100


class Cgroups:
    """The cgroup hierarchies in which this node's tasks run.

    If `version` is "none", tasks get no cgroups and `reason` explains why.

    Invariant: `homes` are existing, writable directories. Cgroup v2 has a single directory, and
    cgroup v1 has one for each of `controllers`.
    """

    def __init__(
        self, version: str, homes: dict[str, Path], controllers: tuple[str, ...], reason: str
    ) -> None:
        self.version = version
        self.homes = homes
        self.controllers = controllers
        self.reason = reason
        # Serializes update_parents(), so that stale totals cannot overwrite newer ones.
        self._parents_lock = threading.Lock()

    def homes_of(self, node_id: str) -> list[Path]:
        """Return the directories in which another node on this host would keep its cgroups."""
        assert SAFE_ID.fullmatch(node_id), node_id
        return [home.parent / node_id for home in self.homes.values()]

    def directories(self, name: str) -> list[str]:
        """Return the directories of the named cgroup, whether or not they exist."""
        return [str(home / name) for home in self.homes.values()]

    def create(self, name: str, launch: Launch) -> list[str]:
        """Create the cgroup with the limits from the launch spec, and return its directories.

        If the kernel rejects a limit, remove the cgroup and raise DriverFailed. The task must not
        start without its limits.
        """
        try:
            return self._create(name, launch)
        except OSError as error:
            self.remove(name)
            text = f"cannot set {error.filename}: {error.strerror}"
            is_transient = error.errno not in (errno.EINVAL, errno.ERANGE)
            raise DriverFailed("limits_not_set", text, transient=is_transient) from error

    def _create(self, name: str, launch: Launch) -> list[str]:
        created = []
        for controller, home in self.homes.items():
            directory = home / name
            directory.mkdir(parents=True, exist_ok=True)
            created.append(str(directory))
            wanted = _settings_v1(launch) if controller else _settings_v2(launch)
            for file, value, is_optional in wanted:
                if file.partition(".")[0] not in (
                    (controller,) if controller else self.controllers
                ):
                    continue
                _write(directory / file, value, is_optional=is_optional)
        self.update_parents()
        return created

    def update_parents(self) -> None:
        """Set the weight and memory.low of the parent cgroups to the totals of their tasks.

        This updates both the node's cgroup and Cube's top-level cgroup. On cgroup v2, a cgroup is
        weighed only against its siblings, and its memory protection is limited to that of its
        ancestors. A failure leaves the old values in place until the next change, and does not stop
        any task.
        """
        if self.version != "2":
            return
        home = self.homes[""]
        with self._parents_lock:
            for parent, tasks in ((home, "*"), (home.parent, "*/*")):
                if "cpu" in self.controllers:
                    total = min(max(_sum(parent, f"{tasks}/cpu.weight"), WEIGHT_MIN), WEIGHT_MAX)
                    _write(parent / "cpu.weight", str(total), is_optional=True)
                if "memory" in self.controllers:
                    total = _sum(parent, f"{tasks}/memory.low")
                    _write(parent / "memory.low", str(total), is_optional=True)

    def leftovers(self) -> Iterator[str]:
        """Yield the names of all of this node's cgroups."""
        names: set[str] = set()
        for home in self.homes.values():
            if home.is_dir():
                names.update(entry.name for entry in os.scandir(home) if entry.is_dir())
        yield from sorted(names)

    def remove(self, name: str) -> None:
        """Remove the named cgroup, unless it still contains processes."""
        remove_cgroups(self.directories(name))
        self.update_parents()

    def remove_homes(self) -> None:
        """Remove the node's own cgroup directories, unless they still contain cgroups."""
        remove_cgroups([str(home) for home in self.homes.values()])

    def pids(self, name: str) -> set[int]:
        return cgroup_pids(self.directories(name))


def none(reason: str) -> Cgroups:
    """Return a Cgroups object that enforces no limits and records the reason."""
    return Cgroups("none", {}, (), reason)


def detect(root: Path, parent: str, node_id: str) -> Cgroups:
    """Detect this host's cgroup support and create the node's directories. Never raise."""
    if (root / "cgroup.controllers").exists():
        return _detect_v2(root, parent, node_id)
    homes = {}
    reason = ""
    for controller in CONTROLLERS:
        if not (root / controller).is_dir():
            reason = reason or f"{root / controller} is not mounted"
            continue
        home = root / controller / parent / node_id
        try:
            home.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            reason = f"cannot create {home}: {error.strerror}"
        else:
            if os.access(home, os.W_OK):
                homes[controller] = home
    if not homes:
        return none(reason or f"{root} is not writable")
    return Cgroups("1", homes, tuple(homes), reason)


def _detect_v2(root: Path, parent: str, node_id: str) -> Cgroups:
    offered = (root / "cgroup.controllers").read_text().split()
    usable = tuple(c for c in CONTROLLERS if c in offered)
    home = root / parent / node_id
    try:
        home.mkdir(parents=True, exist_ok=True)
        # A controller is available in a cgroup only if every ancestor enables it.
        for above in (root, root / parent, home):
            for controller in usable:
                _write(above / "cgroup.subtree_control", f"+{controller}", is_optional=False)
    except OSError as error:
        return none(f"cannot use {home}: {error.strerror}")
    groups = Cgroups("2", {"": home}, usable, "")
    groups.update_parents()  # tasks may have exited while no agent was running
    return groups


def _settings_v1(launch: Launch) -> list[tuple[str, str, bool]]:
    """Return the cgroup v1 settings as (file, value, is_optional).

    A setting is optional if the kernel may lack it, as with swap accounting.
    """
    wanted = []
    if launch.cpu_milli:
        wanted.append(("cpu.shares", str(shares(launch.cpu_milli)), False))
    if launch.cpu_max_milli:
        wanted.append(("cpu.cfs_period_us", str(PERIOD_US), False))
        wanted.append(("cpu.cfs_quota_us", str(quota_us(launch.cpu_max_milli)), False))
    if launch.memory_bytes:
        wanted.append(("memory.soft_limit_in_bytes", str(launch.memory_bytes), True))
    if launch.memory_limit_bytes:
        wanted.append(("memory.limit_in_bytes", str(launch.memory_limit_bytes), False))
        wanted.append(("memory.memsw.limit_in_bytes", str(launch.memory_limit_bytes), True))
    if launch.pids_limit:
        wanted.append(("pids.max", str(launch.pids_limit), False))
    return wanted


def _settings_v2(launch: Launch) -> list[tuple[str, str, bool]]:
    # Set the weight even without a reservation, because the default weight corresponds to a whole
    # core.
    wanted = [("cpu.weight", str(weight(launch.cpu_milli)), False)]
    if launch.cpu_max_milli:
        wanted.append(("cpu.max", f"{quota_us(launch.cpu_max_milli)} {PERIOD_US}", False))
    if launch.memory_bytes:
        wanted.append(("memory.low", str(launch.memory_bytes), True))
    if launch.memory_limit_bytes:
        wanted.append(("memory.max", str(launch.memory_limit_bytes), False))
        wanted.append(("memory.swap.max", "0", True))
    if launch.pids_limit:
        wanted.append(("pids.max", str(launch.pids_limit), False))
    return wanted


def shares(cpu_milli: int) -> int:
    """Return the cgroup v1 CPU shares for a reservation, using 1024 shares per core like Docker."""
    return min(max(cpu_milli * 1024 // 1000, SHARES_MIN), SHARES_MAX)


def weight(cpu_milli: int) -> int:
    """Return the cgroup v2 weight for a reservation.

    As in cgroup v1, a reservation of one core gets the default weight.
    """
    return min(max(round(cpu_milli * WEIGHT_PER_CORE / 1000), WEIGHT_MIN), WEIGHT_MAX)


def quota_us(cpu_max_milli: int) -> int:
    return max(cpu_max_milli * PERIOD_US // 1000, QUOTA_MIN_US)


def _sum(directory: Path, pattern: str) -> int:
    """Add up the numbers in the matching files, tolerating cgroups that vanish meanwhile."""
    total = 0
    with contextlib.suppress(OSError):
        for file in directory.glob(pattern):
            text = read_text(str(file)).strip()
            total += int(text) if text.isdecimal() else 0
    return total


def _write(path: Path, value: str, *, is_optional: bool) -> None:
    try:
        path.write_text(value)
    except OSError as error:
        if not is_optional:  # errors from write() lack the file name, so add it
            raise OSError(error.errno, error.strerror, f"{path} to {value!r}") from error
