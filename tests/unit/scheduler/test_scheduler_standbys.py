"""Tests for the choice of standbys, and for the decision to fail over."""

from collections.abc import Callable

import msgspec
import pytest

from cube.model import commands as c
from cube.model.job import FailoverMode, VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done
from cube.model.resources import Resources
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import StartVolumeOperation
from cube.model.storage.standbys import AcknowledgeFailover, FenceFailover
from cube.scheduler.failovers import Blocker, Outlook, failover_outlook, next_step
from cube.scheduler.standbys import next_change
from tests.support.builders import facts, group, job
from tests.support.failovers import AUTOMATIC, LEASE_MS, MANUAL, StandbyCluster, database
from tests.support.volume_operations import advance, start, volumes

Event = Callable[[StandbyCluster], object]
TEN_MINUTES_MS = 600_000


def targets(cluster: StandbyCluster) -> list[str]:
    """Apply node a's changes until there are none, and return the standbys' nodes."""
    for _ in range(5):
        state = cluster.state
        change = next_change(state, cluster.node("a"), cluster.now_ms, str(state.index))
        if change is None:
            return [state.name_of_node(one.target) for one in state.storage.standbys]
        assert cluster.do(change) == Done()
    raise AssertionError("the changes do not end")


def fill(cluster: StandbyCluster) -> None:
    cluster.running(job("big", {"g": group(resources=Resources(3950, 0, 0))}), "b")


def take_name(cluster: StandbyCluster) -> None:
    cluster.running(job("rival", {"g": group(mounts=volumes("data"))}), "b")


def fail_rounds(code: FailureCode) -> Event:
    return lambda cluster: [cluster.round(code) for _ in range(3)]


def test_standby_is_never_on_the_same_host() -> None:
    cluster = StandbyCluster(target="")
    cluster.do(c.RegisterNode(facts("b", advertise="host-a")))
    assert targets(cluster) == ["c"]


@pytest.mark.usefixtures("unowned_volumes")
def test_volume_that_a_group_mounts_on_every_node_gets_no_standby() -> None:
    cluster = StandbyCluster(target="")
    cluster.submit(job("agent", {"g": group(mounts=volumes("data"), everywhere=True)}))
    assert targets(cluster) == []


@pytest.mark.parametrize(
    ("event", "at_once", "later"),
    [
        (lambda cluster: None, "b", "b"),
        (fail_rounds(FailureCode.NO_SPACE), "b", "c"),
        (fail_rounds(FailureCode.FREEZE_TOO_LONG), "b", "b"),
        (lambda cluster: cluster.do(c.SetDrain(cluster.node("b"), 1_000)), "c", "c"),
        (lambda cluster: cluster.remove_node("b"), "c", "c"),
        (fill, "c", "c"),
        (take_name, "c", "c"),
        (lambda cluster: [cluster.down(name) for name in "bcd"], "b", "b"),
        (lambda cluster: [cluster.down(name) for name in "ab"], "b", "b"),
        (lambda cluster: cluster.do(c.DeleteJob("db")), "b", "b"),
        (lambda cluster: cluster.submit(database(options=VolumeOptions(max_loss_ms=0))), "", ""),
    ],
)
@pytest.mark.usefixtures("unowned_volumes")
def test_standby_is_replaced_at_once_or_after_ten_minutes(
    event: Event, at_once: str, later: str
) -> None:
    cluster = StandbyCluster()
    event(cluster)
    cluster.now_ms += TEN_MINUTES_MS - 1
    assert targets(cluster) == list(at_once)
    cluster.now_ms += 10_001
    assert targets(cluster) == list(later)


@pytest.mark.parametrize(
    ("failover", "size_bytes", "wait_ms"),
    [
        (MANUAL, 1, TEN_MINUTES_MS),
        (AUTOMATIC, 1, 60_000),
        (AUTOMATIC, 2 * 10**9, 200_000),
        (AUTOMATIC, 10**12, TEN_MINUTES_MS),
    ],
)
def test_dead_target_is_replaced_sooner_if_max_loss_depends_on_it(
    failover: FailoverMode, size_bytes: int, wait_ms: int
) -> None:
    cluster = StandbyCluster(database(failover=failover))
    record = cluster.next_round()
    assert record.copy is not None
    copy = msgspec.structs.replace(record.copy, size_bytes=size_bytes)
    cluster.do(msgspec.structs.replace(record, copy=copy))
    cluster.down("b")
    cluster.now_ms += wait_ms - 1
    assert targets(cluster) == ["b"]
    cluster.now_ms += 1
    assert targets(cluster) == ["c"]


