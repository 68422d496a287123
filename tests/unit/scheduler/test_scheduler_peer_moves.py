"""Tests that moves keep a quorum's majority, and that only evident quorums are said to have one."""

import asyncio
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock

import pytest

from cube.api.handlers.storage.plans import drain_warnings
from cube.data.volumes.sets import VolumeSet, set_or_alone
from cube.manager.dry_run import dry_run
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.outcome import Done
from cube.model.storage.operations import AdvanceVolumeOperation, OperationStep
from cube.model.storage.requests import StartVolumeOperation
from cube.scheduler.peer_moves import awaited_turn, majority_at_risk
from cube.scheduler.volume_drains import next_move
from cube.scheduler.why.shared_hosts import shared_hosts
from cube.volumes.moves import MoveRunner
from tests.support.builders import GIB, job
from tests.support.scheduler.peers import (
    CHECK,
    Groups,
    Quorum,
    member,
    members,
    on,
    remarks,
)
from tests.support.virtual_time import run_virtual

DATABASES = {name: member(name, checks=CHECK) for name in ("users-db", "orders-db", "auth-db")}


class Draining(Quorum):
    def home(self, name: str) -> NodeId:
        return next(task.node_id for task in self.tasks() if task.group == name)

    def volumes(self, name: str) -> VolumeSet:
        return set_or_alone(self.state, self.home(name), name)

    def sicken(self, *names: str) -> None:
        self.is_well = lambda task: task.group not in names
        self.roll(0)

    def drain(self, name: str) -> NodeId:
        self.do(c.SetDrain(self.home(name), 60_000))
        return self.home(name)

    def proposed(self, node_id: NodeId) -> StartVolumeOperation | None:
        return next_move(self.state, node_id, self.now_ms, f"{node_id}{self.state.index}")

    def start(self, node_id: NodeId) -> StartVolumeOperation:
        request = self.proposed(node_id)
        assert request is not None and self.do(request) == Done()
        return request

    def finish(self, request: StartVolumeOperation) -> None:
        for step in (OperationStep.HOLDING, OperationStep.DONE):
            self.do(AdvanceVolumeOperation(request.id, step))


def running(groups: Groups, nodes: str = "abc") -> Draining:
    cluster = Draining(nodes)
    cluster.deploy(groups)
    return cluster


def test_drain_waits_past_its_deadline_while_a_move_would_cost_the_majority() -> None:
    cluster = running(members(checks=CHECK))
    cluster.sicken("etcd1")
    node_id = cluster.drain("etcd2")
    cluster.roll(120_000)
    assert cluster.proposed(node_id) is None and not cluster.stops
    summary, _, command = remarks(cluster)[-1]
    assert "db.etcd1.0 is not ready, so stopping db.etcd2.0 would break the quorum" in summary
    assert command.startswith("cube volume move --yes etcd2")
    cluster.sicken()
    assert cluster.proposed(node_id)


@pytest.mark.parametrize(
    ("groups", "sick", "moved"),
    [
        (members(checks=CHECK), "etcd1", "etcd1"),
        (members(5, checks=CHECK), "etcd1", "etcd2"),
        (DATABASES, "auth-db", "users-db"),
    ],
)
def test_move_does_not_wait_for_a_sick_peer_if_no_majority_is_at_risk(
    groups: Groups, sick: str, moved: str
) -> None:
    cluster = running(groups, "abcde")
    cluster.sicken(sick)
    assert awaited_turn(cluster.state, cluster.volumes(moved), cluster.now_ms) is None


def test_members_on_one_node_move_one_at_a_time() -> None:
    cluster = running(members(5, placement=on("a")))
    cluster.deploy(members(5))
    node_id = cluster.drain("etcd1")
    cluster.finish(cluster.start(node_id))
    for _ in range(4):  # the old task stops, and the new one is placed and starts
        assert cluster.proposed(node_id) is None
        cluster.plan()
        assert cluster.proposed(node_id) is None
        cluster.advance_tasks()
    cluster.now_ms += 10_000
    assert cluster.proposed(node_id)


