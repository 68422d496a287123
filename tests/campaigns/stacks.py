"""Run unmodified compose files on three hosts, each with its own engine, and check the result.

The expectations come from Docker Compose. `probes` checks them before and after a restart.
"""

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
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from cube.cli.exits import CommandError
from cube.cli.files.compose import read_compose
from cube.model.network.ingress import INGRESS_JOB
from cube.model.security.privileges import ALLOW_WORDS, required_privileges
from tests.campaigns import expected
from tests.campaigns.config import InvalidProjectError, Project, read_project
from tests.campaigns.implied import Connection, connections, listening
from tests.campaigns.probes import Container, Probes
from tests.campaigns.standins import StandIns
from tests.faults.cluster import FaultCluster
from tests.faults.engines import CHECKOUT, HostsWithEngines
from tests.faults.traffic.proxies import IMAGE, import_proxy

NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
# specifies which compose file to run when a directory contains several
SELECTOR_FILE = ".campaign-file"
HOSTS = 3
RUN_S = 120
CONNECT_S = 30
# Digests are stripped, because a placeholder image does not have the real image's digest.
_DIGEST = re.compile(rb"@sha256:[0-9a-f]{64}")
_LIMIT = re.compile(rb"\b(soft|hard|nofile): *([0-9]+)")
_LABEL = re.compile(r"node\.labels\.([^\s=!]+)\s*==\s*(\S+)")
# bounds on the configuration files that are searched for host names
_FILES_MAX = 32
_FILE_MAX_BYTES = 512 * 1024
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
    checked: dict[str, int] = {}  # the number of expectations of each kind
    unchecked: list[str] = []  # writable mounts that the campaign must not write to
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
            for engine in engines:
                import_proxy(engine)
            code, output = self._cube(None, "cluster", "settings", f"ingress_image={IMAGE}")
            assert code == 0, output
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
        copy.write_bytes(_adapt_to_machine(copy.read_bytes()))
        result = Result(file=f"{name}/{file.name}")
        try:
            files, result.builds = _with_images(copy)
            project = read_project(files)
            result.asks = _permissions(files)
        except InvalidProjectError as error:
            result.reasons = [f"Docker Compose rejects the file: {error}"]
            return result
        except CommandError as error:
            result.reasons = (error.why or str(error)).splitlines()
            return result
        result.accepted = not result.builds
        wanted = connections(project, _configuration_texts(project, directory))
        mounts = []
        for mount in expected.mounts(project):
            if _is_disposable(mount.source, directory):
                mounts.append(mount)
            elif mount.writable:
                result.unchecked.append(f"{mount.service}: {mount.source}")
        probes = Probes(self._network, self._engines, project, wanted, mounts)
        result.checked = probes.counts()
        made = self._prepare(project, wanted)
        try:
            result.reasons = self._run_and_check(files, project, probes)
        finally:
            # The proxy would otherwise keep ports 80 and 443 from the next project.
            for job in (_in_cube(project.name), INGRESS_JOB):
                self._cube(copy, "rm", "-y", job)
            self._on_engines(lambda engine: engine.remove(made))
        result.works_with_images = not result.reasons
        result.works = result.works_with_images and not result.builds
        if result.builds:
            result.reasons.insert(0, f"has images built: {', '.join(result.builds)}")
        result.seconds = round(time.monotonic() - started, 1)
        return result

    def _prepare(self, project: Project, wanted: list[Connection]) -> list[str]:
        """Create the project's placeholder images and node labels. Return the image names."""
        ports = listening(project, wanted)
        services = project.services.values()

        def make(engine: StandIns) -> None:
            for image, numbers in ports.items():
                engine.make(image, numbers, [one for one in services if one.image == image])

        self._on_engines(make)
        for service in services:
            for key, value in _LABEL.findall(" ".join(service.deploy.placement.constraints)):
                self._cube(None, "node", "label", "n1", f"{key}={value}")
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

    def _run_and_check(self, files: list[Path], project: Project, probes: Probes) -> list[str]:
        """Run the project, write to its mounts and restart it. Return the problems found."""
        job = _in_cube(project.name)
        options = [f"--filename={file.name}" for file in files]
        if failure := self._deploy(files[0], job, "run", *options):
            return failure
        problems = _until_none(lambda: probes.problems(self._containers(project)))
        old = self._containers(project)
        markers, unwritten = probes.write(old)
        if problems or unwritten:
            return problems + unwritten
        if failure := self._deploy(files[0], job, "restart", job):
            return failure

        def after_restart() -> list[str]:
            new = self._containers(project)
            kept = [f"{one.name} has its old container" for one in new if one in old]
            return kept or probes.problems(new)

        problems = _until_none(after_restart) + probes.lost(self._containers(project), markers)
        return [f"after a restart, {problem}" for problem in problems]

    def _deploy(self, file: Path, job: str, *args: str) -> list[str]:
        """Run a command that waits for the job. Return its explanation if it fails."""
        code, output = self._cube(file, *args)
        if not code:
            return []
        _, why = self._cube(file, "why", job)
        lines = [line for line in output.splitlines() if not line.startswith(("warning:", "note:"))]
        return [f"cube {args[0]}: exit {code}", *lines[-12:], *why.splitlines()[:12]]

    def _containers(self, project: Project) -> list[Container]:
        """Return the running containers of the services that should keep running."""
        path = f"/v1/tasks?job={_in_cube(project.name)}&limit=1000"
        tasks = (self._cluster.agents[0].try_get(path) or {}).get("items", [])
        return [
            Container(service, task["name"], int(task["node_name"][1:]), task["handle"])
            for service in project.replicas
            for task in tasks
            if task["group"] == _in_cube(service) and task["state"] == "running"
        ]


