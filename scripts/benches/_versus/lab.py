"""Simulate hosts with namespaces and cgroups, and measure their processes."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

TICKS = os.sysconf("SC_CLK_TCK")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
TASK_PROGRAMS = ("sleep", "busybox")
CHECK_INTERVAL_S = 10  # Cube's default; Nomad has none
Figures = dict[str, Any]

STEP_TIMEOUT_S = 300.0


class Failed(Exception):
    """A measurement has failed."""


def progress(*words: object) -> None:
    print(time.strftime("%T"), *words, file=sys.stderr, flush=True)


def run(*command: object, **more: Any) -> str:
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, stdin=subprocess.DEVNULL, **more)
    if done.returncode:
        raise Failed(f"{shlex.join(words)}: {(done.stderr or done.stdout).strip()[-400:]}")
    return str(done.stdout)


def until(
    what: str,
    condition: Callable[[], Any],
    interval_s: float = 0.1,
    timeout_s: float = STEP_TIMEOUT_S,
) -> Any:
    """Poll `condition` and return its first true value. Failed requests count as false."""
    end, last = time.monotonic() + timeout_s, ""
    while time.monotonic() < end:
        try:
            if found := condition():
                return found
        except Failed as error:
            last = f" ({error})"
        time.sleep(interval_s)
    raise Failed(f"timed out after {timeout_s:g} s waiting until {what}{last}")


def uptime() -> float:
    """Return the time on the clock that /proc uses for start times."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass(frozen=True)
class Process:
    pid: int
    kind: str  # agent, helper or task
    began: float  # by uptime()
    children_cpu_s: float

    def cpu_s(self) -> float:
        try:
            return time.clock_gettime((~self.pid << 3) | 2) + self.children_cpu_s
        except OSError:
            return 0.0

    def memory_mb(self, field: str = "Pss:") -> float:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{self.pid}/smaps_rollup").read_text().splitlines():
                if line.startswith(field):
                    return int(line.split()[1]) * 1024 / 1e6
        return 0.0


def hierarchies() -> dict[Path, Path]:
    """Map each mounted cgroup hierarchy to the directory of this process's group."""
    own = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    found = {}
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, point, kind, options, *_ = line.split()
        for _, names, group in own:
            if kind == ("cgroup" if names else "cgroup2") and (
                not names or names.split(",")[0] in options.split(",")
            ):
                found[Path(point)] = Path(point + group)
    return found


