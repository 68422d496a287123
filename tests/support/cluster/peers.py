"""Helpers for unit/agent/test_peers.py, which other tests use too."""

from cube.agent.cluster_view import ClusterView
from cube.agent.peers import PeerRequestHandler
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.readiness import Readiness
from cube.cluster.state_digests import StateDigests
from cube.manager.leader_loop import LeaderLoop
from cube.manager.voter_loop import VoterLoop
from cube.model import commands as c
from cube.model.autoscaling import CpuSample
from cube.model.ids import ClusterId, NodeId
from cube.model.levels import LEVEL
from cube.ports.cluster import BootstrapView, MemberView
from cube.scheduler.liveness import Liveness
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import open_envelope
from cube.trust.joining.certificates import EnrolmentService
from cube.trust.joining.keyring import Keyring
from cube.worker.local_tasks import DriverTasks
from tests.fakes.cluster import FakeNodeGc
from tests.fakes.disk import FakeDisk
from tests.fakes.failures import FakeFailures
from tests.fakes.log import FakeLogCluster
from tests.fakes.log_node import LogNode
from tests.fakes.remote import FakeRemote

ME = NodeId("id-n1")


class Node(LogNode):
    def __init__(
        self,
        cluster: FakeLogCluster,
        name: str,
        members: tuple[str, ...] = (),
        *,
        joining: bool = False,
    ) -> None:
        super().__init__(cluster, name, members, joining=joining)
        self.readiness = Readiness()
        node_id, clock = self.id, self.clock
        self.view = ClusterView(node_id, self.feed, self.readiness)
        self.leader_clock = LeaderClock(clock, lambda: 0)
        enrolling = EnrolmentService(
            state=lambda: self.feed.state,
            keyring=Keyring(FakeDisk()),
            certificates=X509Certificates(),
            open_envelope=open_envelope,
            clock=clock,
            admission=None,
        )
        self.handler = PeerRequestHandler(
            cluster=self.view,
            bootstrap_view=self._bootstrap_view,
            gossip_address=f"{name}:7702",
            enrolment=enrolling,
            seal_shared=None,
            digests=StateDigests(node_id, self.feed, clock),
            take_key=lambda _key: None,
        )
        self.voter_loop = VoterLoop(
            log=self.log,
            raft_address=f"{name}:7701",
            feed=self.feed,
            clock=clock,
            remote=FakeRemote(),
            leader_http=self.view.leader_http,
            voters_max=5,
            dead_voter_grace_ms=10_000,
        )
        self.leader_loop = LeaderLoop(  # the tests never start this loop
            node_id=node_id,
            log=self.log,
            feed=self.feed,
            clock=clock,
            leader_clock=self.leader_clock,
            propose=self.proposer.propose,
            gossip_states=dict,
            new_seed=lambda: "seed",
            liveness=Liveness,
        )
        self.local_tasks = DriverTasks({}, clock)
        self.failures = FakeFailures()
        self.node_gc = FakeNodeGc()

    def _bootstrap_view(self) -> BootstrapView:
        return BootstrapView(node_id=ME, cluster_id=None, expect=0, vouches_for=None)

    async def cpu_samples(self) -> tuple[CpuSample, ...]:
        return ()

    def members(self) -> tuple[MemberView, ...]:
        return ()

    def own_reports(self) -> tuple[()]:
        return ()

    def leader_http(self) -> str | None:
        leader = self.log.status().leader
        nodes = self.feed.state.nodes.values()
        return next((n.facts.http_address for n in nodes if n.facts.member == leader), None)

    async def start(self) -> None:
        await self.log.start()
        self.view.enter(self)
        self.readiness.ready()

    async def init(self) -> None:
        await self.proposer.propose(c.InitCluster(ClusterId("x"), "X", level=LEVEL))
