"""Tests for failovers from a node that is up, but has lost its engine."""

import pytest

from cube.model import commands as c
from cube.model.launch import DriverInfo
from cube.model.lifecycle import TaskState
from cube.model.outcome import Done, Rejected
from cube.model.storage.operations import FailureCode
from cube.scheduler.failovers import Blocker, failover_outlook, next_step
from cube.scheduler.why.standbys import standby_warnings
from tests.support.builders import facts
from tests.support.failovers import MANUAL, StandbyCluster, database
from tests.support.volume_operations import advance, start


def lose_engine(cluster: StandbyCluster) -> None:
    drivers = {"docker": DriverInfo("docker", False, "socket not found")}
    cluster.do(c.RegisterNode(facts("a", drivers=drivers)))


def give_up(cluster: StandbyCluster, reason: str = "engine_gone", after_ms: int = 30_000) -> None:
    """Report that the task has not run for 30 s, `after_ms` from now."""
    cluster.now_ms += after_ms
    (task,) = cluster.state.tasks.values()
    report = c.TaskReport(task.id, 1, TaskState.LOST, reason=reason, stopped_for_ms=30_000)
    cluster.do(c.ReportTasks(task.node_id, (report,)))


def lead(cluster: StandbyCluster) -> None:
    while step := next_step(cluster.state, cluster.now_ms, cluster.term, "seed", {}):
        assert cluster.do(step) == Done()


def test_volume_fails_over_by_itself_when_its_task_has_been_stopped_for_long_enough() -> None:
    cluster = StandbyCluster()
    stopped_at_ms = cluster.now_ms
    lose_engine(cluster)
    give_up(cluster)
    assert not next_step(cluster.state, stopped_at_ms + 29_999, cluster.term, "seed", {})
    lead(cluster)
    advance(cluster, "done", cluster.state.storage.operations[-1].id)
    cluster.settle()
    assert cluster.where("db") == {0: "b"}
    assert cluster.state.storage.failovers[0].stopped_by_ms == stopped_at_ms


def test_volume_whose_task_outlived_the_engine_by_more_than_max_loss_waits_for_consent() -> None:
    cluster = StandbyCluster()
    lose_engine(cluster)
    give_up(cluster, after_ms=61_000)
    outlook = failover_outlook(cluster.state, cluster.volume_set(), cluster.now_ms)
    assert outlook.blocker is Blocker.TOO_OLD


@pytest.mark.parametrize("reason", ["", "given_up"])
def test_failover_is_refused_until_the_task_has_certainly_stopped(reason: str) -> None:
    cluster = StandbyCluster(database(failover=MANUAL))
    lose_engine(cluster)
    give_up(cluster, reason)
    assert isinstance(start(cluster, "failover", "a", "b"), Rejected)
    give_up(cluster)
    cluster.fail_over()
    assert cluster.state.storage.failovers[0].stopped_by_ms


def test_failover_is_abandoned_if_the_task_resumes_first() -> None:
    cluster = StandbyCluster()
    lose_engine(cluster)
    give_up(cluster)
    start(cluster, "failover", "a", "b")
    lead(cluster)
    (task,) = cluster.state.tasks.values()
    cluster.report(task.id, "pending", attempt=2)
    advance(cluster, "done")
    assert cluster.result == "node_returned"


def test_standby_that_fails_with_its_homes_engine_names_the_home() -> None:
    cluster = StandbyCluster()
    lose_engine(cluster)
    cluster.round(FailureCode.ENGINE)
    (warning,) = standby_warnings(cluster.state, cluster.now_ms)
    assert "Docker on a is down" in warning
    give_up(cluster)
    (warning,) = standby_warnings(cluster.state, cluster.now_ms)
    assert "a, cannot reach Docker Engine" in warning and "cube volume failover data" in warning
