"""Tests for how rounds and other changes of a volume set or its nodes affect its standby."""

from collections.abc import Callable

import msgspec
import pytest

from cube.data.volumes import sets as volume_sets
from cube.model import commands as c
from cube.model.events import ClusterEvent
from cube.model.job import MountSpec, MountType
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Rejected
from cube.model.storage.operations import FailureCode, ForgetVolumeCopy
from cube.model.storage.standbys import EndStandby, RecordStandbyRound, StandbyCopy
from cube.model.storage.volumes import RelocateVolume
from cube.volumes.core.leftovers import leftovers
from tests.support.builders import group, job
from tests.support.failovers import MANUAL, StandbyCluster, database
from tests.support.volume_operations import complete, node_id, start, volumes

GOOD, LOG = "data.cube-standbyb-a on id-b", "data.cube-standbyb-a-log on id-b"
YEAR_MS = 365 * 86_400_000


def test_only_a_successful_round_is_committed() -> None:
    cluster = StandbyCluster()
    seen = []
    for code in (None, FailureCode.TRANSFER, FailureCode.TRANSFER, None):
        cluster.round(code)
        assert cluster.standby.copy is not None
        seen.append((cluster.standby.copy.round, cluster.standby.failures))
    assert seen == [(2, 0), (2, 1), (2, 2), (5, 0)]
    assert cluster.discarded() == set()
    events = [one for step in cluster.steps for one in step.events if type(one) is ClusterEvent]
    kinds = [one.kind.removeprefix("volume_standby_") for one in events if one.name == "data"]
    assert kinds == ["assigned", "ready", "failed", "ready"]


def test_ordinary_round_emits_no_event_and_changes_no_other_record() -> None:
    cluster = StandbyCluster()
    before = cluster.state.storage
    cluster.round()
    assert cluster.steps[-1].events == ()
    assert cluster.state.storage != before
    assert cluster.state.storage.differs_only_in_standbys(before)
    cluster.do(EndStandby("standbyb"))
    assert not cluster.state.storage.differs_only_in_standbys(before)


def test_empty_round_invalidates_a_delayed_round_and_keeps_the_failure() -> None:
    cluster = StandbyCluster()
    cluster.round(FailureCode.TRANSFER)
    before, delayed = cluster.standby, cluster.next_round()
    cluster.do(RecordStandbyRound(id="standbyb", round=delayed.round))
    assert isinstance(cluster.do(delayed), Rejected)
    assert cluster.standby == msgspec.structs.replace(before, round=delayed.round)


def test_round_that_names_another_copy_is_rejected() -> None:
    cluster = StandbyCluster()
    other = StandbyCopy(node_id=cluster.node("b"), copy_id="other-a", at_ms=0)
    wrong = msgspec.structs.replace(cluster.next_round(), copy=other)
    assert isinstance(cluster.do(wrong), Rejected)


@pytest.mark.parametrize(("ahead_ms", "expected_ms"), [(3_600_000, -700), (-5_000, -5_000)])
def test_copy_is_never_newer_than_its_age_allows(ahead_ms: int, expected_ms: int) -> None:
    cluster = StandbyCluster()
    cluster.do(cluster.next_round(ahead_ms, age_ms=700))
    assert cluster.standby.copy is not None
    assert cluster.standby.copy.at_ms == cluster.now_ms + expected_ms


def test_time_correction_never_makes_a_copy_look_newer() -> None:
    cluster = StandbyCluster()
    cluster.now_ms += 300_000  # an idle period that looks like the jump
    cluster.do(c.Noop())
    cluster.now_ms -= 60_000
    cluster.do(c.CorrectTime(cluster.term, 60_000))
    assert cluster.standby.copy is not None
    assert cluster.state.now_ms - cluster.standby.copy.at_ms == 300_000


def test_good_copy_is_kept_until_the_new_target_has_one() -> None:
    cluster = StandbyCluster()
    cluster.assign_standby("c")
    cluster.round(FailureCode.NO_SPACE)
    assert cluster.discarded() == {LOG}
    cluster.round()
    assert cluster.discarded() == {GOOD, LOG}
    b = cluster.node("b")
    for leftover in leftovers(cluster.state, b, cluster.now_ms):
        assert cluster.do(ForgetVolumeCopy(b, leftover.engine_name)) == Done()
    assert cluster.discarded() == set()


@pytest.mark.parametrize("status", [NodeStatus.SUSPECT, NodeStatus.DOWN])
def test_standby_cannot_be_ended_or_replaced_while_its_home_is_away(status: NodeStatus) -> None:
    cluster = StandbyCluster()
    cluster.down("a", status)
    assert isinstance(cluster.do(EndStandby("standbyb")), Rejected)
    assert isinstance(cluster.assign_standby("c"), Rejected)


