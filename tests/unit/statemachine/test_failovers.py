"""Tests for the steps of a failover, and for what the scheduler does afterwards."""

from collections.abc import Callable

import pytest

from cube.model import commands as c
from cube.model.lifecycle import Desired, NodeStatus
from cube.model.outcome import Done, Rejected, RejectReason
from cube.model.resources import Resources
from cube.model.storage.requests import StartFailover
from cube.model.storage.standbys import AcknowledgeFailover, FenceFailover
from cube.model.storage.volumes import RelocateVolume
from cube.statemachine.handlers import failover_records, volume_copies
from cube.statemachine.snapshot import dump, load
from cube.volumes.core.leftovers import leftovers
from tests.support.builders import group, job
from tests.support.failovers import LEASE_MS, MANUAL, StandbyCluster, database
from tests.support.volume_operations import advance, complete, data_on, node_id, start, volumes

YEAR_MS = 365 * 86_400_000


def started(*, is_automatic: bool = False) -> StandbyCluster:
    cluster = StandbyCluster()
    cluster.down("a")
    request = StartFailover(
        id="first1",
        names=("data",),
        source=cluster.node("a"),
        target=cluster.node("b"),
        is_automatic=is_automatic,
    )
    assert cluster.do(request) == Done()
    return cluster


def test_failover_makes_the_copy_current_and_keeps_the_old_data_for_ever() -> None:
    cluster = started()
    copied_at_ms, (old,) = cluster.now_ms, cluster.state.tasks.values()
    cluster.now_ms += 50_000
    cluster.fence(silent_ms=45_000)
    assert cluster.state.storage.held_names(old.node_id) == {"data"}
    advance(cluster, "done")
    cluster.settle()
    assert cluster.where("db") == {0: "b"}
    assert cluster.state.tasks[old.id].desired is Desired.STOP
    current = data_on(cluster, "b")
    assert (current.engine_name, current.must_exist) == ("data.cube-standbyb-a", True)
    assert data_on(cluster, "a").engine_name not in ("data", current.engine_name)
    assert cluster.set_aside() == {"data on id-a"}
    assert cluster.discarded() == {"data.cube-standbyb-a-log on id-b"}
    assert leftovers(cluster.state, old.node_id, cluster.now_ms + YEAR_MS) == []
    (record,) = cluster.state.storage.failovers
    times = record.good_until_ms, record.last_seen_ms, record.stopped_by_ms
    assert [at_ms - copied_at_ms for at_ms in times] == [0, 5_000, 5_000 + LEASE_MS]
    assert load(dump(cluster.state)).storage == cluster.state.storage


def test_only_the_leaders_fence_after_the_lease_lets_a_failover_advance() -> None:
    cluster = started()
    stale = FenceFailover(term=cluster.term + 1, id="first1", silent_ms=YEAR_MS)
    outcomes = [
        advance(cluster, "holding"),
        advance(cluster, "done"),
        cluster.fence(LEASE_MS - 1),
        cluster.do(stale),
        cluster.round(),
    ]
    assert all(isinstance(outcome, Rejected) for outcome in outcomes)
    assert cluster.result == "copying"


def test_fence_does_not_apply_to_a_move() -> None:
    cluster = StandbyCluster()
    start(cluster, "move", "a", "b")
    outcome = cluster.fence()
    assert isinstance(outcome, Rejected) and outcome.reason is RejectReason.NOT_FOUND


@pytest.mark.parametrize(
    ("status", "target", "message"),
    [
        (NodeStatus.READY, "b", "node a is not down"),
        (NodeStatus.SUSPECT, "b", "node a is not down"),
        (NodeStatus.DOWN, "c", "node c has no standby copy of data"),
    ],
)
def test_failover_needs_a_dead_home_and_a_copy(
    status: NodeStatus, target: str, message: str
) -> None:
    cluster = StandbyCluster()
    cluster.down("a", status)
    assert start(cluster, "failover", "a", target) == Rejected(RejectReason.REFUSED, message)


def report_running(cluster: StandbyCluster) -> None:
    cluster.report(min(cluster.state.tasks), "running")


@pytest.mark.parametrize("is_fenced", [False, True])
@pytest.mark.parametrize(
    ("event", "code"),
    [
        (lambda cluster: cluster.down("a", NodeStatus.READY), "node_returned"),
        (report_running, "node_returned"),
        (lambda cluster: cluster.down("b"), "node_down"),
        (lambda cluster: cluster.do(c.SetDrain(cluster.node("b"), 1_000)), "target_unfit"),
        (
            lambda cluster: cluster.running(
                job("big", {"g": group(resources=Resources(3950, 0, 0))}), "b"
            ),
            "target_unfit",
        ),
        (
            lambda cluster: cluster.running(
                job("rival", {"g": group(mounts=volumes("data"))}), "b"
            ),
            "name_taken",
        ),
    ],
)
@pytest.mark.usefixtures("unowned_volumes")
def test_interrupted_failover_gives_up_nothing_and_keeps_the_copy(
    event: Callable[[StandbyCluster], object], code: str, is_fenced: bool
) -> None:
    cluster = started()
    (old,), copy = cluster.state.tasks.values(), cluster.standby.copy
    if is_fenced:
        cluster.fence()
    event(cluster)
    cluster.fence()
    advance(cluster, "done")
    storage = cluster.state.storage
    assert cluster.result == code
    assert (storage.data, storage.set_aside, storage.failovers) == ({}, (), ())
    assert (cluster.standby.copy, cluster.state.tasks[old.id].desired) == (copy, Desired.RUN)
    assert leftovers(cluster.state, cluster.node("b"), cluster.now_ms) == []


