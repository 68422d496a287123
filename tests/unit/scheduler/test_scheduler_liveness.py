"""Tests for deciding node status from heartbeats and gossip.

See docs/architecture.md#when-a-node-fails.
"""

import immutables
import msgspec
import pytest

from cube.model.cluster import ClusterState, Node
from cube.model.ids import NodeId
from cube.model.lifecycle import GossipStatus, NodeStatus
from cube.model.reasons import NodeReason
from cube.model.storage.standbys import Standby
from cube.scheduler.liveness import (
    GOSSIP_LAG_MS,
    HEARD_BY_GOSSIP_ONLY_MS,
    NODE_GRACE_MS,
    Liveness,
    Verdict,
    brake_warning,
    heartbeat_stretch,
    heartbeat_stretch_of,
)
from cube.scheduler.signs_of_life import SignOfLife
from tests.support.builders import facts

READY, SUSPECT, DOWN = NodeStatus.READY, NodeStatus.SUSPECT, NodeStatus.DOWN
LEADER = NodeId("id-n0")


class World:
    """A cluster led by n0 that applies the result of each liveness check to its node statuses."""

    def __init__(self, count: int, node_grace_ms: int = 5_000) -> None:
        self.signs: dict[NodeId, SignOfLife] = {}
        self.leases_ms: dict[NodeId, int] = {}
        self.liveness = Liveness(
            node_grace_ms, sign_of_life=self.signs.get, project_lease_ms=self.leases_ms.get
        )
        self.now_ms = 1_000_000
        self.liveness.leader_since(self.now_ms, LEADER)
        self.nodes = {}
        for number in range(count):
            node_facts = facts(f"n{number}")
            self.nodes[node_facts.id] = Node(
                id=node_facts.id, name=node_facts.name, facts=node_facts
            )
        self.gossip = dict.fromkeys(self.nodes, GossipStatus.ALIVE)
        self.beating = set(self.nodes)
        self.brakes: list[str] = []

    def set(self, number: int, status: NodeStatus, reason: str = "") -> None:
        node = self.nodes[NodeId(f"id-n{number}")]
        self.nodes[node.id] = msgspec.structs.replace(node, status=status, status_reason=reason)

    def status(self, number: int) -> NodeStatus:
        return self.nodes[NodeId(f"id-n{number}")].status

    def decide(self) -> Verdict:
        verdict = self.liveness.decide(immutables.Map(self.nodes), self.gossip, self.now_ms)
        for node_id, status, reason in verdict.changes:
            before = self.nodes[node_id]
            assert (before.status, before.status_reason) != (status, reason)
            assert before.status is not status or {NodeReason.BRAKED, NodeReason.ANSWERING} & {
                before.status_reason,
                reason,
            }
            self.set(int(node_id.removeprefix("id-n")), status, reason)
        if verdict.brake:
            self.brakes.append(verdict.brake)
        return verdict

    def run(self, ms: int) -> None:
        """Advance the clock, sending heartbeats when they are due and checking liveness every 250 ms."""
        for _ in range(ms // 250):
            self.now_ms += 250
            if self.now_ms % (1000 * self.liveness.stretch) == 0:
                for node_id in self.beating:
                    self.liveness.on_heartbeat(node_id, self.now_ms)
            self.decide()

    def kill(self, *numbers: int, gossip: GossipStatus = GossipStatus.DEAD) -> None:
        for number in numbers:
            self.beating.discard(NodeId(f"id-n{number}"))
            self.gossip[NodeId(f"id-n{number}")] = gossip

    def answer(self, number: int, seconds: int, *, is_complete: bool = True) -> None:
        """Advance the clock while the node's tasks answer."""
        for _ in range(seconds):
            self.signs[NodeId(f"id-n{number}")] = SignOfLife(self.now_ms, is_complete)
            self.run(1_000)


@pytest.mark.parametrize("gossip", [GossipStatus.DEAD, GossipStatus.ALIVE])
@pytest.mark.parametrize(("lease_s", "down_s"), [(30, 30), (5, 10)])
def test_live_host_without_heartbeats_is_down_once_its_project_has_stopped(
    gossip: GossipStatus, lease_s: int, down_s: int
) -> None:
    world = World(3, NODE_GRACE_MS)
    world.leases_ms[NodeId("id-n1")] = lease_s * 1000
    world.run(10_000)
    world.kill(1, gossip=gossip)
    world.answer(1, down_s - 1)
    assert world.status(1) is SUSPECT
    world.answer(1, 1)
    assert world.status(1) is DOWN


def test_host_that_pauses_for_8_s_between_two_heartbeats_is_not_marked_down() -> None:
    world = World(3, NODE_GRACE_MS)
    world.run(10_000)
    world.kill(1)
    world.run(750 + 8_000 + 1_000)
    assert world.status(1) is SUSPECT


@pytest.mark.parametrize("is_complete", [True, False])
def test_node_whose_tasks_answer_keeps_them_for_a_minute_but_not_for_ever(
    is_complete: bool,
) -> None:
    world = World(3, NODE_GRACE_MS)
    world.run(10_000)
    world.kill(1)
    world.answer(1, 65, is_complete=is_complete)
    assert world.status(1) is SUSPECT
    assert (world.nodes[NodeId("id-n1")].status_reason == NodeReason.ANSWERING) is is_complete
    world.answer(1, 10, is_complete=is_complete)
    assert world.status(1) is DOWN


def test_resumed_agent_is_no_problem_while_its_first_heartbeat_is_due() -> None:
    world, node_id = World(3, NODE_GRACE_MS), NodeId("id-n1")
    world.run(10_000)
    world.kill(1)
    world.answer(1, 20)
    world.gossip[node_id] = GossipStatus.ALIVE
    del world.signs[node_id]
    world.run(2_000)
    assert world.nodes[node_id].status_reason == NodeReason.ANSWERING
    world.run(60_000)
    assert world.nodes[node_id].status_reason != NodeReason.ANSWERING


@pytest.mark.parametrize("gossip", [GossipStatus.DEAD, GossipStatus.SUSPECT])
def test_resumed_agent_is_no_problem_while_gossip_lags_behind(gossip: GossipStatus) -> None:
    world, node_id = World(3, NODE_GRACE_MS), NodeId("id-n1")
    world.run(10_000)
    world.kill(1, gossip=gossip)
    world.answer(1, 20)
    world.beating.add(node_id)
    world.run(2_000)
    assert world.nodes[node_id].status_reason == NodeReason.ANSWERING
    world.gossip[node_id] = GossipStatus.ALIVE
    world.run(250)
    assert world.status(1) is READY


def test_host_that_dies_after_its_agent_is_down_one_grace_period_after_its_last_answer() -> None:
    world = World(3, NODE_GRACE_MS)
    world.run(10_000)
    world.kill(1)
    world.answer(1, 20)
    world.answer(1, 1, is_complete=False)
    world.run(8_000)
    assert world.status(1) is SUSPECT
    assert world.nodes[NodeId("id-n1")].status_reason != NodeReason.ANSWERING
    world.run(1_000)
    assert world.status(1) is DOWN


def test_nodes_of_a_healthy_cluster_stay_ready() -> None:
    world = World(3)
    world.run(60_000)
    assert [world.status(n) for n in range(3)] == [READY] * 3
    assert world.decide().changes == ()


def test_dead_node_becomes_suspect_and_then_down_after_the_grace_period() -> None:
    world = World(3)
    world.run(10_000)
    world.kill(1)
    world.run(2_750)
    assert world.status(1) is SUSPECT
    world.run(2_000)
    assert world.status(1) is SUSPECT
    world.run(1_000)
    assert world.status(1) is DOWN
    assert world.status(0) is READY


def test_node_that_gossip_reports_alive_is_marked_down_only_after_minutes_without_heartbeats() -> (
    None
):
    world = World(3)
    world.run(5_000)
    world.kill(1, gossip=GossipStatus.ALIVE)
    world.run(2_000)
    assert world.status(1) is READY
    world.run(HEARD_BY_GOSSIP_ONLY_MS - 5_000)
    assert world.status(1) is SUSPECT
    world.run(5_000)
    assert world.status(1) is DOWN
    world.beating.add(NodeId("id-n1"))
    world.run(1_250)
    assert world.status(1) is READY


def test_node_revived_by_a_task_report_is_not_marked_down_while_gossip_reports_it_alive() -> None:
    """The node's heartbeats are blocked, but it reported its tasks once while it was marked down."""
    world = World(3)
    world.run(5_000)
    world.kill(1, gossip=GossipStatus.ALIVE)
    world.run(HEARD_BY_GOSSIP_ONLY_MS)
    world.set(1, SUSPECT, NodeReason.REVIVED)
    world.run(HEARD_BY_GOSSIP_ONLY_MS)
    assert world.status(1) is SUSPECT
    world.kill(1)
    world.run(250)
    assert world.status(1) is DOWN


def test_node_suspected_only_by_gossip_stays_suspect_until_the_suspicion_clears() -> None:
    world = World(3)
    world.run(5_000)
    world.gossip[NodeId("id-n1")] = GossipStatus.SUSPECT
    world.run(20_000)
    assert world.status(1) is SUSPECT
    world.gossip[NodeId("id-n1")] = GossipStatus.ALIVE
    world.run(250)
    assert world.status(1) is READY


def test_node_that_gossip_reports_dead_becomes_ready_after_steady_heartbeats() -> None:
    world = World(3)
    world.gossip[NodeId("id-n1")] = GossipStatus.DEAD
    world.run(5_000)
    assert world.status(1) is SUSPECT
    world.run(GOSSIP_LAG_MS)
    assert world.status(1) is READY


def test_down_node_becomes_ready_once_gossip_and_heartbeats_both_return() -> None:
    world = World(3)
    world.run(5_000)
    world.kill(1)
    world.run(10_000)
    assert world.status(1) is DOWN
    world.gossip[NodeId("id-n1")] = GossipStatus.ALIVE
    world.run(5_000)
    assert world.status(1) is DOWN  # no heartbeat yet
    world.beating.add(NodeId("id-n1"))
    world.run(1_250)
    assert world.status(1) is READY


def test_new_leader_measures_how_long_nodes_have_been_silent_from_the_time_of_its_election() -> (
    None
):
    world = World(3)
    world.run(60_000)
    world.kill(1)
    world.liveness.leader_since(world.now_ms, LEADER)
    world.run(4_250)  # the election counts as a tenth of the grace period
    assert world.status(1) is SUSPECT
    world.run(500)
    assert world.status(1) is DOWN


def test_new_node_gets_a_grace_period_for_its_first_heartbeat() -> None:
    world = World(1)
    world.run(60_000)
    node_facts = facts("n1")
    world.nodes[node_facts.id] = Node(id=node_facts.id, name=node_facts.name, facts=node_facts)
    world.gossip[node_facts.id] = GossipStatus.ALIVE
    world.run(1_000)
    assert world.status(1) is READY
    world.run(5_000)  # the grace period expires
    assert world.status(1) is SUSPECT


def test_leader_always_marks_itself_ready() -> None:
    world = World(3)
    world.set(0, DOWN)
    world.gossip.clear()
    world.beating.clear()
    world.decide()
    assert world.status(0) is READY


def test_node_not_yet_known_to_gossip_keeps_its_status() -> None:
    world = World(2)
    del world.gossip[NodeId("id-n1")]
    world.run(5_000)
    assert world.status(1) is READY


def test_node_that_left_the_gossip_pool_is_treated_as_dead() -> None:
    world = World(3)
    world.run(5_000)
    world.kill(1, gossip=GossipStatus.LEFT)
    world.run(1_000)
    assert world.status(1) is SUSPECT
    world.run(6_000)
    assert world.status(1) is DOWN


@pytest.mark.parametrize(
    ("nodes", "dead", "braked"),
    [
        (2, 1, False),
        (3, 1, False),
        (3, 2, True),
        (4, 2, False),
        (5, 2, False),
        (5, 3, True),
        (10, 6, True),
    ],
)
def test_no_node_is_marked_down_when_over_half_of_the_nodes_fail(
    nodes: int, dead: int, braked: bool
) -> None:
    world = World(nodes)
    world.run(10_000)
    world.kill(*range(1, dead + 1))
    world.run(20_000)
    expected = SUSPECT if braked else DOWN
    assert [world.status(n) for n in range(1, dead + 1)] == [expected] * dead
    assert bool(world.brakes) is braked
    if braked:
        assert f"{dead} of {nodes} nodes" in world.brakes[-1]
        assert str(brake_warning(world.nodes)).startswith(
            f"{dead} of {nodes} nodes are not responding"
        )
    else:
        assert brake_warning(world.nodes) is None


def test_nodes_recently_marked_down_count_towards_detecting_a_mass_failure() -> None:
    world = World(5)
    world.run(10_000)
    world.kill(1, 2)
    world.run(20_000)
    world.kill(3)
    world.run(10_000)
    assert [world.status(n) for n in (1, 2, 3)] == [DOWN, DOWN, SUSPECT]
    assert world.liveness.decide(world.nodes, world.gossip, world.now_ms).brake
    world.run(60_000)
    assert world.status(3) is DOWN
    assert world.liveness.decide(world.nodes, world.gossip, world.now_ms).brake is None


def test_leader_resumes_marking_nodes_down_when_enough_nodes_recover_from_a_mass_failure() -> None:
    world = World(5)
    world.run(10_000)
    world.kill(1, 2, 3)
    world.run(30_000)
    assert world.status(3) is SUSPECT
    world.gossip[NodeId("id-n3")] = GossipStatus.ALIVE
    world.beating.add(NodeId("id-n3"))
    world.run(2_000)
    assert [world.status(n) for n in (1, 2, 3)] == [DOWN, DOWN, READY]
    assert brake_warning(world.nodes) is None


def test_new_leader_marks_no_node_down_during_a_mass_failure_until_nodes_return() -> None:
    world = World(5)
    world.run(10_000)
    world.kill(1, 2, 3)
    world.run(20_000)
    assert brake_warning(world.nodes)
    world.liveness = Liveness()
    world.liveness.leader_since(world.now_ms, LEADER)
    world.run(4_000)
    assert brake_warning(world.nodes)
    world.run(20_000)
    assert [world.status(n) for n in (1, 2, 3)] == [SUSPECT] * 3
    world.beating |= {NodeId("id-n1"), NodeId("id-n2"), NodeId("id-n3")}
    world.gossip = dict.fromkeys(world.nodes, GossipStatus.ALIVE)
    world.run(5_000)
    assert brake_warning(world.nodes) is None
    assert [world.status(n) for n in range(5)] == [READY] * 5


def test_node_that_resumes_heartbeats_stops_counting_towards_a_mass_failure() -> None:
    world = World(5)
    world.run(10_000)
    world.kill(1, 2, 3)
    world.run(20_000)
    node_id = NodeId("id-n1")
    world.beating.add(node_id)
    world.gossip[node_id] = GossipStatus.SUSPECT
    world.run(3_000)
    node = world.nodes[node_id]
    assert (node.status, node.status_reason) == (SUSPECT, "gossip reports it as suspect")
    assert [world.status(n) for n in (2, 3)] == [DOWN, DOWN]


def state_of(count: int) -> ClusterState:
    return ClusterState(nodes=immutables.Map(World(count).nodes))


@pytest.mark.parametrize(("count", "stretch"), [(0, 1), (50, 1), (51, 2), (100, 2), (600, 10)])
def test_heartbeats_are_stretched_only_in_large_clusters(count: int, stretch: int) -> None:
    assert heartbeat_stretch(state_of(count)) == stretch


def test_home_of_a_standby_does_not_stretch_its_heartbeats() -> None:
    state, home, target = state_of(100), NodeId("id-n1"), NodeId("id-n2")
    standby = Standby(id="s", source=home, target=target, names=("db",), source_copy_ids=("",))
    storage = msgspec.structs.replace(state.storage, standbys=(standby,))
    state = msgspec.structs.replace(state, storage=storage)
    assert [heartbeat_stretch_of(state, node_id) for node_id in (home, target)] == [1, 2]


def test_stretched_heartbeats_lengthen_the_time_until_a_node_is_suspect_or_down() -> None:
    world = World(4)
    world.liveness.stretch = 10
    world.run(30_000)
    world.beating -= {NodeId("id-n1"), NodeId("id-n2")}
    world.gossip[NodeId("id-n1")] = GossipStatus.SUSPECT
    world.run(3_000)
    world.gossip[NodeId("id-n1")] = GossipStatus.DEAD
    world.run(22_000)
    assert [world.status(number) for number in (1, 2, 3)] == [SUSPECT, READY, READY]
    world.run(2_250)
    assert [world.status(number) for number in (1, 2, 3)] == [SUSPECT, SUSPECT, READY]
    world.run(250)
    assert world.status(1) is DOWN
