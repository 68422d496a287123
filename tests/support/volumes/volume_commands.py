"""Helpers for unit/volumes/test_volume_commands.py, which other tests use too."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from cube.model import commands as c
from cube.model.lifecycle import Desired, NodeStatus, TaskState
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    OperationStep,
    VolumeSettings,
)
from cube.model.storage.requests import OperationKind, StartVolumeOperation, new_name
from cube.ports.volumes import VolumeSnapshot
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.builders import TERM, World, job_spec
from tests.support.command_line import Done, cube
from tests.support.waiting import until

GIB, HOUR_MS = 1 << 30, 3_600_000
OLD, NEW, FOREIGN = "a" * 64, "b" * 64, "c" * 64
MOUNTS = [
    {"type": "volume", "source": "data", "target": "/data"},
    {"type": "volume", "source": "wal", "target": "/wal"},
    {"type": "bind", "source": "/etc/shop", "target": "/etc/shop", "read_only": True},
]
DB: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": MOUNTS}


@dataclass
class Shop:
    """A cluster in which task shop.db.0 mounts the volumes "data" and "wal" on node n2.

    CLI commands are sent to node n1.
    """

    world: World
    api: Served
    n1: FakeLocalVolumes
    n2: FakeLocalVolumes

    async def run(self, line: str) -> Done:
        return await cube(self.api, f"{line} --timeout 30s")

    async def started(self, line: str) -> tuple[asyncio.Task[Done], StartVolumeOperation]:
        """Start a command in the background and wait until it has begun a volume operation."""
        command = asyncio.create_task(self.run(line))
        await until(lambda: bool(self.world.state.storage.active()) or command.done())
        assert not command.done(), command.result()
        return command, self.world.state.storage.active()[0].request

    def finish(self, request: StartVolumeOperation) -> None:
        """Complete a move or restore, and start the new task."""
        if request.kind is OperationKind.MOVE:
            self.world.do(AdvanceVolumeOperation(request.id, OperationStep.HOLDING))
        self.world.do(AdvanceVolumeOperation(request.id, OperationStep.DONE))
        if new_name(request):
            return
        for task in self.world.state.tasks.values():
            if task.desired is Desired.STOP and not task.ended:
                self.world.report(task, TaskState.COMPLETED, released=True)
        (task,) = self.world.assign(
            "shop", "db", [0], self.world.state.name_of_node(request.target)
        )
        self.world.report(task, TaskState.RUNNING)

    def lose_n2(self) -> None:
        self.world.do(c.SetNodeStatus(TERM, self.world.state.node_names["n2"], NodeStatus.DOWN))

    async def back_up(self) -> Done:
        command, request = await self.started("volume backup data")
        own = self.world.state.storage.data_of(request.source, "data").series
        for backup in self.n1.backups:  # the first backup gives the volumes their own series
            if backup.id != FOREIGN:
                backup.series.update(data=own, wal=own)
        record = BackupRecord(snapshot=NEW, at_ms=self.world.now_ms)
        self.world.do(AdvanceVolumeOperation(request.id, OperationStep.DONE, backup=record))
        return await command


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    world = World()
    world.running(job_spec("shop", db=DB), "n2")
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    own = str(world.state.node_names["n2"])
    backups = [
        VolumeSnapshot(id=id_, at_ms=world.now_ms - hours * HOUR_MS, series={"data": s, "wal": s})
        for id_, hours, s in ((OLD, 5, own), (NEW, 3, own), (FOREIGN, 1, "another"))
    ]
    n1, n2 = FakeLocalVolumes(backups=backups), FakeLocalVolumes({"data": GIB, "wal": GIB})
    async with served(world) as first, served(world, "n2") as second:
        first.shared.volumes, second.shared.volumes = n1, n2
        yield Shop(world, first, n1, n2)
