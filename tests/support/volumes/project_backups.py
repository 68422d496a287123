"""Helpers for unit/volumes/test_project_backups.py, which other tests use too."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from cube.data.volumes.sets import set_or_alone
from cube.model import commands as c
from cube.model.job import (
    DriverName,
    JobSpec,
    RestartCondition,
    RestartPolicy,
    VolumeOptions,
)
from cube.model.lifecycle import NodeStatus
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.storage.operations import (
    VolumeSettings,
)
from cube.model.storage.requests import StartProjectOperation, StartVolumeOperation
from cube.ports.volumes import VolumeSnapshot, WalSpan
from cube.volumes.core.backup_schedule import command_for
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import Served, served
from tests.support.builders import group, job
from tests.support.command_line import cube
from tests.support.volume_operations import (
    advance,
    assign_standby,
    data_on,
    volumes,
)

DB = "shop_db"
FILES = "shop.files"
NEVER = RestartPolicy(policy=RestartCondition.NEVER)


def shop(*more: str, name: str = "shop", **options: VolumeOptions) -> JobSpec:
    docker = {"driver": DriverName.DOCKER}
    groups = {
        "db": group(
            image="db", mounts=volumes(f"{name}_db"), env={"PGDATA": f"/{name}_db"}, **docker
        ),
        "web": group(
            image="web", mounts=volumes(f"{name}.files", *more), depends_on=("db",), **docker
        ),
        "cache": group(image="cache", **docker),
    }
    return job(name, groups, volumes=options, max_loss_ms=60_000)


class Shop(Cluster):
    """A project on "a". Its files were backed up 20 s after `origin_ms`, and its WAL reaches 50 s."""

    api_node = "b"

    def __init__(self, spec: JobSpec | None = None) -> None:
        super().__init__("a", "b", "c")
        self.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
        self.do(ChangeApp("shop", AppAction.GRANT, ("registry=local",)))
        self.down("b")
        self.down("c")
        self.submit(spec or shop())
        self.roll()
        self.down("b", NodeStatus.READY)
        self.down("c", NodeStatus.READY)
        assign_standby(self, "a", "b", DB)
        self.origin_ms = self.now_ms
        self.backups = [self.backup("d", DB, 10, 50), self.backup("f", FILES, 20)]
        self.now_ms += 100_000

    def backup(self, id_: str, name: str, at_s: int, wal_s: int = 0, **more: Any) -> VolumeSnapshot:
        at_ms = self.origin_ms + at_s * 1000
        wal = WalSpan(at_ms + 2000, self.origin_ms + wal_s * 1000) if wal_s else WalSpan()
        return VolumeSnapshot(id=id_ * 64, at_ms=at_ms, series={name: "id-a"}, wal=wal, **more)

    @contextlib.asynccontextmanager
    async def api(self) -> AsyncIterator[Served]:
        async with served(self, self.api_node) as api:
            ordered = sorted(self.backups, key=lambda backup: backup.at_ms)
            api.shared.volumes = FakeLocalVolumes(backups=ordered)
            yield api

    async def begin(self, line: str) -> str:
        """Run a volume command whose client gives up at once, and return its messages."""
        async with self.api() as api:
            return (await cube(api, f"volume {line} --timeout 1s")).err

    def parts(self) -> dict[str, Any]:
        return {part.request.names[0]: part.request for part in self.state.storage.active()}

    def finish(self) -> None:
        assert self.parts()
        for part in self.parts().values():
            advance(self, "done", part.id)

    def copies(self) -> list[str]:
        return [data_on(self, "a", name).engine_name for name in (DB, FILES)]

    def groups(self, name: str = "shop") -> set[str]:
        return {task.group for task in self.state.tasks.values() if task.live and task.job == name}

    def scheduled(self, name: str) -> StartVolumeOperation | StartProjectOperation:
        due = set_or_alone(self.state, self.node("a"), name)
        return command_for(self.state, due, f"backup{self.state.index}")
