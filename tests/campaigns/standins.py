"""Images that stand in for those that files name: busybox, and one script under the names of all programs
that the file's commands and checks call."""

from __future__ import annotations

import contextlib
import io
import re
import tarfile
from collections.abc import Iterable
from pathlib import Path

import docker
import docker.errors

from cube.model.job import GroupSpec

BASE = "busybox:latest"
SCRIPT = Path(__file__).with_name("stand-in.sh")
PLACE = "/stand-in"
FOLDER = "/usr/local/sbin"  # first in PATH
ACCOUNTS = ("/etc/passwd", "/etc/group")
PROBES = (
    "curl", "wget", "pg_isready", "psql", "redis-cli", "valkey-cli", "mysql", "mysqladmin", "mariadb",
    "mariadb-admin", "healthcheck.sh", "mongo", "mongosh", "rabbitmq-diagnostics", "rabbitmqctl",
    "bash", "/bin/bash",
)  # fmt: skip
_BUSYBOX = ("/bin", "/sbin", "/usr/bin", "/usr/sbin")
WORKING = "/work"
PAGES = ("index.html", "healthz")  # that checks ask for; the script serves /etc
_CHANGES = [
    f'ENTRYPOINT ["{PLACE}"]',
    f"WORKDIR {WORKING}",
    f"ENV PATH={FOLDER}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
]
# Where a shell expects the name of a program.
_PROGRAM = re.compile(r"(?:^|&&|\|\||[;|(]|\bthen\b|\bdo\b)\s*(?:exec\s+)?([\w./-]+)")
_IN_SHELL = re.compile(r"(?:.*/)?(?:ba)?sh")


def programs(group: GroupSpec) -> set[str]:
    """What the file calls that the image has to have."""
    found = set()
    for words in (group.entrypoint or group.command, *(check.command for check in group.checks)):
        if words and _IN_SHELL.fullmatch(words[0]):
            found |= {name for text in words[1:] for name in _PROGRAM.findall(text)}
        elif words:
            found.add(words[0])
    return {name for name in found if not name.startswith("-") and not name.endswith("/")}


class StandIns:
    """On one engine."""

    def __init__(self, engine: str) -> None:
        self._client = docker.APIClient(base_url=engine, timeout=60)
        made = self._client.create_container(BASE)
        whole = io.BytesIO(b"".join(self._client.export(made["Id"])))
        self._client.remove_container(made["Id"])
        kept = io.BytesIO()
        with tarfile.open(fileobj=whole) as old, tarfile.open(fileobj=kept, mode="w") as new:
            for entry in old.getmembers():
                if f"/{entry.name}" not in ACCOUNTS:  # the engine refuses a tar with two of a name
                    new.addfile(entry, old.extractfile(entry) if entry.isfile() else None)
            self._has = {f"/{name}" for name in new.getnames()}
        self._base = kept.getvalue()

    def make(self, image: str, ports: Iterable[int], groups: Iterable[GroupSpec]) -> None:
        """The engine has the image, for these groups of a job."""
        buffer = io.BytesIO(self._base)
        used = list(groups)
        with tarfile.open(fileobj=buffer, mode="a", format=tarfile.GNU_FORMAT) as tar:
            folder = tarfile.TarInfo("var/spool/cron/crontabs")  # of `crontab`, which files call
            folder.type, folder.mode = tarfile.DIRTYPE, 0o755
            tar.addfile(folder)
            _add(tar, PLACE, SCRIPT.read_bytes(), 0o755)
            _add(tar, f"{PLACE}.ports", " ".join(map(str, sorted(ports))).encode(), 0o644)
            for page in PAGES:
                _add(tar, f"/etc/{page}", b"OK\n", 0o644)
            users = {part for group in used for part in group.user.split(":") if part.isalpha()}
            for number, file in enumerate(ACCOUNTS):
                _add(tar, file, _accounts(users - {"root"}, is_group=bool(number)), 0o644)
            for name in sorted(set(PROBES).union(*map(programs, used))):
                self._link(tar, name, {group.working_dir for group in used})
        name, _, tag = image.rpartition(":") if ":" in image.rsplit("/", 1)[-1] else (image, "", "")
        self._client.import_image_from_data(
            buffer.getvalue(), repository=name, tag=tag or "latest", changes=_CHANGES
        )

    def _link(self, tar: tarfile.TarFile, name: str, folders: set[str]) -> None:
        """The program is the script, unless busybox has it."""
        if name.startswith("/"):
            places = {name} - self._has
        elif "/" in name:
            places = {f"{folder or WORKING}/{name.removeprefix('./')}" for folder in folders}
        elif name not in PROBES and any(f"{at}/{name}" in self._has for at in _BUSYBOX):
            places = set()
        else:
            places = {f"{FOLDER}/{name}"}
        for place in sorted(places):
            entry = tarfile.TarInfo(place.lstrip("/"))
            entry.type, entry.linkname, entry.mode = tarfile.SYMTYPE, PLACE, 0o777
            tar.addfile(entry)

    def remove(self, images: Iterable[str]) -> None:
        """None of them is used any more by the next file."""
        for image in images:
            with contextlib.suppress(docker.errors.APIError):  # a container still ends
                self._client.remove_image(image, force=True)

    def run(self, container: str, script: str) -> str:
        """What it prints in the container."""
        made = self._client.exec_create(container, ["/bin/sh", "-c", script])
        return bytes(self._client.exec_start(made["Id"])).decode()


def _add(tar: tarfile.TarFile, name: str, data: bytes, mode: int) -> None:
    entry = tarfile.TarInfo(name.lstrip("/"))
    entry.size, entry.mode = len(data), mode
    tar.addfile(entry, io.BytesIO(data))


def _accounts(names: Iterable[str], *, is_group: bool) -> bytes:
    lines = ["root:x:0:" if is_group else "root:x:0:0:root:/root:/bin/sh"]
    for number, name in enumerate(sorted(names), 900):
        lines.append(f"{name}:x:{number}:" + ("" if is_group else f"{number}:{name}:/:/bin/sh"))
    return ("\n".join(lines) + "\n").encode()
