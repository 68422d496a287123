"""Test nodes that share an in-memory log and run in virtual time."""

import asyncio

from cube.cluster.leader_clock import LeaderClock
from cube.cluster.proposer import Proposer
from cube.cluster.state_feed import StateFeed
from cube.manager.leader_loop import LeaderLoop
from cube.model import commands as c
from cube.model.ids import JobId, NodeId
from cube.model.lifecycle import GossipStatus
from cube.ports.cluster import Proposed
from cube.ports.log import LogStatus
from cube.scheduler.liveness import Liveness
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.support.builders import facts, group, job
from tests.support.virtual_time import VirtualClock


class LogNode:
    """A minimal node that applies a replicated log to its state and can propose commands."""

    def __init__(
        self,
        cluster: FakeLogCluster,
        name: str = "n1",
        members: tuple[str, ...] = (),
        *,
        joining: bool = False,
        log_type: type[FakeLog] = FakeLog,
    ) -> None:
        self.name, self.id = name, NodeId(f"id-{name}")
        self.clock = VirtualClock()
        self.feed = StateFeed()
        self.feed.open(asyncio.get_running_loop())
        self.log = log_type(
            f"{name}:7701",
            cluster,
            self.feed,
            self.clock.now_ms,
            members=tuple(f"{member}:7701" for member in members),
            joining=joining,
        )
        self.proposer = Proposer(
            log=self.log, clock=self.clock, write_timeout_ms=5_000, new_command_id=self.new_id
        )
        self._numbers = 0

    def new_id(self) -> str:
        self._numbers += 1
        return f"{self.name}-{self._numbers}"

    async def do(self, body: c.Body) -> Proposed:
        return await self.proposer.propose(body, actor="test")


class Leader(LogNode):
    """A node that runs the leader loop and records the loop's commands in `proposed`."""

    def __init__(
        self,
        cluster: FakeLogCluster,
        name: str = "n1",
        members: tuple[str, ...] = (),
        *,
        log_type: type[FakeLog] = FakeLog,
    ) -> None:
        super().__init__(cluster, name, members, log_type=log_type)
        self.gossip = dict.fromkeys(
            [self.id, *(NodeId(f"id-{member}") for member in members)], GossipStatus.ALIVE
        )
        self.proposed: list[c.Body] = []
        self.outcomes: list[Proposed] = []
        self.probed: list[NodeId] = []
        # Upcoming proposals raise these errors instead of committing.
        self.failures: list[Exception] = []
        self.loop = LeaderLoop(
            node_id=self.id,
            log=self.log,
            feed=self.feed,
            clock=self.clock,
            leader_clock=LeaderClock(self.clock, lambda: self.feed.state.now_ms),
            propose=self._propose,
            gossip_states=lambda: self.gossip,
            new_seed=self.new_id,
            liveness=Liveness,
            probe=self.probed.append,
        )
        self.log.watch(self._on_status)

    def _on_status(self, status: LogStatus) -> None:
        self.proposer.on_log_status(status)
        self.loop.on_log_status(status)

    async def _propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        assert actor == f"leader:{self.id}"
        self.proposed.append(body)
        if self.failures:
            raise self.failures.pop(0)
        self.outcomes.append(await self.proposer.propose(body, actor=actor))
        return self.outcomes[-1]

    async def with_job(self, count: int = 1, nodes: tuple[str, ...] = ("n1",)) -> None:
        for name in nodes:
            await self.do(c.RegisterNode(facts(name)))
            self.gossip[NodeId(f"id-{name}")] = GossipStatus.ALIVE
        await self.do(c.SubmitJob(job("web", {"g": group(count=count)}), JobId("j")))

    @property
    def plans(self) -> list[c.ApplyPlan]:
        return [body for body in self.proposed if isinstance(body, c.ApplyPlan)]