def test_returning_home_ends_the_hold_at_once() -> None:
    cluster = started()
    cluster.fence()
    cluster.down("a", NodeStatus.READY)
    assert cluster.state.storage.held_names(cluster.node("a")) == frozenset()


@pytest.mark.parametrize(("behind_ms", "result"), [(30_000, "holding"), (30_001, "needs_consent")])
def test_fence_checks_the_loss_of_an_automatic_failover(behind_ms: int, result: str) -> None:
    cluster = started(is_automatic=True)
    cluster.now_ms += behind_ms + LEASE_MS
    cluster.fence()
    assert cluster.result == result


def test_automatic_failover_needs_consent_once_its_home_has_been_removed() -> None:
    cluster = started(is_automatic=True)
    cluster.do(c.RemoveNode(cluster.node("a"), compromised=True))
    cluster.fence(0)
    assert cluster.result == "needs_consent"


def test_manual_failover_without_a_lease_does_not_claim_that_the_old_task_stopped() -> None:
    cluster = StandbyCluster(database(failover=MANUAL))
    cluster.down("a")
    start(cluster, "failover", "a", "b")
    cluster.fence(0)
    advance(cluster, "done")
    cluster.settle()
    assert (cluster.where("db"), cluster.state.storage.failovers[0].stopped_by_ms) == ({0: "b"}, 0)


def test_lost_volume_fails_over_after_its_home_was_removed() -> None:
    cluster = StandbyCluster()
    cluster.remove_node("a")
    removed_at_ms = cluster.now_ms
    cluster.now_ms += YEAR_MS
    cluster.fail_over()
    cluster.settle()
    (record,) = cluster.state.storage.failovers
    assert (cluster.where("db"), record.source_name) == ({0: "b"}, "a")
    assert (record.last_seen_ms, record.stopped_by_ms) == (removed_at_ms, 0)


def test_failover_fails_if_the_volume_is_recovered_meanwhile() -> None:
    cluster = started()
    cluster.fence()
    cluster.remove_node("a")
    cluster.do(RelocateVolume("data", node_id(cluster, "a"), cluster.node("c")))
    advance(cluster, "done")
    assert (cluster.result, cluster.set_aside()) == (
        "job_changed",
        {"data.cube-standbyb-a on id-b"},
    )


def test_failover_uses_the_previous_target_until_the_new_one_has_a_copy() -> None:
    cluster = StandbyCluster()
    cluster.assign_standby("c")
    cluster.down("a")
    cluster.fail_over()
    assert data_on(cluster, "b").copy_id == "standbyb-a"


def failed_back() -> StandbyCluster:
    cluster = StandbyCluster()
    cluster.down("a")
    cluster.fail_over()
    cluster.down("a", NodeStatus.READY)
    cluster.report(min(cluster.state.tasks), "completed", released=True)
    cluster.settle()
    cluster.assign_standby("a", home="b")
    cluster.round()
    cluster.down("b")
    cluster.fail_over("b", "a", "second")
    cluster.settle()
    return cluster


def test_failing_back_keeps_the_diverged_data_of_both_nodes() -> None:
    cluster = failed_back()
    assert (cluster.where("db"), data_on(cluster, "a").copy_id) == ({0: "a"}, "standbya-a")
    assert cluster.set_aside() == {"data on id-a", "data.cube-standbyb-a on id-b"}
    assert cluster.discarded() == {
        "data.cube-standbyb-a-log on id-b",
        "data.cube-standbya-a-log on id-a",
    }


def test_limit_on_set_aside_copies_spares_those_of_failovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(volume_copies, "SET_ASIDE_MAX", 3)
    cluster = failed_back()
    diverged = cluster.set_aside()
    for id_ in ("third3", "fourth"):
        complete(cluster, "restore", "a", "a", id_=id_)
    assert cluster.set_aside() == diverged | {"data.cube-third3 on id-a"}


def test_only_acknowledged_failovers_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover_records, "ACKNOWLEDGED_FAILOVERS_MAX", 1)
    cluster = failed_back()
    assert cluster.do(AcknowledgeFailover("second")) == Done()
    assert cluster.do(AcknowledgeFailover("second")) == Done(changed=False)
    assert [one.is_acknowledged for one in cluster.state.storage.failovers] == [False, True]
    cluster.do(AcknowledgeFailover("first1"))
    assert [one.id for one in cluster.state.storage.failovers] == ["first1"]