class Node:
    """A simulated host. Killing its init process makes the kernel kill all its other processes."""

    def __init__(self, home: Path, system: str, number: int) -> None:
        self.name = f"n{number}"
        self.address = f"10.77.0.{number}"
        self.link = f"{system}{number}"
        self.directory = home / self.link
        self.groups = {
            point: own / f"{home.name}-{self.link}" for point, own in hierarchies().items()
        }
        self.process: subprocess.Popen[bytes] | None = None
        self.init = 0
        (self.directory / "var-lib").mkdir(parents=True)
        for group in self.groups.values():
            group.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems"):
                if (group / "tasks").exists() and (group / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
        run("ip", "netns", "add", self.link)
        run("ip", "link", "add", self.link, "type", "veth", "peer", "eth0", "netns", self.link)
        run("ip", "link", "set", self.link, "master", "lab", "up")
        run("ip", "-n", self.link, "address", "add", f"{self.address}/24", "dev", "eth0")
        # Both systems get the same MAC addresses, so that cached ARP entries stay valid.
        run("ip", "-n", self.link, "link", "set", "eth0", "address", f"02:00:00:00:01:{number:02x}")
        for interface in ("lo", "eth0"):
            run("ip", "-n", self.link, "link", "set", interface, "up")

    def boot(self, command: list[str], environment: dict[str, str]) -> None:
        """Create the namespaces. The command starts when release() is called."""
        quote = shlex.quote
        inside = [
            f"hostname {self.name}",
            "mount -t tmpfs tmpfs /run",
            f"mount --bind {quote(str(self.directory / 'var-lib'))} /var/lib",
            *(f"mount --bind {quote(str(group))} {point}" for point, group in self.groups.items()),
            "echo ready",
            "read go",
            f"{shlex.join(command)} >>{quote(str(self.directory / 'agent.log'))} 2>&1 & wait",
        ]
        outside = [
            *(f"echo $$ >{quote(str(group))}/cgroup.procs" for group in self.groups.values()),
            f"exec nsenter --net=/run/netns/{self.link} unshare --mount --uts --cgroup --pid --fork "
            f"--mount-proc --kill-child sh -ec {quote('; '.join(inside))} 2>/dev/null",
        ]
        self.process = subprocess.Popen(
            ["sh", "-ec", "; ".join(outside)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            cwd=self.directory,
            start_new_session=True,
        )
        assert self.process.stdout is not None
        if self.process.stdout.readline() != b"ready\n":
            raise Failed(f"the namespaces of {self.link} could not be created")
        pid = self.process.pid
        self.init = next(other for other, _, fields in all_stats() if int(fields[1]) == pid)
        run("ip", "link", "set", self.link, "up")

    def release(self) -> None:
        assert self.process is not None
        assert self.process.stdin is not None
        self.process.stdin.write(b"\n")
        self.process.stdin.close()

    def kill(self, *, unplugged: bool = False) -> float:
        """Kill the node and return the time. If it is `unplugged`, its connections do not close."""
        pids = [one.pid for one in self.processes() if one.kind == "agent"] + [self.init]
        if unplugged:
            run("ip", "link", "set", self.link, "down")
        moment, self.init = time.monotonic(), 0
        for pid in filter(None, pids):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return moment

    def halt(self) -> None:
        self.kill()
        if self.process is not None:
            self.process.wait()
            assert self.process.stdout is not None
            self.process.stdout.close()
            self.process = None

    def remove(self) -> None:
        self.halt()
        run("ip", "link", "delete", self.link)
        run("ip", "netns", "delete", self.link)

    def processes(self) -> list[Process]:
        found: list[Process] = []
        try:
            namespace = os.readlink(f"/proc/{self.init}/ns/pid")
        except OSError:  # it was killed, or its agent has ended
            return found
        for pid, name, fields in sorted(all_stats(), key=lambda one: (int(one[2][19]), one[0])):
            with contextlib.suppress(OSError):
                if pid != self.init and os.readlink(f"/proc/{pid}/ns/pid") == namespace:
                    kind = "agent" if not found else "task" if name in TASK_PROGRAMS else "helper"
                    children = (int(fields[13]) + int(fields[14])) / TICKS if kind == "agent" else 0
                    found.append(Process(pid, kind, int(fields[19]) / TICKS, children))
        return found

    def cpu_s(self) -> float:
        """Return the CPU time of all processes that have run on this node."""
        for group in self.groups.values():
            with contextlib.suppress(OSError):
                return int((group / "cpuacct.usage").read_text()) / 1e9
            with contextlib.suppress(OSError, IndexError):
                return int((group / "cpu.stat").read_text().split("usage_usec")[1].split()[0]) / 1e6
        return 0.0


def all_stats() -> Iterator[tuple[int, str, list[str]]]:
    """Yield each process's pid, its name, and the remaining fields of /proc/PID/stat."""
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            with contextlib.suppress(OSError):
                head, _, rest = Path(f"/proc/{entry}/stat").read_text().rpartition(")")
                yield int(entry), head.partition("(")[2], rest.split()


def open_lab() -> None:
    """Create the bridge between the nodes. Call this inside the namespaces."""
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "lab", "address", "02:00:00:00:00:01", "type", "bridge")
    run("ip", "address", "add", "10.77.0.254/24", "dev", "lab")
    run("ip", "link", "set", "lab", "up")


def in_namespaces(arguments: list[str]) -> bytes:
    """Run a Python script with `--home DIRECTORY` in new namespaces, and return its output."""
    home = Path(tempfile.mkdtemp(prefix="versus-", dir="/var/tmp"))
    home.chmod(0o755)  # Cube's tasks have accounts of their own
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(143))
    child = subprocess.Popen(
        [
            "unshare",
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
            sys.executable,
            *arguments,
            "--home",
            str(home),
        ],
        env={**os.environ, "PATH": PATH},
        stdout=subprocess.PIPE,
    )
    try:
        return child.communicate()[0]
    finally:
        child.kill()
        child.wait()
        until("the lab's control groups are empty", lambda: remove_groups(home.name), timeout_s=60)
        shutil.rmtree(home)


def remove_groups(prefix: str) -> bool:
    try:
        for own in hierarchies().values():
            for group in own.glob(f"{prefix}-*"):
                for directory, _, _ in os.walk(group, topdown=False):
                    os.rmdir(directory)
    except OSError:
        return False
    return True
