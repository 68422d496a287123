"""Run unmodified compose files on three hosts, each with its own engine, and check the result.

A file works if all its groups run, the groups can connect to each other as required, and the
published ports respond on every host.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import resource
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from cube.cli.exits import CommandError
from cube.cli.files.compose import read_compose
from cube.compose.yamltext import yaml_tree
from cube.model.job import JobSpec, Protocol
from cube.model.security.privileges import ALLOW_WORDS, required_privileges
from tests.campaigns.implied import Connection, connections, listening
from tests.campaigns.standins import StandIns
from tests.faults.cluster import FaultCluster
from tests.faults.engines import CHECKOUT, HostsWithEngines
from tests.faults.networks import inside

NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
# specifies which compose file to run when a directory contains several
SELECTOR_FILE = ".campaign-file"
HOSTS = 3
RUN_S = 120
CONNECT_S = 30
# Digests are stripped, because a placeholder image does not have the real image's digest.
_DIGEST = re.compile(rb"@sha256:[0-9a-f]{64}")
_LIMIT = re.compile(rb"\b(soft|hard|nofile): *([0-9]+)")
_LABEL = "node.labels."
# Standard Docker host paths that compose files commonly mount.
_ON_HOSTS = ("/run/docker.sock", "/var/lib/docker/volumes", "/var/lib/docker/containers")
# Host directories that compose files mount. Writes to them are discarded after the test run.
_WRITTEN_TO = ("/etc", "/home", "/media", "/mnt", "/opt", "/srv", "/var/lib")


class Result(msgspec.Struct, kw_only=True):
    """The result of running one compose file.

    `reasons` explains why the file is rejected or does not work, and is empty if it works.
    """

    file: str
    accepted: bool = False
    works: bool = False
    reasons: list[str] = []
    builds: list[str] = []  # services that have `build` but no image
    # whether the compose file works once images are specified for its build-only services
    works_with_images: bool = False
    groups: int = 0
    connections: int = 0
    ports: int = 0
    asks: list[str] = []  # the `allow` permissions that the file needs
    seconds: float = 0


class Stacks:
    """A cluster of three agents with all permissions enabled, for running compose files."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._network = HostsWithEngines(HOSTS)
        environment = {
            "CUBE_DRIVERS_DOCKER_ENABLED": "on",
            "CUBE_DRIVERS_DOCKER_ALLOW": ",".join(ALLOW_WORDS),
            "CUBE_NETWORK_INTERFACE": f"c{os.getpid()}",
        }
        self._cluster = FaultCluster(directory / "agents", self._network, environment)
        (directory / "agents").mkdir()
        try:
            self._cluster.form(HOSTS)
            engines = [self._network.engine(number) for number in range(1, HOSTS + 1)]
            self._engines = [StandIns(engine) for engine in engines]
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._cluster.close()

    def run(self, file: Path) -> Result:
        """Run a copy of the compose file and return the result. The original files are unchanged."""
        started = time.monotonic()
        name = file.parent.name
        directory = self._directory / "files" / name
        shutil.copytree(file.parent, directory, symlinks=True)
        copy = directory / file.name
        files = [copy]
        copy.write_bytes(_adapt_to_machine(copy.read_bytes()))
        result = Result(file=f"{name}/{file.name}")
        result.builds = _services_to_build(copy)
        if result.builds:
            images = {one: {"image": f"{name}-{one}".lower()} for one in result.builds}
            files.append(directory / "images.json.yaml")
            files[1].write_bytes(msgspec.json.encode({"services": images}))
        try:
            spec, configs = _read(files)
        except CommandError as error:
            result.reasons = (error.why or str(error)).splitlines()
            return result
        result.accepted, result.groups = not result.builds, len(spec.groups)
        permissions = {
            word
            for one in spec.groups.values()
            for word in required_privileges(one.docker, one.mounts)
        }
        result.asks = sorted(permissions)
        wanted = connections(spec, configs)
        result.connections = len(wanted)
        made = self._prepare(spec, wanted)
        try:
            result.reasons = self._run_and_check(files, spec, wanted, result)
        finally:
            self._cube(copy, "rm", "-y", spec.name)
            self._on_engines(lambda engine: engine.remove(made))
        result.works_with_images = not result.reasons
        result.works = result.works_with_images and not result.builds
        if result.builds:
            result.reasons.insert(0, f"has images built: {', '.join(result.builds)}")
        result.seconds = round(time.monotonic() - started, 1)
        return result

    def _prepare(self, spec: JobSpec, wanted: list[Connection]) -> list[str]:
        """Create the placeholder images and node labels that the job needs. Return the image names."""
        ports = listening(spec, wanted)

        def make(engine: StandIns) -> None:
            for image, numbers in ports.items():
                groups = [group for group in spec.groups.values() if group.image == image]
                engine.make(image, numbers, groups)

        self._on_engines(make)
        for group in spec.groups.values():
            for one in group.placement.constraints:
                if one.attribute.startswith(_LABEL):
                    label = f"{one.attribute.removeprefix(_LABEL)}={one.value}"
                    self._cube(None, "node", "label", "n1", label)
        return sorted(ports)

    def _on_engines(self, do: Any) -> None:
        with ThreadPoolExecutor(HOSTS) as pool:
            list(pool.map(do, self._engines))

    def _cube(self, file: Path | None, *args: str) -> tuple[int, str]:
        """Run a cube command as the first host's operator, in the compose file's directory.

        Return the exit code and the end of the output.
        """
        first = self._cluster.agents[0]
        environment = {
            "CUBE_ADDR": first.address, "CUBE_DATA_DIR": str(first.directory),
            "PYTHONPATH": str(CHECKOUT), "NO_COLOR": "1",
        }  # fmt: skip
        command = self._network.wrap(1, [sys.executable, "-m", "cube", *args])
        try:
            done = subprocess.run(
                command,
                cwd=file.parent if file else None,
                capture_output=True,
                text=True,
                timeout=RUN_S,
                check=False,
                env=os.environ | environment,
            )
        except subprocess.TimeoutExpired as timeout:
            output = (timeout.stdout or b"").decode()
            return 124, f"not healthy within {RUN_S} s\n{output[-2000:]}"
        return done.returncode, done.stdout[-2000:] + done.stderr[-3000:]

    def _run_and_check(
        self, files: list[Path], spec: JobSpec, wanted: list[Connection], result: Result
    ) -> list[str]:
        """Run the job, and return a list of the problems found."""
        code, output = self._cube(files[0], "run", *(f"--filename={file.name}" for file in files))
        if code:
            _, why = self._cube(files[0], "why", spec.name)
            lines = [line for line in output.splitlines() if not line.startswith("warning:")]
            return [f"cube run: exit {code}", *lines[-12:], *why.splitlines()[:12]]
        deadline = time.monotonic() + CONNECT_S
        while True:
            tasks = self._tasks(spec)
            running = {task["group"] for task in tasks}
            problems = [
                f"{name} does not run"
                for name, group in spec.groups.items()
                if not group.one_shot and name not in running
            ]
            problems += [
                *self._connection_errors(tasks, wanted),
                *self._port_errors(spec, tasks, result),
            ]
            if not problems or time.monotonic() > deadline:
                return problems
            time.sleep(0.5)

    def _tasks(self, spec: JobSpec) -> list[dict[str, Any]]:
        found = self._cluster.agents[0].try_get(f"/v1/tasks?job={spec.name}&limit=1000") or {}
        return [one for one in found.get("items", []) if one["state"] == "running"]

    def _number(self, task: dict[str, Any]) -> int:
        return int(task["node_name"].removeprefix("n"))

    def _connection_errors(
        self, tasks: list[dict[str, Any]], wanted: list[Connection]
    ) -> list[str]:
        problems = []
        for task in tasks:
            places = {f"{one.host} {one.port}" for one in wanted if one.group == task["group"]}
            if not places:
                continue
            script = "\n".join(
                f"nc -w 3 {place} </dev/null >/dev/null 2>&1 || echo {place}"
                for place in sorted(places)
            )
            output = self._engines[self._number(task) - 1].run(task["handle"], script)
            problems += [f"{task['name']} does not reach {line}" for line in output.splitlines()]
        return problems

    def _port_errors(
        self, spec: JobSpec, tasks: list[dict[str, Any]], result: Result
    ) -> Iterator[str]:
        """Yield an error for each published TCP port that is unreachable. UDP is not tested."""
        result.ports = 0
        for name, group in spec.groups.items():
            own = [self._number(task) for task in tasks if task["group"] == name]
            for port in group.ports.values():
                if port.protocol is not Protocol.TCP or not (port.publish or port.host):
                    continue
                result.ports += 1
                for number in range(1, HOSTS + 1) if port.publish else own:
                    if not self._responds(number, port.publish or port.host, port.address):
                        yield f"port {port.publish or port.host} does not answer on n{number}"

    def _responds(self, number: int, port: int, loopback: str) -> bool:
        """Return True if the port answers an HTTP request, as every placeholder image does.

        A successful connection is not enough, because a forwarding rule without a backend could
        accept the connection.
        """
        try:
            if loopback:
                with inside(self._network._namespace(number)):
                    connection = socket.create_connection((loopback, port), 2)
            else:
                connection = self._network.dial(self._network.address(number), port, 2)
            with contextlib.closing(connection):
                connection.sendall(b"GET /passwd HTTP/1.0\r\n\r\n")
                return connection.recv(4) == b"HTTP"
        except OSError:
            return False


