"""Tests that a real Raft cluster rejects a deposed leader's commands in a later term."""

import asyncio
from pathlib import Path

import pytest

from cube.cluster.proposer import Proposer
from cube.cluster.state_feed import StateFeed
from cube.host.entropy import new_id
from cube.host.system_clock import SystemClock
from cube.model.commands import InitCluster, RegisterNode, SetNodeStatus
from cube.model.ids import ClusterId, NodeId
from cube.model.levels import LEVEL
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Rejected, RejectReason
from cube.ports.log import Log
from tests.support.builders import facts
from tests.support.raft.faults import Partition, node_of
from tests.support.raft_support import RealCluster
from tests.support.waiting import until

WRITE_MS = 15_000
OLD = 0  # the initial leader


class StateCluster(RealCluster):
    """A Raft cluster whose members run the real state machine."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.feeds: dict[int, StateFeed] = {}

    def replica(self, number: int) -> StateFeed:
        self.feeds[number] = StateFeed()
        return self.feeds[number]


def proposer(log: Log) -> Proposer:
    result = Proposer(
        log=log, clock=SystemClock(), write_timeout_ms=WRITE_MS, new_command_id=new_id
    )
    log.watch(result.on_log_status)
    return result


@pytest.mark.variation
@pytest.mark.parametrize("is_begun", [True, False])
async def test_command_from_a_deposed_leader_is_rejected_because_its_term_is_stale(
    tmp_path: Path, is_begun: bool
) -> None:
    """The test covers two cases. The old leader proposes the command either while it still believes
    that it is the leader, or after it has been deposed.
    """
    cluster = StateCluster(tmp_path)
    old = await cluster.found(3)
    term = old.status().term
    at_old = proposer(old)
    node = facts("n1")
    await at_old.propose(InitCluster(ClusterId("c"), "c", level=LEVEL))
    await at_old.propose(RegisterNode(node))
    decided = SetNodeStatus(term, NodeId(node.id), NodeStatus.DOWN)
    cut = Partition(node_of(cluster, OLD))
    begun = asyncio.create_task(at_old.propose(decided)) if is_begun else None
    await until(lambda: any(number != OLD for number in cluster.leaders()))
    cut.heal()
    outcome = (await (begun or at_old.propose(decided))).outcome
    assert isinstance(outcome, Rejected)
    assert outcome.reason is RejectReason.STALE_TERM
    # The current leader can apply the same kind of command in its own term.
    await until(lambda: len(cluster.leaders()) == 1)
    leader = cluster.leader()
    now = SetNodeStatus(leader.status().term, NodeId(node.id), NodeStatus.SUSPECT)
    assert (await proposer(leader).propose(now)).outcome == Done(changed=True)
    index = leader.status().applied_index
    await until(lambda: all(feed.state.index >= index for feed in cluster.feeds.values()))
    for feed in cluster.feeds.values():
        assert feed.state.nodes[NodeId(node.id)].status is NodeStatus.SUSPECT
    await cluster.close()
