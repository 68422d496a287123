"""A closed loop in virtual time: the real autoscaler, scheduler and state machine, and a simulated load."""

import asyncio
from collections import Counter
from typing import Any, cast

from cube.manager.autoscale_loop import AutoscaleLoop
from cube.model.autoscaling import Autoscale, CpuSample
from cube.model.cluster import Job
from cube.model.commands import Body
from cube.model.errors import Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.job import JobSpec, UpdatePolicy
from cube.model.resources import Resources
from cube.ports.log import LogStatus, RaftRole
from tests.fakes.remote import FakeRemote
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, group, job
from tests.support.virtual_time import VirtualClock

TARGET_MILLI = 500


def spec(lowest: int = 2, highest: int = 10, **changes: Any) -> JobSpec:
    """Return a job whose tasks each reserve a core, and should use half of it."""
    values: dict[str, Any] = {
        "count": lowest,
        "autoscale": Autoscale(lowest, highest, TARGET_MILLI),
        "resources": Resources(1000, 64 << 20),
        "update": UpdatePolicy(),
    }
    return job("web", {"g": group(**(values | changes))})


class AutoscaledCluster(Cluster):
    """Two nodes that run the job `web`, whose serving tasks share the load evenly.

    A task also burns a core for its first `start_s` seconds.
    """

    def __init__(self, first: JobSpec, cores: int = 8, start_s: int = 0) -> None:
        capacity = Resources(cores * 1000, 8 << 30, 100 << 30)
        super().__init__(facts("n1", capacity=capacity), facts("n2", capacity=capacity))
        self.start_s = start_s
        self.is_n2_silent = False
        self.remote = FakeRemote()
        self.remote.samples["n2:7700"] = lambda: self.samples("n2")
        self._cpu_ms = Counter[TaskId]()
        self._loop: asyncio.Task[None] | None = None
        self.submit(first)
        self.settle()

    @property
    def job(self) -> Job:
        found = self.state.job_named("web")
        assert found is not None
        return found

    @property
    def count(self) -> int:
        return self.job.spec.groups["g"].count

    def samples(self, node: str) -> tuple[CpuSample, ...]:
        if node == "n2" and self.is_n2_silent:
            raise Unavailable("no response")
        return tuple(
            CpuSample(task.id, task.attempt, self.now_ms, self._cpu_ms[task.id])
            for task in self.state.tasks_of_node(self.node(node))
        )

    async def run(self, seconds: int, load_milli: int) -> list[int]:
        """Apply the load for some time, and return the count after each second."""
        self._loop = self._loop or asyncio.create_task(self._autoscale_loop().run())
        counts = []
        for _ in range(seconds):
            await asyncio.sleep(1)
            if self._loop.done():
                self._loop.result()
            self.now_ms += 1000
            serving = [task for task in self.state.tasks.values() if task.live and task.serving]
            for task in serving:
                is_starting = self.now_ms - task.started_at_ms <= self.start_s * 1000
                self._cpu_ms[task.id] += load_milli // len(serving) + 1000 * is_starting
            self.settle()
            counts.append(self.count)
        return counts

    def _autoscale_loop(self) -> AutoscaleLoop:
        async def own_samples() -> tuple[CpuSample, ...]:
            return self.samples("n1")

        async def propose(body: Body, actor: str) -> None:
            self.do(body, actor=actor)

        return AutoscaleLoop(
            node_id=NodeId("id-n1"),
            log_status=lambda: LogStatus(RaftRole.LEADER, self.term, "n1", 0, 0, (), True, True),
            states=self,
            clock=VirtualClock(),
            cluster_ms=lambda: self.now_ms,
            remote=self.remote,
            own_samples=own_samples,
            propose=cast("Any", propose),
        )