def test_second_of_two_simultaneous_drains_stops_its_member_after_the_first() -> None:
    cluster = running(members(), "abcde")
    nodes = [cluster.drain(name) for name in ("etcd1", "etcd2")]
    first, second = (cluster.proposed(node_id) for node_id in nodes)
    assert first and second and [cluster.do(first), cluster.do(second)] == [Done(), Done()]
    assert awaited_turn(cluster.state, cluster.volumes("etcd1"), cluster.now_ms) is None
    assert majority_at_risk(cluster.state, cluster.volumes("etcd2"), cluster.now_ms)
    operation = MagicMock(request=second, state=cluster.state, hold=AsyncMock())
    operation.wait_until = AsyncMock()
    adapter = AsyncMock()
    adapter.free_bytes.return_value, adapter.copy_live.return_value = GIB, 0
    adapter.measure.return_value = 0
    clock = MagicMock(now_ms=lambda: cluster.now_ms)
    runner = MoveRunner(
        refresh=AsyncMock(),
        disk=lambda: adapter,
        transfer=lambda _: adapter,
        pull_image=AsyncMock(),
        clock=clock,
    )

    async def scenario() -> None:
        moving = asyncio.create_task(runner(cast("Any", operation)))
        await asyncio.sleep(60)
        operation.hold.assert_not_called()
        cluster.finish(first)
        cluster.roll(0)
        cluster.now_ms += 10_000
        operation.state = cluster.state
        await moving
        operation.hold.assert_called_once()

    run_virtual(scenario())


def test_move_waits_until_a_rollout_has_replaced_its_peers() -> None:
    cluster = running(members(5), "abcde")
    cluster.submit(job("db", members(5, user="2")))
    for _ in range(40):
        cluster.roll(0)
        assert awaited_turn(cluster.state, cluster.volumes("etcd5"), cluster.now_ms)
        cluster.now_ms += 1_000
    cluster.roll()
    assert awaited_turn(cluster.state, cluster.volumes("etcd5"), cluster.now_ms) is None


def test_rollout_waits_while_a_peer_is_stopped_for_its_move() -> None:
    cluster = running(members(), "abcd")
    request = cluster.start(cluster.drain("etcd3"))
    cluster.do(AdvanceVolumeOperation(request.id, OperationStep.HOLDING))
    cluster.submit(job("db", members() | members(2, user="2")))
    cluster.roll(30_000)
    assert not cluster.stops
    cluster.finish(request)
    cluster.roll()
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10]


def test_plan_of_a_drain_names_the_awaited_peer_and_the_shared_node() -> None:
    cluster = running(members(checks=CHECK))
    cluster.sicken("etcd1")
    node = cluster.state.nodes[cluster.home("etcd2")]
    effects = dry_run(cluster.state, cluster.now_ms, c.SetDrain(node.id, 60_000)).jobs
    waits, shares = drain_warnings(cluster.state, node, effects)
    assert waits.startswith("the drain will wait: db.etcd1.0 is not ready")
    assert shares.startswith("db: 2 of 3 peers will share") and "break their quorum" in shares


def commands(**lines: str) -> Groups:
    return {name: member(name, command=tuple(line.split())) for name, line in lines.items()}


@pytest.mark.parametrize(
    ("groups", "is_quorum"),
    [
        (members(), True),
        ({"etcd": member("e", count=3)}, True),
        (commands(main="redis", copy1="redis -of main -n 1", copy2="redis -of main"), True),
        (commands(main="redis", left="redis -of main", right="redis -of main"), True),
        (
            {n: member(n, env={"SEEDS": "red:1,green:1,blue:1"}) for n in ("red", "green", "blue")},
            True,
        ),
        (DATABASES, False),
        (commands(web="app web", worker="app worker", beat="app beat"), False),
        (commands(web="app", worker="work http://web", beat="beat http://web"), False),
        (members(2) | {"other": member("o")}, False),
    ],
)
def test_lost_majority_is_claimed_only_with_evidence_of_a_quorum(
    groups: Groups, is_quorum: bool
) -> None:
    cluster = running(groups, "ab")
    found = cluster.state.job_named("db")
    assert found is not None
    ((_, view),) = shared_hosts(cluster.state, found, cluster.now_ms)
    assert view.is_majority == is_quorum == ("break their quorum" in view.reason)
