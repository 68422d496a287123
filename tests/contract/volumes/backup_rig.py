"""The adapters that one node uses for backups, and helpers that fill and compare volumes."""

import os
import secrets
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from cube.drivers.docker.engine.engine import Engine
from cube.host.system_clock import SystemClock
from cube.volumes.adapters.freezer import Freezer
from cube.volumes.adapters.mirror import MirrorProcess
from cube.volumes.adapters.staging import EngineStaging
from cube.volumes.adapters.toolbox import Toolbox
from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk
from tests.contract.docker_rig import IMAGE, DockerRig

PATIENCE_MS = 120_000


class BackupRig:
    def __init__(self, rig: DockerRig, engine: Engine, home: Path) -> None:
        self.rig, self.client = rig, rig.client
        self.journal = home / "frozen"
        self.toolbox = Toolbox(engine, rig.cluster_id, rig.node_id)
        self.disk = EngineVolumeDisk(self.toolbox)
        self.freezer = Freezer(self.toolbox, self.journal)
        self.staging = EngineStaging(
            toolbox=self.toolbox,
            disk=self.disk,
            freezer=self.freezer,
            clock=SystemClock(),
            node_id=rig.node_id,
        )

    async def new_volume(self, prefix: str = "") -> str:
        name = f"{prefix}test-{secrets.token_hex(4)}"
        await self.disk.create(name)
        return name

    def path(self, volume: str) -> Path:
        return Path(self.client.inspect_volume(volume)["Mountpoint"])

    def start(
        self,
        script: str = "sleep 1000",
        *,
        volume: str = "",
        task: str = "task",
        image: str = IMAGE,
    ) -> str:
        """Start a task's container, with the volume at /data, and return its id."""
        binds = [f"{volume}:/data"] if volume else []
        created = self.client.create_container(
            image,
            ["sh", "-c", script],
            environment=["LD_LIBRARY_PATH=/lib"],
            labels={"cube.cluster": self.rig.cluster_id, "cube.task": task},
            host_config=self.client.create_host_config(binds=binds, network_mode="none"),
        )
        self.client.start(created["Id"])
        return str(created["Id"])

    def status(self, container: str) -> str:
        return str(self.client.inspect_container(container)["State"]["Status"])


def plant_odd_files(root: Path) -> None:
    """Fill a volume with every kind of file that a task can create."""
    (root / "private").mkdir()
    for name in ("private/data", "-rf", "new\nline", "a b*", os.fsdecode(b"\xff\xfe")):
        (root / name).write_bytes(secrets.token_bytes(5000))
    os.chown(root / "private/data", 70, 71)
    (root / "private/data").chmod(0o4750)
    os.setxattr(root / "private/data", "user.note", b"kept")
    os.link(root / "private/data", root / "twin")
    (root / "escape").symlink_to("/etc")
    os.mkfifo(root / "fifo")
    os.mknod(root / "device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    for directory in (root / "private", root):
        os.chown(directory, 999, 998)
        directory.chmod(0o2700)


def describe(root: Path) -> dict[str, tuple[object, ...]]:
    """Return the properties that a backup must preserve, for each file and the root directory."""
    found: dict[str, tuple[object, ...]] = {}
    for path in (root, *root.rglob("*")):
        info = path.lstat()
        content: object = info.st_rdev
        if stat.S_ISREG(info.st_mode):
            content = path.read_bytes(), info.st_nlink
        elif stat.S_ISLNK(info.st_mode):
            content = path.readlink()
        names = os.listxattr(path, follow_symlinks=False)
        attributes = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
        found[str(path.relative_to(root))] = (
            *(info.st_mode, info.st_uid, info.st_gid, info.st_mtime_ns),
            *(attributes, content),
        )
    return found


def force_freezes(
    monkeypatch: pytest.MonkeyPatch, while_frozen: Callable[[], Awaitable[object]]
) -> None:
    """Make every capture need a freeze, as a busy database does."""
    call = MirrorProcess.call

    async def hooked(mirror: MirrorProcess, *command: object, **options: Any) -> Any:
        if command == ("capture", False):
            return False
        if command == ("capture", True):
            await while_frozen()
        return await call(mirror, *command, **options)

    monkeypatch.setattr(MirrorProcess, "call", hooked)
