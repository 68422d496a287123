"""Tests that reports hide no problem, invent none, and promise nothing that cannot happen."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from cube.api.attention import findings
from cube.api.call import Call
from cube.api.slots import SlotsOfJobs
from cube.manager.suggestions import why
from cube.model import commands as c
from cube.model.finding_records import FindingCode
from cube.model.job import PortSpec
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.notifications import Notifications
from cube.model.reasons import TaskReason
from cube.model.resources import Resources
from cube.model.security.apps import App
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.notify.core.damping import CLEAR_MS_MAX, Damper
from cube.scheduler.why.explain import explain
from cube.scheduler.why.standbys import standby_warnings
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import served
from tests.support.builders import group, job
from tests.support.cli.failover import copy_to_n1, mark, shop
from tests.support.command_line import cube
from tests.support.failovers import MANUAL, StandbyCluster, database
from tests.support.scheduler.standby_room import rival, with_standby
from tests.support.volume_operations import assign_standby, record_round


def behind_kept_room() -> Cluster:
    world = with_standby(closed="cd")
    world.submit(rival())
    world.roll(10_000)
    return world


def behind_port() -> Cluster:
    world = Cluster("a")
    for name in ("db", "rival"):
        world.submit(job(name, {"g": group(ports={"http": PortSpec(80, host=8080)})}))
        world.roll(10_000)
    return world


@pytest.mark.parametrize(
    ("world_of", "cause"),
    [(behind_kept_room, "reserved for a failover"), (behind_port, "port in use")],
)
async def test_application_is_told_of_a_task_that_another_job_blocks(
    world_of: Callable[[], Cluster], cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = world_of()
    world.state = replace(world.state, apps={"own": App(owned=("job=rival",))})
    as_given = Call.__init__

    def as_application(call: Call, api: Any, route: Any, request: Any, identity: Any) -> None:
        as_given(call, api, route, request, replace(identity, app="own"))

    monkeypatch.setattr(Call, "__init__", as_application)
    async with served(world, "a") as api:
        monkeypatch.setattr(api.cluster, "explain", lambda s, name: explain(s, s.now_ms, name))
        for words in ("why", "why rival", "why rival -o json"):
            text = (await cube(api, words)).out
            assert "cannot be placed" in text and cause in text
            assert "fits" not in text and "is available" not in text and "db" not in text


def test_stopping_a_protected_database_is_not_suggested() -> None:
    world = behind_kept_room()
    (found,) = why(world.state, world.now_ms, "rival")
    assert found.suggestions and not any("db/g" in one for one in found.suggestions)


@pytest.mark.parametrize("status", [NodeStatus.READY, NodeStatus.SUSPECT, NodeStatus.DOWN])
async def test_nothing_is_promised_without_a_quorum(
    status: NodeStatus, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = shop(max_loss_ms=90_000)
    copy_to_n1(world)
    mark(world, "n2", status)
    async with served(world) as api:
        monkeypatch.setattr(api.cluster, "explain", lambda s, name: explain(s, s.now_ms, name))
        api.cluster.leader, api.cluster.voters = None, ("n2",)
        if status is NodeStatus.READY:
            api.cluster.silent = {world.state.node_names["n2"]}
        for words in ("status", "why", "why shop", "volume ls"):
            ran = await cube(api, words)
            text = " ".join((ran.out + ran.err).split())
            assert "quorum" in text
            for promise in (
                "by itself",
                "fail over automatically",
                "rescheduled on",
                "replacements start",
            ):
                assert promise not in text
            if words == "why" and status is NodeStatus.READY:
                assert "check the network of n1" in text and "volume failover" not in text


@pytest.mark.parametrize("node", ["a", "b"])
def test_standby_of_a_removed_job_raises_no_alarm(node: str) -> None:
    world = StandbyCluster(database(failover=MANUAL))
    world.do(c.DeleteJob("db"))
    world.roll()
    world.down(node)
    assert world.standby.copy is not None
    found = findings(world.state, world.now_ms, {}, SlotsOfJobs(), lambda *_: [])
    assert [one.code for one in found] == [FindingCode.NODE_DOWN]
    assert standby_warnings(world.state, world.now_ms) == []


@pytest.mark.parametrize("status", NodeStatus)
def test_problem_of_a_standby_is_not_resolved_by_the_loss_of_the_volumes_node(
    status: NodeStatus,
) -> None:
    world = shop()
    id_ = assign_standby(world, "n2", "n1").id
    record_round(world, id_)
    world.now_ms += 180_000
    record_round(world, id_, VolumeFailure(FailureCode.FREEZE_TOO_LONG, "30000"))
    (behind,) = findings(world.state, world.now_ms, {}, SlotsOfJobs(), lambda *_: [])
    assert behind.code is FindingCode.STANDBY_BEHIND
    mark(world, "n2", status)
    found = findings(world.state, world.now_ms, {}, SlotsOfJobs(), lambda *_: [])
    damper, known = Damper(), Notifications(open={behind.record().key: behind.record()})
    for monotonic_ms in (0, CLEAR_MS_MAX):
        changes = damper.step(known, found, world.now_ms, monotonic_ms, {})
        assert changes is None or not changes.closed


def test_dead_node_is_counted_once() -> None:
    world = Cluster("a", "b", "c")
    world.down("c")
    world.submit(rival(resources=Resources(99_000, 0, 0)))
    (found,) = explain(world.state, world.now_ms, "rival")
    assert found.summary.endswith(": not enough CPU on 2 of 3 nodes; 1 of 3 nodes is not ready")


def test_dead_home_is_named_once() -> None:
    world = StandbyCluster(database(failover=MANUAL))
    world.down("a")
    world.settle()
    (found,) = explain(world.state, world.now_ms, "db")
    assert found.summary.endswith("its volume data is on a, which is down")


def test_task_that_was_given_up_does_not_end_with_a_stale_start_error() -> None:
    world = StandbyCluster()
    task = world.live("db")[0]
    world.report(task, "lost", reason=TaskReason.ENGINE_GONE, message="its node has given it up")
    world.do(c.StopTask(task.id))
    world.report(task, "completed", reason="engine_down", message="socket not found; retrying")
    ended = world.state.tasks[task.id]
    assert ended.state is TaskState.COMPLETED
    assert ended.message == "interrupted; its node has given it up"


async def test_time_limit_of_zero_is_refused() -> None:
    async with served(shop()) as api:
        ran = await cube(api, "task run -d --time-limit 0s shop -- true")
        assert "must be greater than 0" in ran.err and len(api.world.state.tasks) == 1


async def test_command_in_an_ended_task_says_why_it_ended() -> None:
    world = StandbyCluster()
    task = world.live("db")[0]
    world.report(task, "failed", reason="time_limit", message="exceeded its time limit of 1ms")
    async with served(world, "a") as api:
        assert "time limit of 1ms" in (await cube(api, f"exec {task.id} -- true")).err