def test_target_that_dies_before_its_first_copy_is_replaced_at_once() -> None:
    cluster = StandbyCluster(target="")
    assert targets(cluster) == ["b"]
    cluster.down("b")
    assert targets(cluster) == ["c"]


def test_set_that_has_grown_keeps_its_target_and_its_old_copy() -> None:
    cluster = StandbyCluster(target="d")
    cluster.submit(database("data", "logs"))
    cluster.roll()
    assert targets(cluster) == ["d"]
    assert cluster.standby.copy is not None
    assert (cluster.standby.names, cluster.standby.copy.names) == (("data", "logs"), ("data",))


def outlook(cluster: StandbyCluster, home: str = "a") -> Outlook:
    return failover_outlook(cluster.state, cluster.volume_set(home), cluster.now_ms)


def step(cluster: StandbyCluster, silent_ms: int) -> FenceFailover | StartVolumeOperation | None:
    silence = {cluster.node("a"): silent_ms}
    return next_step(cluster.state, cluster.now_ms, cluster.term, str(cluster.state.index), silence)


def wait(cluster: StandbyCluster, duration_ms: int) -> None:
    cluster.now_ms += duration_ms


@pytest.mark.parametrize(
    ("before", "after", "blocker"),
    [
        (lambda cluster: wait(cluster, 40_000), None, None),
        (lambda cluster: wait(cluster, 40_001), None, Blocker.TOO_OLD),
        (lambda cluster: cluster.submit(database(failover=MANUAL)), None, Blocker.MANUAL),
        (lambda cluster: cluster.remove_node("b"), None, Blocker.NO_COPY),
        (lambda cluster: cluster.do(c.StopJob("db")), None, Blocker.NOT_NEEDED),
        (lambda cluster: cluster.do(c.ScaleJob("db", {"g": 0})), None, Blocker.NOT_NEEDED),
        (fill, None, Blocker.TARGET_UNFIT),
        (take_name, None, Blocker.TARGET_UNFIT),
        (None, lambda cluster: cluster.down("b"), Blocker.TARGET_UNFIT),
        (None, lambda cluster: cluster.down("a", NodeStatus.SUSPECT), Blocker.NODE_UP),
        (None, lambda cluster: cluster.remove_node("a"), Blocker.NODE_REMOVED),
        (None, lambda cluster: start(cluster, "restore", "a", "c"), Blocker.REFUSED),
        (None, lambda cluster: start(cluster, "failover", "a", "b"), Blocker.IN_PROGRESS),
    ],
)
@pytest.mark.usefixtures("unowned_volumes")
def test_outlook_names_what_prevents_an_automatic_failover(
    before: Event | None, after: Event | None, blocker: Blocker | None
) -> None:
    cluster = StandbyCluster()
    for event in filter(None, (before, lambda cluster: cluster.down("a"), after)):
        event(cluster)
    assert outlook(cluster).blocker is blocker


def test_task_from_before_max_loss_was_set_prevents_an_automatic_failover() -> None:
    cluster = StandbyCluster(database(failover=MANUAL))
    cluster.down("a")
    cluster.submit(database())
    assert outlook(cluster) == Outlook(Blocker.NO_LEASE, "db.g.0")


def lose_homes(cluster: StandbyCluster, times: int) -> str:
    """Let the set's home die and return repeatedly, with no operator. Return its last home."""
    home = "a"
    for _ in range(times):
        old = cluster.node(home)
        cluster.down(home)
        wait(cluster, 60_000)
        request = next_step(
            cluster.state, cluster.now_ms, cluster.term, str(cluster.now_ms), {old: 60_000}
        )
        assert isinstance(request, StartVolumeOperation)
        assert cluster.do(request) == Done()
        cluster.fence(60_000, request.id)
        advance(cluster, "done", request.id)
        cluster.down(home, NodeStatus.READY)
        for task in cluster.state.tasks_of_node(old):
            cluster.report(task.id, "completed", released=True)
        cluster.settle()
        home = cluster.state.name_of_node(request.target)
        change = next_change(cluster.state, request.target, cluster.now_ms, request.id)
        assert change is not None
        assert (cluster.do(change), cluster.round()) == (Done(), Done())
    return home