def _adapt_to_machine(text: bytes) -> bytes:
    """Adjust compose settings that would not work with the placeholder images or on this machine."""
    text = _LIMIT.sub(_within_limit, _DIGEST.sub(b"", text))
    status = Path("/proc/self/status").read_text()
    rights = int(status.partition("CapBnd:")[2].split()[0], 16)
    # A capability is missing on this machine, so privileged containers cannot start.
    if rights & (rights + 1):
        text = text.replace(b"privileged: true", b"privileged: false")
    return text


def _within_limit(match: re.Match[bytes]) -> bytes:
    """Cap an open-file limit at this machine's hard limit, since Docker cannot exceed it."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    return b"%s: %d" % (match[1], min(int(match[2]), limit))


def _services_to_build(file: Path) -> list[str]:
    """Return the services that have `build` but no image, ignoring those with profiles."""
    tree = yaml_tree(file.read_bytes())
    services = tree.get("services") if isinstance(tree, dict) else None
    found = services.items() if isinstance(services, dict) else ()
    return [
        name
        for name, one in found
        if "build" in one and "image" not in one and "profiles" not in one
    ]


def _read(files: list[Path]) -> tuple[JobSpec, dict[str, str]]:
    """Parse the compose files as `cube run` would, but without printing anything.

    Return the job spec and the text of each config.
    """
    with contextlib.redirect_stderr(io.StringIO()):
        composed = read_compose([(str(file), file.read_bytes()) for file in files])
    texts = {one.ref.name: one.data.decode(errors="replace") for one in composed.to_store}
    return composed.spec, texts


def files_in(directory: Path) -> list[Path]:
    """Return the compose files to run, one from each subdirectory."""
    found = []
    for subdirectory in sorted(path for path in directory.iterdir() if path.is_dir()):
        which = subdirectory / SELECTOR_FILE
        names = (which.read_text().strip(),) if which.exists() else NAMES
        found += [subdirectory / name for name in names if (subdirectory / name).exists()][:1]
    return found


def prepare_machine() -> None:
    """Create the paths that compose files mount, and put overlays on the writable directories.

    Call this only in a private mount namespace.
    """
    with contextlib.suppress(ValueError, OSError):
        limit = int(Path("/proc/sys/fs/nr_open").read_text())
        # Raise the resource limit, as a normal Docker installation does.
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    for top in filter(Path.exists, map(Path, _WRITTEN_TO)):
        layers = {name: Path(f"/run/over{top}", name) for name in ("upperdir", "workdir")}
        for layer in layers.values():
            layer.mkdir(parents=True)
        options = ",".join([f"lowerdir={top}", *(f"{name}={at}" for name, at in layers.items())])
        subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", str(top)], check=True)
    for path in ("/run/netns", "/run/lock", *_ON_HOSTS[1:]):
        Path(path).mkdir(parents=True, exist_ok=True)
    socket.socket(socket.AF_UNIX).bind(_ON_HOSTS[0])


def as_table(results: list[Result]) -> str:
    lines = [f"{'FILE':<52} {'ACCEPTED':<9} {'WORKS':<6} REASON"]
    for one in results:
        reason = one.reasons[0] if one.reasons else ""
        accepted, works = ("yes" if flag else "no" for flag in (one.accepted, one.works))
        lines.append(f"{one.file:<52} {accepted:<9} {works:<6} {reason}"[:200])
    accepts, works, images = (
        sum(getattr(one, what) for one in results)
        for what in ("accepted", "works", "works_with_images")
    )
    lines.append(
        f"{len(results)} files, {accepts} accepted, {works} work; {images} with images built"
    )
    return "\n".join(lines)
