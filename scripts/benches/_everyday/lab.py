"""Simulated hosts, each with a stock Docker Engine, and the registry that holds their images."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.faults.networks import CLIENTS, Hosts
from tests.support.programs import ENGINE_CONFIG, ENGINE_PROGRAMS, find_program

ROOT = Path(__file__).resolve().parents[3]
REGISTRY_PORT = 5000
REGISTRY = f"{CLIENTS}:{REGISTRY_PORT}"
APP_IMAGE, PROXY_IMAGE = f"{REGISTRY}/app:1", f"{REGISTRY}/caddy:2"
TIMEOUT_S = 300
ERROR_CHARACTERS_MAX = 1500
_CGROUP = f"everyday-{os.getpid()}"
_ENVIRONMENT = {
    "PATH": os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/sbin"]),
    "PYTHONPATH": str(ROOT),
    "HOME": "/run",  # each host has its own
    "DOCKER_BUILDKIT": "0",
    "LANG": "C.UTF-8",
}
# These reap each other, so their CPU time cannot be told apart.
_CONTAINER_PROGRAMS = re.compile("sh|cat|runc|containerd-shim|docker-init|server|wget")

Usage = defaultdict[str, float]  # by program


def run(*command: str) -> str:
    """Run a command and return its output. Raise OSError if it fails."""
    done = subprocess.run(
        command, capture_output=True, env=_ENVIRONMENT, text=True, timeout=TIMEOUT_S, input=""
    )
    if done.returncode:
        raise OSError(f"{command[-1]}: {(done.stdout + done.stderr)[-ERROR_CHARACTERS_MAX:]}")
    return done.stdout


def wait_until(condition: Callable[[], object], pause_s: float = 0.1) -> None:
    """Wait for the condition to hold. An OSError counts as false."""
    deadline, last_error = time.monotonic() + TIMEOUT_S, None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError as error:
            last_error = error
        time.sleep(pause_s)
    raise TimeoutError(f"timed out after {TIMEOUT_S} s; last error: {last_error}")


def in_parallel[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, items))


def remove_cgroups() -> None:
    """Remove the control groups that the engines have left behind."""
    command = ["find", "/sys/fs/cgroup", "-depth", "-type", "d", "-path", f"*/{_CGROUP}*"]
    subprocess.run([*command, "-delete"], stderr=subprocess.DEVNULL)


class Host:
    """A machine with its own network, processes, /run and /var/lib. It ends with this program."""

    def __init__(self, network: Hosts, number: int, directory: Path) -> None:
        self.address, self.home = network.address(number), directory / f"h{number}"
        self._directory = directory
        self.home.mkdir()
        boot = f"mount -t tmpfs run /run; mount --bind {self.home} /var/lib; hostname h{number}"
        # When `cat` reaches the end of its input, the kernel kills every process of the host.
        command = ["unshare", "-fmpu", "--mount-proc", "sh", "-ec", f"{boot}; echo; cat; exit"]
        self._init = subprocess.Popen(
            network.wrap(number, command), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._init.stdout is not None
        self._init.stdout.readline()
        self._pid = run("pgrep", "-P", str(self._init.pid)).strip()

    def start_engine(self) -> None:
        options = f"--insecure-registry {REGISTRY} --cgroup-parent /{_CGROUP}"
        options += " --config-file daemon.json"
        self.spawn("dockerd", f"env PATH={self._directory}:$PATH dockerd {options}")
        wait_until(lambda: self.run("docker version"))

    def wrap(self, script: str) -> list[str]:
        """Return a command line that runs a shell script on this host."""
        enter = ["nsenter", "-t", self._pid, "-m", "-n", "-p", "-u"]
        return [*enter, "sh", "-ec", f"cd {self._directory}; {script}"]

    def run(self, script: str) -> str:
        return run(*self.wrap(script))

    def spawn(self, name: str, command: str) -> None:
        """Start a daemon, with its output in NAME.log."""
        self.run(f"setsid -f {command} </dev/null >>{self.home}/{name}.log 2>&1")

    def processes(self, *files: str) -> Iterator[tuple[str, ...]]:
        """Yield each process's pid on this host, its command line, and those files from /proc."""
        for path in Path("/proc", self._pid, "root", "proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                command = (path / "cmdline").read_text().replace("\0", " ")
                yield path.name, command, *((path / file).read_text() for file in files)

    def find_pids(self, prefix: str) -> list[str]:
        return [pid for pid, command in self.processes() if command.startswith(prefix)]

    def kill(self) -> None:
        assert self._init.stdin is not None
        self._init.stdin.close()
        self._init.wait()


class Lab:
    """A network of hosts that already have every image. `stack` removes them.

    The registry keeps its files in `images`, so that several labs can share one build.
    """

    def __init__(self, count: int, images: Path, stack: contextlib.ExitStack) -> None:
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everyday-")))
        # Each lab has its own copies, or two labs would share the pages and each count half of them.
        for name in ENGINE_PROGRAMS:
            shutil.copy(find_program(name) or name, self.directory)
        (self.directory / "daemon.json").write_text(json.dumps(ENGINE_CONFIG))
        self.network = stack.enter_context(contextlib.closing(Hosts(count)))
        self.hosts: list[Host] = []
        for number in range(1, count + 1):
            self.hosts.append(Host(self.network, number, self.directory))
            stack.callback(self.hosts[-1].kill)
        self.first, self.last = self.hosts[0], self.hosts[-1]
        in_parallel(Host.start_engine, self.hosts)
        is_built = any(images.iterdir())
        self._start_registry(images, stack)
        if not is_built:
            self._build_images()
        pull = f"docker pull {APP_IMAGE}; docker pull {PROXY_IMAGE}"
        in_parallel(lambda host: host.run(pull), self.hosts)

    def _start_registry(self, images: Path, stack: contextlib.ExitStack) -> None:
        storage = {"filesystem": {"rootdirectory": str(images)}}
        path = self.directory / "registry.yml"
        path.write_text(
            json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}})
        )
        with self.network.outside():
            registry = subprocess.Popen(
                ["docker-registry", "serve", path],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.STDOUT,
            )
        stack.enter_context(registry)
        stack.callback(registry.kill)
        self.wait_for_port(CLIENTS, REGISTRY_PORT)

    def _build_images(self) -> None:
        self.first.run(f"""
            {sys.executable} {ROOT}/scripts/tools/busybox-image
            mkdir -p app/bin proxy/usr/bin
            cc -static -O2 -o app/bin/probe {Path(__file__).with_name("probe.c")}
            cc -static -O2 -o app/bin/server {ROOT}/tests/faults/server.c
            cp {find_program("caddy")} proxy/usr/bin
            cp -L --parents $(ldd /bin/sh | grep -o '/[^ ]*') proxy
            printf 'FROM busybox\\nCOPY . /' | tee app/Dockerfile proxy/Dockerfile
            docker build -t {APP_IMAGE} app; docker build -t {PROXY_IMAGE} proxy
            docker push {APP_IMAGE}; docker push {PROXY_IMAGE}""")

    def wait_for_port(self, address: str, port: int) -> None:
        def connect() -> bool:
            with self.network.dial(address, port, 1):
                return True

        wait_until(connect)

    def cpu_s(self) -> Usage:
        """Return each program's CPU time so far, including that of its ended children."""

        def parse(stat: str) -> float:
            ticks = stat.rpartition(") ")[2].split()[11:15]
            return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

        return self._sum_by_program("stat", parse)

    def written_kib(self) -> Usage:
        return self._sum_by_program("io", lambda text: _sum_field("write_bytes", text) / 1024)

    def memory_mib(self) -> Usage:
        return self._sum_by_program("smaps_rollup", lambda text: _sum_field("Pss", text) / 1024)

    def _sum_by_program(self, file: str, parse: Callable[[str], float]) -> Usage:
        used: Usage = defaultdict(float)
        for host in self.hosts:
            for _, command, name, text in host.processes("comm", file):
                if "cube agent" in command:
                    name = "cube agent"
                elif _CONTAINER_PROGRAMS.match(name):
                    name = "containers and shims"
                used[name.strip()] += parse(text)
        return used


def _sum_field(name: str, text: str) -> int:
    return sum(map(int, re.findall(rf"^{name}: +(\d+)", text, re.MULTILINE)))


def growth(before: Usage, after: Usage, factor: float = 1) -> dict[str, float]:
    """Return the increase of each program's usage times `factor`, largest first."""
    grown = {name: round((value - before[name]) * factor, 2) for name, value in after.items()}
    return {name: grown[name] for name in sorted(grown, key=lambda n: -grown[n]) if grown[name] > 0}
