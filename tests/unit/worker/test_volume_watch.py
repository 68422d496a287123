"""Tests for the loop that reports the anonymous volumes to which tasks have written."""

import asyncio
from collections.abc import Collection
from typing import Any

import pytest

from cube.data.volumes.task_volumes import mounted_by
from cube.model import commands as c
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import TaskId
from cube.model.lifecycle import TaskState
from cube.model.outcome import Rejected, RejectReason
from cube.model.storage.operations import Contents
from cube.ports.cluster import Proposed
from cube.ports.volumes import AnonymousVolume, FoundVolume
from cube.worker.volume_watch import POLL_S_MAX, VolumeWatch
from tests.fakes.scheduler_cluster import Cluster
from tests.support.scheduler.anonymous_volumes import deployed, mounted, shop, task_of
from tests.support.virtual_time import VirtualClock, run_virtual

KEPT = {"/data": 64 * "a"}


class Node:
    """A node whose one task has a volume at /data. It acts as the watch's driver and log."""

    def __init__(self, **changes: Any) -> None:
        self.cluster = deployed(Cluster("a"), shop(**changes))
        self.task = task_of(self.cluster)
        self.is_written = False
        self.target = "/data"
        self.paths = {"/data"}
        self.looks = self.proposals = 0
        self.trouble: Exception | Rejected | None = None
        drivers: Any = {"docker": self}
        self.watch = VolumeWatch(
            self.task.node_id, self.cluster, drivers, self.propose, VirtualClock()
        )

    async def anonymous_volumes(
        self, task_ids: Collection[TaskId]
    ) -> dict[TaskId, list[AnonymousVolume]]:
        self.looks += 1
        if isinstance(self.trouble, DriverFailed):
            raise self.trouble
        volume = AnonymousVolume(self.target, KEPT["/data"], self.is_written)
        return {self.task.id: [] if mounted(self.cluster, self.task) else [volume]}

    async def volume_paths(self, task_ids: Collection[TaskId]) -> dict[TaskId, set[str]]:
        return dict.fromkeys(task_ids, self.paths)

    async def volume_contents(self, names: Collection[str]) -> dict[str, FoundVolume]:
        return dict.fromkeys(names, FoundVolume(Contents.FILLED))

    async def unchanged_volumes(self, names: Collection[str]) -> set[str]:
        return set()

    async def propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        self.proposals += 1
        if isinstance(self.trouble, Exception):
            raise self.trouble
        return Proposed(outcome=self.trouble or self.cluster.do(body), index=0)

    async def watch_for(self, seconds: float) -> None:
        loop = asyncio.create_task(self.watch.run())
        await asyncio.sleep(seconds)
        assert not loop.done()
        loop.cancel()


def test_first_write_is_reported_soon_and_the_task_is_then_left_alone() -> None:
    node = Node()

    async def main() -> None:
        asyncio.get_running_loop().call_later(60, setattr, node, "is_written", True)
        await node.watch_for(60 + POLL_S_MAX + 0.1)
        assert (mounted(node.cluster), node.proposals) == (KEPT, 1)
        await node.watch_for(10)
        before = node.looks, node.proposals
        await node.watch_for(60)
        assert (node.looks, node.proposals) == before

    run_virtual(main())


def test_scratch_space_is_examined_once_and_never_reported() -> None:
    node = Node()
    node.target, node.is_written = "/tmp", True
    run_virtual(node.watch_for(60))
    assert (node.looks, node.proposals) == (1, 0)


def test_volume_that_the_new_task_does_not_mount_is_reported_once() -> None:
    async def main() -> None:
        node = Node()
        node.is_written = True
        await node.watch_for(10)
        before = node.proposals
        node.paths = set()
        deployed(node.cluster, shop(2))
        await node.watch_for(60)
        assert (mounted_by(node.cluster.state, task_of(node.cluster)), node.proposals) == (
            (),
            before + 1,
        )

    run_virtual(main())


def test_disposable_task_is_never_examined() -> None:
    node = Node(disposable=True)
    run_virtual(node.watch_for(10))
    assert node.looks == 0


@pytest.mark.parametrize(
    "trouble",
    [
        DriverFailed("engine_down", "it is gone", transient=True),
        Unavailable("no leader"),
        Rejected(RejectReason.REFUSED, "the level is too low"),
    ],
    ids=["engine", "leader", "level"],
)
def test_write_is_reported_after_a_failure(trouble: Exception | Rejected) -> None:
    async def main() -> None:
        node = Node()
        node.is_written, node.trouble = True, trouble
        await node.watch_for(10)
        node.trouble = None
        await node.watch_for(10)
        assert mounted(node.cluster) == KEPT

    run_virtual(main())


def test_end_of_a_task_is_not_reported_before_what_it_wrote_on_stopping() -> None:
    async def main() -> None:
        node = Node()
        node.is_written, node.trouble = True, Unavailable("no leader")
        end = [c.TaskReport(node.task.id, 1, TaskState.COMPLETED, exit_code=0)]
        with pytest.raises(Unavailable):
            await node.watch.before_reporting(end)
        node.trouble = None
        await node.watch.before_reporting(end)
        assert mounted(node.cluster) == KEPT

    run_virtual(main())
