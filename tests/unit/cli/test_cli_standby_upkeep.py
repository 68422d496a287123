"""Tests for standbys whose node cannot take over, and for the failovers of deleted volumes."""

import msgspec
import pytest

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.data.explain.standbys import failovers_of
from cube.model import commands as c
from cube.model.finding_records import FindingCode
from cube.model.lifecycle import NodeStatus
from cube.model.storage.volumes import RelocateVolume
from cube.scheduler.why.standbys import standby_warnings
from tests.support.builders import TERM
from tests.support.failovers import StandbyCluster, database


def problems(cluster: StandbyCluster) -> list[str]:
    """Return the warnings of `cube status`, and check that notifications have the same."""
    warnings = standby_warnings(cluster.state, cluster.now_ms)
    found = findings(cluster.state, cluster.now_ms, {}, SlotsOfJobs(), lambda *_: [])
    details = [one.detail for one in found if one.code is FindingCode.STANDBY_BEHIND]
    assert details == [one.split(": ", 1)[1] for one in warnings]
    return warnings


def without_spare_nodes() -> StandbyCluster:
    cluster = StandbyCluster()
    for name in "cd":
        cluster.do(c.SetEligibility(cluster.node(name), False))
    assert problems(cluster) == []
    return cluster


def test_status_warns_while_the_only_node_for_a_standby_is_drained() -> None:
    cluster = without_spare_nodes()
    cluster.do(c.SetDrain(cluster.node("b"), 60_000))
    (warning,) = problems(cluster)
    assert "cannot fail over to b" in warning and "cube node undrain b" in warning
    cluster.do(c.SetDrain(cluster.node("b"), None))
    assert problems(cluster) == []


def test_status_warns_while_the_only_node_for_a_standby_is_cordoned() -> None:
    cluster = without_spare_nodes()
    cluster.do(c.SetEligibility(cluster.node("b"), False))
    (warning,) = problems(cluster)
    assert "cube node uncordon b" in warning


def test_status_warns_when_the_tasks_no_longer_fit_on_the_standby() -> None:
    cluster = without_spare_nodes()
    state, b = cluster.state, cluster.node("b")
    full = state.reserved.set(b, state.nodes[b].facts.capacity)
    (warning,) = standby_warnings(msgspec.structs.replace(state, reserved=full), cluster.now_ms)
    assert "cannot fail over to b" in warning and "make room" in warning


def test_status_is_silent_if_another_node_can_take_the_standby() -> None:
    cluster = StandbyCluster()
    cluster.do(c.SetDrain(cluster.node("b"), 60_000))
    assert problems(cluster) == []


def test_status_is_silent_while_the_standby_misses_a_heartbeat() -> None:
    cluster = without_spare_nodes()
    cluster.do(c.SetNodeStatus(TERM, cluster.node("b"), NodeStatus.SUSPECT))
    assert problems(cluster) == []


def removed_after_failover(*names: str) -> StandbyCluster:
    cluster = StandbyCluster(database(*names))
    cluster.down("a")
    cluster.fail_over()
    cluster.do(c.DeleteJob("db"))
    cluster.roll()
    return cluster


def test_deleting_a_volume_settles_its_failovers_and_keeps_set_aside_data() -> None:
    cluster = removed_after_failover("data")
    assert "cube volume ack data" in standby_warnings(cluster.state, cluster.now_ms)[0]
    cluster.do(RelocateVolume("data", cluster.node("b")))
    assert standby_warnings(cluster.state, cluster.now_ms) == []
    assert cluster.set_aside() == {"data on id-a"}


@pytest.mark.parametrize("names", [("data",), ("data", "logs")])
def test_new_volume_does_not_inherit_the_failovers_of_a_deleted_one(names: tuple[str, ...]) -> None:
    cluster = removed_after_failover(*names)
    cluster.do(RelocateVolume("data", cluster.node("b")))
    (failover,) = cluster.state.storage.failovers
    assert failover.is_acknowledged == ("logs" not in names)
    assert failovers_of(cluster.state, cluster.node("a"), "data") == []
    assert failovers_of(cluster.state, cluster.node("b"), "logs") == [failover] * ("logs" in names)