@pytest.mark.parametrize(("target", "id_"), [("a", ""), ("z", ""), ("c", "standbyb"), ("c", "!")])
def test_assignment_needs_another_node_and_a_new_id(target: str, id_: str) -> None:
    assert isinstance(StandbyCluster().assign_standby(target, id_=id_), Rejected)


def test_set_with_a_host_directory_gets_no_standby() -> None:
    mounts = (*volumes("data"), MountSpec(MountType.BIND, "/x", "/srv/x", create=True))
    cluster = StandbyCluster(database(mounts=mounts), target="")
    assert isinstance(cluster.assign_standby("b"), Rejected)


@pytest.mark.usefixtures("unowned_volumes")
def test_one_job_cannot_use_up_all_standbys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(volume_sets, "OWNER_STANDBYS_MAX", 1)
    cluster = StandbyCluster()
    cluster.do(c.ScaleJob("db", {"g": 2}))
    cluster.assign("db", "g", [1], "c")
    cluster.running(job("other", {"g": group(mounts=volumes("data"))}, max_loss_ms=60_000), "d")
    assert isinstance(cluster.assign_standby("b", home="c", id_="second"), Rejected)
    assert cluster.assign_standby("b", home="d", id_="second") == Done()
    assert cluster.assign_standby("c") == Done()


def remove_volume(cluster: StandbyCluster) -> None:
    cluster.do(c.DeleteJob("db"))
    cluster.settle()
    assert cluster.standby.copy is not None
    cluster.do(RelocateVolume("data", cluster.node("a")))


@pytest.mark.parametrize(
    "change",
    [
        lambda cluster: cluster.do(EndStandby("standbyb")),
        lambda cluster: complete(cluster, "move", "a", "b"),
        lambda cluster: complete(cluster, "restore", "a", "a"),
        lambda cluster: complete(cluster, "restore", "a", "c"),
        remove_volume,
    ],
)
def test_copies_are_discarded_when_the_volume_is_replaced_while_its_home_is_up(
    change: Callable[[StandbyCluster], object],
) -> None:
    cluster = StandbyCluster()
    change(cluster)
    assert (cluster.state.storage.standbys, cluster.discarded()) == ((), {GOOD, LOG})


@pytest.mark.parametrize(
    "change",
    [
        lambda cluster: complete(cluster, "restore", "a", "b"),
        lambda cluster: cluster.do(RelocateVolume("data", node_id(cluster, "a"))),
        lambda cluster: cluster.do(
            RelocateVolume("data", node_id(cluster, "a"), cluster.node("c"))
        ),
    ],
)
def test_good_copy_is_kept_for_ever_when_a_lost_volume_is_replaced(
    change: Callable[[StandbyCluster], object],
) -> None:
    cluster = StandbyCluster()
    cluster.remove_node("a")
    change(cluster)
    assert (cluster.state.storage.standbys, cluster.set_aside()) == ((), {GOOD})
    found = leftovers(cluster.state, cluster.node("b"), cluster.now_ms + YEAR_MS)
    assert [one.engine_name for one in found] == ["data.cube-standbyb-a-log"]


def test_restore_under_another_name_leaves_the_standby_alone() -> None:
    cluster = StandbyCluster()
    before = cluster.standby
    complete(cluster, "restore", "a", "a", as_name="check")
    assert cluster.standby == before


def test_copy_from_before_a_partial_restore_cannot_be_used() -> None:
    cluster = StandbyCluster(database("data", "logs"))
    complete(cluster, "restore", "a", "a", ("logs",))
    assert cluster.standby.names == ("data",)
    cluster.down("a")
    assert isinstance(
        start(cluster, "failover", "a", "b", ("data", "logs"), id_="second"), Rejected
    )


def test_copy_survives_an_added_volume_but_is_not_started_without_it() -> None:
    cluster = StandbyCluster(database(failover=MANUAL))
    cluster.submit(database("data", "logs", failover=MANUAL))
    cluster.roll()
    cluster.assign_standby("b", id_="second")
    assert not cluster.discarded()
    cluster.remove_node("a")
    for names in (("data",), ("data", "logs")):
        assert isinstance(start(cluster, "failover", "a", "b", names), Rejected)
    cluster.do(RelocateVolume("logs", node_id(cluster, "a")))  # recover --empty
    cluster.fail_over()


def test_removed_target_falls_back_to_the_node_with_the_copy_and_then_ends_the_standby() -> None:
    cluster = StandbyCluster()
    cluster.assign_standby("c")
    cluster.remove_node("c")
    assert (cluster.standby.target, cluster.discarded()) == (cluster.node("b"), {LOG})
    cluster.remove_node("b")
    assert (cluster.state.storage.standbys, cluster.discarded()) == ((), set())
