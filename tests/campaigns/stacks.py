"""Runs compose files as they stand on three hosts, each with an engine of its own, and sees what works:
all groups run, connect to what the file implies, and published ports answer on every host."""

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
from cube.model.security.privileges import ALLOW_WORDS, asks
from tests.campaigns.implied import Connection, connections, listening
from tests.campaigns.standins import StandIns
from tests.faults.cluster import FaultCluster
from tests.faults.engines import CHECKOUT, HostsWithEngines
from tests.faults.networks import inside

NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
WHICH = ".campaign-file"  # beside others: the name of the one to run
HOSTS = 3
RUN_S = 120
CONNECT_S = 30
# A stand-in has no digest of the image it stands in for.
_DIGEST = re.compile(rb"@sha256:[0-9a-f]{64}")
_LIMIT = re.compile(rb"\b(soft|hard|nofile): *([0-9]+)")
_LABEL = "node.labels."
# What every host with Docker has, and files mount.
_ON_HOSTS = ("/run/docker.sock", "/var/lib/docker/volumes", "/var/lib/docker/containers")
# Where files have directories of their hosts. What is written there is gone with the campaign.
_WRITTEN_TO = ("/etc", "/home", "/media", "/mnt", "/opt", "/srv", "/var/lib")


class Result(msgspec.Struct, kw_only=True):
    """Of one file. `reasons`: why it is not accepted or does not work; empty when it does."""

    file: str
    accepted: bool = False
    works: bool = False
    reasons: list[str] = []
    builds: list[str] = []  # services without an image: those that the file has built
    works_with_images: bool = False  # when such services are given one
    groups: int = 0
    connections: int = 0
    ports: int = 0
    asks: list[str] = []  # words of `allow`
    seconds: float = 0


class Stacks:
    """Three agents that allow everything, and what runs on them."""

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
        """`file` and what lies beside it stay as they are."""
        began = time.monotonic()
        name = file.parent.name
        place = self._directory / "files" / name
        shutil.copytree(file.parent, place, symlinks=True)
        copy = place / file.name
        files = [copy]
        copy.write_bytes(_as_can_be_had(copy.read_bytes()))
        result = Result(file=f"{name}/{file.name}")
        result.builds = _built(copy)
        if result.builds:
            images = {one: {"image": f"{name}-{one}".lower()} for one in result.builds}
            files.append(place / "images.json.yaml")
            files[1].write_bytes(msgspec.json.encode({"services": images}))
        try:
            spec, configs = _read(files)
        except CommandError as error:
            result.reasons = (error.why or str(error)).splitlines()
            return result
        result.accepted, result.groups = not result.builds, len(spec.groups)
        asked = {word for one in spec.groups.values() for word in asks(one.docker, one.mounts)}
        result.asks = sorted(asked)
        wanted = connections(spec, configs)
        result.connections = len(wanted)
        made = self._prepare(spec, wanted)
        try:
            result.reasons = self._try(files, spec, wanted, result)
        finally:
            self._cube(copy, "rm", "-y", spec.name)
            self._on_engines(lambda engine: engine.remove(made))
        result.works_with_images = not result.reasons
        result.works = result.works_with_images and not result.builds
        if result.builds:
            result.reasons.insert(0, f"has images built: {', '.join(result.builds)}")
        result.seconds = round(time.monotonic() - began, 1)
        return result

    def _prepare(self, spec: JobSpec, wanted: list[Connection]) -> list[str]:
        """Each engine has the images; nodes have the labels that the file asks for."""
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

    def _cube(self, file: Path | None, *words: str) -> tuple[int, str]:
        """On the first host, as its operator, beside the file. Exit code, and what it said of errors."""
        first = self._cluster.agents[0]
        environment = {
            "CUBE_ADDR": first.where, "CUBE_DATA_DIR": str(first.directory),
            "PYTHONPATH": str(CHECKOUT), "NO_COLOR": "1",
        }  # fmt: skip
        command = self._network.wrap(1, [sys.executable, "-m", "cube", *words])
        try:
            done = subprocess.run(
                command, cwd=file.parent if file else None, capture_output=True, text=True,
                timeout=RUN_S, check=False, env=os.environ | environment,
            )  # fmt: skip
        except subprocess.TimeoutExpired as late:
            said = (late.stdout or b"").decode()
            return 124, f"not healthy within {RUN_S} s\n{said[-2000:]}"
        return done.returncode, done.stdout[-2000:] + done.stderr[-3000:]

    def _try(
        self, files: list[Path], spec: JobSpec, wanted: list[Connection], result: Result
    ) -> list[str]:
        """What does not work."""
        code, said = self._cube(files[0], "run", *(f"--filename={file.name}" for file in files))
        if code:
            _, why = self._cube(files[0], "why", spec.name)
            lines = [line for line in said.splitlines() if not line.startswith("warning:")]
            return [f"cube run: exit {code}", *lines[-12:], *why.splitlines()[:12]]
        deadline = time.monotonic() + CONNECT_S
        while True:
            tasks = self._tasks(spec)
            running = {task["group"] for task in tasks}
            bad = [
                f"{name} does not run" for name, group in spec.groups.items()
                if not group.one_shot and name not in running
            ]  # fmt: skip
            bad += [*self._unconnected(tasks, wanted), *self._unanswered(spec, tasks, result)]
            if not bad or time.monotonic() > deadline:
                return bad
            time.sleep(0.5)

    def _tasks(self, spec: JobSpec) -> list[dict[str, Any]]:
        found = self._cluster.agents[0].try_get(f"/v1/tasks?job={spec.name}&limit=1000") or {}
        return [one for one in found.get("items", []) if one["state"] == "running"]

    def _number(self, task: dict[str, Any]) -> int:
        return int(task["node_name"].removeprefix("n"))

    def _unconnected(self, tasks: list[dict[str, Any]], wanted: list[Connection]) -> list[str]:
        bad = []
        for task in tasks:
            places = {f"{one.host} {one.port}" for one in wanted if one.group == task["group"]}
            if not places:
                continue
            asking = "\n".join(
                f"nc -w 3 {place} </dev/null >/dev/null 2>&1 || echo {place}"
                for place in sorted(places)
            )
            said = self._engines[self._number(task) - 1].run(task["handle"], asking)
            bad += [f"{task['name']} does not reach {line}" for line in said.splitlines()]
        return bad

    def _unanswered(
        self, spec: JobSpec, tasks: list[dict[str, Any]], result: Result
    ) -> Iterator[str]:
        """Published ports that do not answer from outside. Those of UDP are not asked."""
        result.ports = 0
        for name, group in spec.groups.items():
            own = [self._number(task) for task in tasks if task["group"] == name]
            for port in group.ports.values():
                if port.protocol is not Protocol.TCP or not (port.publish or port.host):
                    continue
                result.ports += 1
                for number in range(1, HOSTS + 1) if port.publish else own:
                    if not self._answers(number, port.publish or port.host, port.address):
                        yield f"port {port.publish or port.host} does not answer on n{number}"

    def _answers(self, number: int, port: int, loopback: str) -> bool:
        """HTTP, as every stand-in speaks it: a rule alone that leads nowhere could accept."""
        try:
            if loopback:
                with inside(self._network._namespace(number)):
                    made = socket.create_connection((loopback, port), 2)
            else:
                made = self._network.dial(self._network.address(number), port, 2)
            with contextlib.closing(made):
                made.sendall(b"GET /passwd HTTP/1.0\r\n\r\n")
                return made.recv(4) == b"HTTP"
        except OSError:
            return False