@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_seventh_loss_in_an_hour_waits_for_the_hour_or_an_operator(is_acknowledged: bool) -> None:
    cluster = StandbyCluster()
    home = lose_homes(cluster, 6)
    failovers = cluster.state.storage.failovers
    assert [one.is_acknowledged for one in failovers] == [False] * 6
    cluster.down(home)
    cluster.now_ms = failovers[0].at_ms + 3_599_999
    assert outlook(cluster, home).blocker is Blocker.TOO_OFTEN
    if is_acknowledged:
        cluster.do(AcknowledgeFailover(failovers[0].id))
    else:
        wait(cluster, 1)
    assert outlook(cluster, home).blocker is None


def test_limits_on_records_do_not_prevent_a_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in (
        "statemachine.handlers.failover_records.FAILOVERS_MAX",
        "statemachine.handlers.volume_copies.SET_ASIDE_MAX",
    ):
        monkeypatch.setattr(f"cube.{limit}", 2)
    cluster = StandbyCluster()
    lose_homes(cluster, 4)
    storage = cluster.state.storage
    assert (len(storage.failovers), len(storage.set_aside)) == (2, 2)
    assert storage.set_aside[0].engine_name == "data"
    assert storage.set_aside[1].at_ms == storage.failovers[1].at_ms


@pytest.mark.parametrize(("after_ms", "due_ms"), [(10_000, 30_000), (30_000, LEASE_MS)])
def test_leader_waits_for_half_a_minute_and_for_the_lease(after_ms: int, due_ms: int) -> None:
    cluster = StandbyCluster(database(lost_after_ms=after_ms))
    cluster.down("a")
    wait(cluster, 3_600_000)  # only the monotonic silence counts
    assert step(cluster, due_ms - 1) is None
    assert isinstance(step(cluster, due_ms), StartVolumeOperation)


def test_manual_failover_is_fenced_as_soon_as_the_lease_has_ended() -> None:
    cluster = StandbyCluster()
    cluster.down("a")
    start(cluster, "failover", "a", "b")
    assert step(cluster, LEASE_MS - 1) is None
    expected = FenceFailover(term=cluster.term, id="first1", silent_ms=LEASE_MS)
    assert step(cluster, LEASE_MS) == expected


@pytest.mark.parametrize(
    ("code", "expected_s"),
    [(FailureCode.IMAGE, [38, 43, 53, 73, 113]), (FailureCode.CANCELLED, [38])],
)
def test_failed_automatic_failover_is_retried_a_few_times(
    code: FailureCode, expected_s: list[int]
) -> None:
    cluster = StandbyCluster()
    cluster.down("a")
    started_s = []
    for second in range(1, 600):
        wait(cluster, 1_000)
        if request := step(cluster, second * 1_000):
            started_s.append(second)
            cluster.do(request)
            cluster.do(
                AdvanceVolumeOperation(request.id, OperationStep.FAILED, VolumeFailure(code))
            )
    assert (started_s, outlook(cluster).blocker) == (expected_s, Blocker.GAVE_UP)
    cluster.down("a", NodeStatus.READY)
    cluster.round()
    assert outlook(cluster).blocker is Blocker.NODE_UP


def test_new_leader_does_not_start_the_new_task_before_it_has_waited_for_the_lease() -> None:
    cluster = StandbyCluster()
    cluster.down("a")
    start(cluster, "failover", "a", "b")
    cluster.fence()
    advance(cluster, "done")
    for silent_ms, where in ((LEASE_MS - 1, {}), (LEASE_MS, {0: "b"})):
        cluster.change_leader()
        cluster.silent_ms = {cluster.node("a"): silent_ms}
        cluster.settle()
        assert cluster.where("db") == where
