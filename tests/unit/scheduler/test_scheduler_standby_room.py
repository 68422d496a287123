"""Tests for the room that a standby's node keeps free for a failover."""

import pytest

from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model.diagnostics.forecast import Surroundings
from cube.model.job import FailoverMode
from cube.model.launch import DriverInfo
from cube.model.resources import Resources
from cube.scheduler.standbys import next_change
from cube.scheduler.why.explain import explain
from cube.scheduler.why.standbys import standby_warnings
from tests.support.builders import facts, group, job
from tests.support.failovers import AUTOMATIC, MANUAL, PROTECTED, StandbyCluster, database
from tests.support.scheduler.standby_room import LARGE, rival, with_standby
from tests.support.volume_operations import volumes


@pytest.mark.parametrize("failover", [AUTOMATIC, MANUAL])
def test_task_goes_to_another_node_rather_than_take_a_standbys_room(failover: FailoverMode) -> None:
    cluster = with_standby(failover, closed="d")
    cluster.submit(rival())
    cluster.roll()
    assert cluster.where("rival") == {0: "c"}


def test_tasks_fill_a_standbys_node_only_up_to_the_kept_room() -> None:
    cluster = with_standby(closed="acd")
    cluster.submit(rival(count=4, resources=Resources(500, 0, 0)))
    cluster.roll(10_000)
    assert list(cluster.where("rival").values()) == ["b"] * 3
    (why,) = explain(cluster.state, cluster.now_ms, "rival")
    assert "reserved for the failover" in why.nodes[1].reasons[0].message


@pytest.mark.parametrize(("failover", "priority"), [(MANUAL, 50), (AUTOMATIC, 51)])
def test_room_that_is_not_firm_is_taken_as_a_last_resort_and_reported(
    failover: FailoverMode, priority: int
) -> None:
    cluster = with_standby(failover, closed="cd")
    cluster.submit(rival(priority=priority))
    cluster.settle()
    assert cluster.where("rival") == {0: "b"}
    assert "cannot fail over to b" in standby_warnings(cluster.state, cluster.now_ms)[0]


def test_task_of_another_dead_host_may_take_the_room() -> None:
    cluster = with_standby(closed="d")
    cluster.running(rival(), "c")
    cluster.down("c")
    cluster.settle()
    assert cluster.where("rival") == {0: "b"}


def test_older_job_from_the_dead_home_leaves_the_room_to_the_failover() -> None:
    cluster = StandbyCluster(rival(resources=Resources(1500, 0, 0)), target="")
    cluster.now_ms += 1
    cluster.running(database(resources=LARGE), "a")
    cluster.running(job("resident", {"g": group(resources=Resources(500, 0, 0))}), "b")
    cluster.assign_standby("b")
    cluster.round()
    for name in "cd":
        cluster.do(c.SetEligibility(cluster.node(name), eligible=False))
    voters = frozenset(node.facts.member for node in cluster.state.nodes.values())
    foreseen = forecast(cluster.state, cluster.now_ms, Surroundings(voters=voters)).hosts[0]
    cluster.down("a")
    cluster.settle()
    cluster.fail_over()
    cluster.settle()
    assert (cluster.where("db"), cluster.where("rival")) == ({0: "b"}, {})
    assert [one.outcome for one in foreseen.jobs] == ["comes_back", "stays_up", "stays_down"]


def test_room_becomes_firm_when_the_home_loses_its_engine() -> None:
    cluster = with_standby(closed="d")
    cluster.running(rival(), "c")
    drivers = {"docker": DriverInfo("docker", False, "socket not found")}
    cluster.do(c.RegisterNode(facts("a", drivers=drivers)))
    cluster.do(c.SetEligibility(cluster.node("a"), eligible=False))
    cluster.down("c")
    cluster.settle()
    assert cluster.where("rival") == {}


def test_small_standby_is_not_reported_because_a_large_one_has_lost_its_room() -> None:
    cluster = with_standby(MANUAL, closed="cd")
    cluster.running(
        job(
            "small",
            {"g": group(mounts=volumes("more"))},
            volumes={"more": PROTECTED},
            failover=MANUAL,
        ),
        "a",
    )
    change = next_change(cluster.state, cluster.node("a"), cluster.now_ms, "seed")
    assert change is not None
    cluster.do(change)
    cluster.running(rival(), "b")
    warnings = standby_warnings(cluster.state, cluster.now_ms)
    assert len([text for text in warnings if "cannot fail over to b" in text]) == 1


def test_standbys_of_one_home_do_not_share_a_node_that_cannot_run_both() -> None:
    half = Resources(2000, 0, 0)
    cluster = StandbyCluster(database(resources=half))
    for name in "bcd":
        cluster.running(job(name, {"g": group(resources=Resources(ord(name), 0, 0))}), name)
    second = group(resources=half, mounts=volumes("more"))
    cluster.running(job("second", {"g": second}, volumes={"more": PROTECTED}, failover=MANUAL), "a")
    change = next_change(cluster.state, cluster.node("a"), cluster.now_ms, "seed")
    assert change is not None
    cluster.do(change)
    assert [one.target for one in cluster.state.storage.standbys] == ["id-b", "id-c"]
    assert next_change(cluster.state, cluster.node("a"), cluster.now_ms, "seed") is None
