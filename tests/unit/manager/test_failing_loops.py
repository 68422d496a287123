"""Tests for reporting a leader loop that keeps failing because a library cannot be loaded."""

import asyncio

from cube.agent.cluster_view import explain_leader
from cube.asyncutil.loop_supervisor import STABLE_AFTER_S, LoopSupervisor
from cube.cluster.state_feed import StateFeed
from cube.model.diagnostics.explain import ExplanationKind
from cube.ports.cluster import MemberStats, MemberView, failing
from cube.ports.log import RaftRole
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.fakes.log_node import Leader
from tests.support.builders import Machine, job
from tests.support.virtual_time import run_virtual
from tests.support.waiting import until


def test_import_error_in_the_leader_loop_is_reported_until_the_import_succeeds() -> None:
    """The failure is still reported while another node is the leader. Otherwise it would stay
    hidden until the next election.
    """

    async def main() -> None:
        cluster = FakeLogCluster()
        other = FakeLog("n0:7701", cluster, StateFeed(), members=("n1:7701",))
        await other.start()
        leader, supervisor = Leader(cluster), LoopSupervisor()
        await leader.log.start()
        cluster.elect("n1:7701")
        is_fixed = False

        async def load() -> None:
            if not is_fixed:
                raise ImportError("file too short")

        leader.loop._warm_up = load
        running = asyncio.create_task(supervisor.keep_running("leader", leader.loop.run))
        await leader.with_job()
        await until(lambda: supervisor.lacks_library)
        cluster.elect("n0:7701")
        cluster.settle()
        await asyncio.sleep(3 * STABLE_AFTER_S)
        assert leader.log.status().role is not RaftRole.LEADER
        assert supervisor.failing == "leader loop: file too short"
        is_fixed = True
        await until(lambda: not supervisor.failing, 2 * STABLE_AFTER_S)
        cluster.elect("n1:7701")
        cluster.settle()
        await until(lambda: bool(leader.feed.state.tasks))
        running.cancel()

    run_virtual(main())


def member(name: str, failing_loops: str, state: str = "alive") -> MemberView:
    machine = Machine(name)
    [node] = machine.state.nodes.values()
    return MemberView(
        node_id=node.id,
        name=name,
        state=state,
        incarnation=1,
        gossip_address="",
        http_address="",
        raft_address=node.facts.raft_address,
        last_seen_ms=0,
        stats=MemberStats(failing=failing_loops),
    )


def test_job_explanation_mentions_a_failing_leader_loop() -> None:
    machine = Machine("n1", "n2")
    machine.submit(job("web"))
    members = [member("n1", "leader loop: file too short"), member("n2", "")]
    [explanation] = explain_leader(machine.state, members, "n1:7701", "web")
    sentence = "an agent component on n1 keeps failing: leader loop: file too short"
    assert (explanation.kind, explanation.summary.endswith(sentence)) == (
        ExplanationKind.FAILING,
        True,
    )
    for leader, name in (("n2:7701", "web"), (None, "web"), ("n1:7701", "none")):
        assert explain_leader(machine.state, members, leader, name) == []
    assert failing(members) == [sentence]
    assert failing([member("n1", "leader loop: file too short", "dead")]) == []
