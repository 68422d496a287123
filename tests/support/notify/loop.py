"""Helpers for unit/notify/test_notify_loop.py, which other tests use too."""

import asyncio

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import Topic, WarningText
from cube.model.findings import Finding
from cube.model.outcome import Done
from cube.notify.notify_loop import NotifyLoop
from cube.scheduler.why.explain import explain
from tests.fakes.cluster import FakeCluster
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.sender import FakeSender


class Rig:
    """Three nodes that run the loop in virtual time. The rig is also their clock."""

    def __init__(self, *targets: str, world: Cluster | None = None) -> None:
        self.world = world or Cluster("n1", "n2", "n3")
        self.sender = FakeSender()
        self.warnings: dict[Topic, list[WarningText]] = {}
        self.views = [FakeCluster(self.world, name) for name in sorted(self.world.state.node_names)]
        self.loops = [NotifyLoop(view, self.find, self.sender, self) for view in self.views]
        for name in targets:
            self.add(name)

    def find(self, state: ClusterState, now_ms: int) -> list[Finding]:
        slots = SlotsOfJobs()
        return findings(state, now_ms, self.warnings, slots, lambda s, job: explain(s, now_ms, job))

    def add(self, name: str) -> None:
        url = c.OwnSecret(f"notify/{name}", bytes(60), 10, bytes(32))
        assert self.world.do(c.AddNotifyTarget(name, url, "json", name == "alive")) == Done()

    def now_ms(self) -> int:
        return self.world.now_ms

    def monotonic_ms(self) -> int:
        return self.world.now_ms

    def elect(self, leader: str | None) -> None:
        for view in self.views:
            view.leader = leader

    async def wait(self, seconds: int) -> None:
        for _ in range(seconds // 2):
            self.world.now_ms += 2_000
            async with asyncio.TaskGroup() as group:
                for loop in self.loops:
                    await loop.tick(group)

    def titles(self, target: str = "ops") -> list[str]:
        return [one.title.partition("] ")[2] for to, one in self.sender.sent if to == target]