def _in_cube(name: str) -> str:
    """Return the name of the job or group for a project or service."""
    return re.sub("[^a-z0-9-]+", "-", name.lower()).strip("-")


def _until_none(problems: Callable[[], list[str]]) -> list[str]:
    """Poll until there are no problems. Return those that remain after CONNECT_S."""
    deadline = time.monotonic() + CONNECT_S
    while (found := problems()) and time.monotonic() < deadline:
        time.sleep(0.5)
    return found


def _is_disposable(source: str, directory: Path) -> bool:
    """Return True if what is written to a mount's source is discarded after the campaign."""
    return not source.startswith("/") or expected.is_below(
        os.path.realpath(source), (str(directory), *_WRITTEN_TO)
    )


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


def _with_images(file: Path) -> tuple[list[Path], list[str]]:
    """Give an image to each service that only has `build`, in an override file.

    Return the files to run and the names of those services.
    """
    builds = [name for name, one in read_project([file]).services.items() if not one.image]
    if not builds:
        return [file], []
    images = {one: {"image": f"{file.parent.name}-{one}".lower()} for one in builds}
    override = file.with_name("images.json.yaml")
    override.write_bytes(msgspec.json.encode({"services": images}))
    return [file, override], builds


def _permissions(files: list[Path]) -> list[str]:
    """Return the `allow` permissions that the files need. Raise CommandError if Cube rejects them."""
    with contextlib.redirect_stderr(io.StringIO()):
        composed = read_compose([(str(file), file.read_bytes()) for file in files])
    groups = composed.spec.groups.values()
    return sorted({word for one in groups for word in required_privileges(one.docker, one.mounts)})


def _configuration_texts(project: Project, directory: Path) -> dict[str, list[str]]:
    """Return the text of each service's configs, and of the project files that it mounts."""
    found = {}
    for name, service in project.services.items():
        configs = [project.configs[one["source"]] for one in service.configs]
        sources = [one.source for one in service.volumes] + [one.get("file", "") for one in configs]
        tops = [Path(one) for one in sources if expected.is_below(one, [str(directory)])]
        files = [path for top in tops for path in (top, *sorted(top.rglob("*"))) if path.is_file()]
        found[name] = [one.get("content", "") for one in configs] + [
            file.read_text(errors="replace")
            for file in files[:_FILES_MAX]
            if file.stat().st_size <= _FILE_MAX_BYTES
        ]
    return found


def exit_code(results: list[Result]) -> int:
    """Return 0 if at least one file ran and none had a problem, or else 1."""
    return 0 if results and all(one.works_with_images for one in results) else 1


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
        accepted, worked = ("yes" if flag else "no" for flag in (one.accepted, one.works))
        lines.append(f"{one.file:<52} {accepted:<9} {worked:<6} {reason}"[:200])
    accepts, works, images = (
        sum(getattr(one, what) for one in results)
        for what in ("accepted", "works", "works_with_images")
    )
    lines.append(
        f"{len(results)} files, {accepts} accepted, {works} work; {images} with images built"
    )
    return "\n".join(lines)
