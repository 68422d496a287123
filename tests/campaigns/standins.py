"""Minimal fake images (stand-ins) that replace the images named in compose files.

Each stand-in consists of busybox and one script. Every program called by the compose file's
commands and health checks is a link to that script.
"""

import contextlib
import io
import re
import tarfile
from collections.abc import Collection, Iterable
from pathlib import Path

import docker
import docker.errors

from tests.campaigns.config import Service
from tests.support.engine_exec import exec_output

BASE = "busybox:latest"
SCRIPT = Path(__file__).with_name("stand-in.sh")
SCRIPT_IN_IMAGE = "/stand-in"
FOLDER = "/usr/local/sbin"  # this directory comes first in PATH
ACCOUNTS = ("/etc/passwd", "/etc/group")
PROBES = (
    "curl", "wget", "pg_isready", "psql", "redis-cli", "valkey-cli", "mysql", "mysqladmin", "mariadb",
    "mariadb-admin", "healthcheck.sh", "mongo", "mongosh", "rabbitmq-diagnostics", "rabbitmqctl",
    "bash", "/bin/bash",
)  # fmt: skip
_BUSYBOX = ("/bin", "/sbin", "/usr/bin", "/usr/sbin")
WORKING_DIR = "/work"
# web pages that health checks request; the placeholder script serves them from /etc
PAGES = ("index.html", "healthz")
_CHANGES = [
    f'ENTRYPOINT ["{SCRIPT_IN_IMAGE}"]',
    f"WORKDIR {WORKING_DIR}",
    f"ENV PATH={FOLDER}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
]
# Matches the positions in a shell script where a program name is expected.
_PROGRAM = re.compile(r"(?:^|&&|\|\||[;|(]|\bthen\b|\bdo\b)\s*(?:exec\s+)?([\w./-]+)")
_IN_SHELL = re.compile(r"(?:.*/)?(?:ba)?sh")


def programs(service: Service) -> set[str]:
    """Return the programs that the service's command and health checks call."""
    found = set()
    for argv in (service.entrypoint or service.command, service.check):
        if argv and _IN_SHELL.fullmatch(argv[0]):
            found |= {name for text in argv[1:] for name in _PROGRAM.findall(text)}
        elif argv:
            found.add(argv[0])
    return {name for name in found if not name.startswith("-") and not name.endswith("/")}


class StandIns:
    """A builder of placeholder images on one Docker engine."""

    def __init__(self, engine: str) -> None:
        self._client = docker.APIClient(base_url=engine, timeout=60)
        created = self._client.create_container(BASE)
        exported = io.BytesIO(b"".join(self._client.export(created["Id"])))
        self._client.remove_container(created["Id"])
        filtered = io.BytesIO()
        with tarfile.open(fileobj=exported) as old, tarfile.open(fileobj=filtered, mode="w") as new:
            for entry in old.getmembers():
                # Docker rejects a tar file with duplicate names.
                if f"/{entry.name}" not in ACCOUNTS:
                    new.addfile(entry, old.extractfile(entry) if entry.isfile() else None)
            self._base_paths = {f"/{name}" for name in new.getnames()}
        self._base = filtered.getvalue()

    def make(self, image: str, ports: Collection[int], services: Iterable[Service]) -> None:
        """Import a placeholder image that can run the given services."""
        buffer = io.BytesIO(self._base)
        used = list(services)
        with tarfile.open(fileobj=buffer, mode="a", format=tarfile.GNU_FORMAT) as tar:
            # the `crontab` command needs this directory
            folder = tarfile.TarInfo("var/spool/cron/crontabs")
            folder.type, folder.mode = tarfile.DIRTYPE, 0o755
            tar.addfile(folder)
            _add(tar, SCRIPT_IN_IMAGE, SCRIPT.read_bytes(), 0o755)
            _add(tar, f"{SCRIPT_IN_IMAGE}.ports", " ".join(map(str, sorted(ports))).encode(), 0o644)
            # The answer to any unknown path tells the client which container it has reached.
            _add(tar, f"{SCRIPT_IN_IMAGE}.conf", b"E404:/etc/hostname\n", 0o644)
            for page in PAGES:
                _add(tar, f"/etc/{page}", b"OK\n", 0o644)
            users = {part for one in used for part in one.user.split(":") if part.isalpha()}
            for number, file in enumerate(ACCOUNTS):
                _add(tar, file, _accounts(users - {"root"}, is_group=bool(number)), 0o644)
            for name in sorted(set(PROBES).union(*map(programs, used))):
                self._link(tar, name, {one.working_dir for one in used})
        name, _, tag = image.rpartition(":") if ":" in image.rsplit("/", 1)[-1] else (image, "", "")
        self._client.import_image_from_data(
            buffer.getvalue(),
            repository=name,
            tag=tag or "latest",
            changes=[*_CHANGES, *(f"EXPOSE {port}" for port in ports)],
        )

    def _link(self, tar: tarfile.TarFile, name: str, folders: set[str]) -> None:
        """Link the program name to the placeholder script, unless busybox provides the program."""
        if name.startswith("/"):
            places = {name} - self._base_paths
        elif "/" in name:
            places = {f"{folder or WORKING_DIR}/{name.removeprefix('./')}" for folder in folders}
        elif name not in PROBES and any(f"{at}/{name}" in self._base_paths for at in _BUSYBOX):
            places = set()
        else:
            places = {f"{FOLDER}/{name}"}
        for place in sorted(places):
            entry = tarfile.TarInfo(place.lstrip("/"))
            entry.type, entry.linkname, entry.mode = tarfile.SYMTYPE, SCRIPT_IN_IMAGE, 0o777
            tar.addfile(entry)

    def remove(self, images: Iterable[str]) -> None:
        """Remove the images, so that the next compose file does not reuse them."""
        for image in images:
            # removal can fail if a container is still stopping
            with contextlib.suppress(docker.errors.APIError):
                self._client.remove_image(image, force=True)

    def run(self, container: str, script: str) -> str:
        """Run a shell script in the container as root, and return its output or the engine's error."""
        try:
            created = self._client.exec_create(container, ["/bin/sh", "-c", script], user="0")
            return exec_output(self._client, created["Id"]).decode(errors="replace")
        except docker.errors.APIError as error:
            return str(error)


def _add(tar: tarfile.TarFile, name: str, data: bytes, mode: int) -> None:
    entry = tarfile.TarInfo(name.lstrip("/"))
    entry.size, entry.mode = len(data), mode
    tar.addfile(entry, io.BytesIO(data))


def _accounts(names: Iterable[str], *, is_group: bool) -> bytes:
    lines = ["root:x:0:" if is_group else "root:x:0:0:root:/root:/bin/sh"]
    for number, name in enumerate(sorted(names), 900):
        lines.append(f"{name}:x:{number}:" + ("" if is_group else f"{number}:{name}:/:/bin/sh"))
    return ("\n".join(lines) + "\n").encode()