def _as_can_be_had(text: bytes) -> bytes:
    """What neither the images nor this machine have is not asked for."""
    text = _LIMIT.sub(_within_limit, _DIGEST.sub(b"", text))
    status = Path("/proc/self/status").read_text()
    rights = int(status.partition("CapBnd:")[2].split()[0], 16)
    if rights & (rights + 1):  # one is missing: nobody here can give a container all
        text = text.replace(b"privileged: true", b"privileged: false")
    return text


def _within_limit(match: re.Match[bytes]) -> bytes:
    """Where this machine lets nobody raise its own limit of open files, its engines cannot either."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    return b"%s: %d" % (match[1], min(int(match[2]), most))


def _built(file: Path) -> list[str]:
    """Services without an image, of those that always run."""
    tree = yaml_tree(file.read_bytes())
    services = tree.get("services") if isinstance(tree, dict) else None
    found = services.items() if isinstance(services, dict) else ()
    return [
        name for name, one in found
        if "build" in one and "image" not in one and "profiles" not in one
    ]  # fmt: skip


def _read(files: list[Path]) -> tuple[JobSpec, dict[str, str]]:
    """As `cube run` reads them, without what it says; and the text of each config."""
    with contextlib.redirect_stderr(io.StringIO()):
        composed = read_compose([(str(file), file.read_bytes()) for file in files])
    texts = {one.ref.name: one.data.decode(errors="replace") for one in composed.to_store}
    return composed.spec, texts


def files_in(directory: Path) -> list[Path]:
    """One of each directory in it."""
    found = []
    for place in sorted(path for path in directory.iterdir() if path.is_dir()):
        which = place / WHICH
        names = (which.read_text().strip(),) if which.exists() else NAMES
        found += [place / name for name in names if (place / name).exists()][:1]
    return found


def prepare_machine() -> None:
    """It has what files mount of hosts with Docker, and keeps nothing of what they do to it. Call it where
    mounts are this process's own."""
    with contextlib.suppress(ValueError, OSError):
        most = int(Path("/proc/sys/fs/nr_open").read_text())
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # as engines are started elsewhere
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
        accepted, works = ("yes" if is_so else "no" for is_so in (one.accepted, one.works))
        lines.append(f"{one.file:<52} {accepted:<9} {works:<6} {reason}"[:200])
    accepts, works, images = (
        sum(getattr(one, what) for one in results)
        for what in ("accepted", "works", "works_with_images")
    )
    lines.append(
        f"{len(results)} files, {accepts} accepted, {works} work; {images} with images built"
    )
    return "\n".join(lines)
