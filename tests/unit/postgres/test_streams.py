"""Tests for the state machine's part in the rules of cube.postgres.core.commits."""

from collections import Counter
from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from cube.data.explain.missing_data import missing_data_warnings
from cube.data.protection.failovers import usable_copy
from cube.data.protection.standby_tasks import is_leaving
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, WrittenVolume
from cube.model.deployment import DeploymentStatus
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Rejected
from cube.model.storage.operations import (
    Contents,
    FailureCode,
    ForgetVolumeCopy,
    VolumeFailure,
)
from cube.model.storage.requests import StartClone, StartFailover
from cube.model.storage.standbys import EndStandby
from cube.model.storage.streams import (
    RecordStream,
    ReleaseCommits,
    StreamStep,
)
from cube.model.storage.volumes import RelocateVolume
from cube.scheduler import peers
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.scheduler.standbys import next_change
from tests.support.failovers import StandbyCluster, postgres
from tests.support.volume_operations import advance, complete, data_on, start
from tests.support.volumes.streams import OLD_HOME, Streaming, prepared, updated

Action = Callable[[Streaming], object]


@pytest.mark.parametrize("end", [Streaming.release, Streaming.refill])
def test_delayed_claim_to_be_in_sync_is_rejected(end: Action) -> None:
    cluster = Streaming()
    cluster.release()
    number = cluster.standby.round + 1
    assert end(cluster) == Done()
    cluster.record(StreamStep.FILLED, cluster.stream.fills)
    assert isinstance(cluster.record(StreamStep.IN_SYNC, number), Rejected)
    assert not cluster.standby.in_sync
    assert cluster.join() == Done()


def test_copy_that_is_being_refilled_is_not_offered() -> None:
    cluster = Streaming()
    cluster.refill()
    assert isinstance(cluster.record(StreamStep.FILLED, 1), Rejected)  # the earlier fill's
    assert isinstance(cluster.record(StreamStep.REFILLING, 2), Rejected)
    assert isinstance(cluster.join(), Rejected)
    cluster.down("a")
    assert isinstance(start(cluster, "failover", "a", "b"), Rejected)


def test_refused_server_cannot_be_in_sync() -> None:
    cluster = Streaming()
    failure = VolumeFailure(FailureCode.UNSAFE_SETTING, "fsync=off")
    cluster.do(RecordStream(id=cluster.standby.id, step=StreamStep.REFUSED, failure=failure))
    cluster.release()
    assert isinstance(cluster.join(), Rejected)
    cluster.prepare("1")
    assert cluster.join() == Done()


def test_new_database_does_not_replace_the_copy_of_the_old_one() -> None:
    cluster = Streaming()
    cluster.prepare("2")
    assert cluster.stream.refusal == VolumeFailure(FailureCode.OTHER_DATABASE)
    assert cluster.stream.database == prepared("1")


@pytest.mark.parametrize("begin", [Streaming.begin_failover, Streaming.hold_swap])
@pytest.mark.parametrize(
    "change",
    [
        Streaming.release,
        Streaming.refill,
        lambda cluster: cluster.assign_standby("c"),
        lambda cluster: cluster.do(EndStandby(cluster.standby.id)),
    ],
    ids=["release", "refill", "assign", "end"],
)
def test_standby_cannot_change_while_it_is_being_promoted(begin: Action, change: Action) -> None:
    cluster = Streaming()
    begin(cluster)
    before = cluster.standby
    assert isinstance(change(cluster), Rejected)
    assert cluster.standby == before


@pytest.mark.parametrize("switch", [Streaming.lose_home, Streaming.swap])
def test_old_home_is_never_released(switch: Action) -> None:
    cluster = Streaming()
    switch(cluster)
    assert isinstance(cluster.release(), Rejected)


@pytest.mark.parametrize("has_waited", [True, False])
def test_release_that_was_delayed_past_the_homes_death_counts_only_if_commits_went_on(
    has_waited: bool,
) -> None:
    cluster = Streaming()
    home = cluster.state.nodes[cluster.node("a")]
    release = ReleaseCommits(
        node_id=home.id,
        name="data",
        copy_id="",
        has_waited=has_waited,
        status_at_ms=home.status_at_ms,
    )
    cluster.now_ms += 2_000
    cluster.down("a", NodeStatus.SUSPECT)
    cluster.do(release)
    assert cluster.standby.in_sync == has_waited
    assert cluster.do(replace(release, status_at_ms=cluster.now_ms)) == Done()
    assert not cluster.standby.in_sync


def test_home_that_returns_during_the_promotion_can_be_released() -> None:
    cluster = Streaming()
    cluster.begin_failover()
    cluster.fence(silent_ms=0)
    assert cluster.result == "holding"
    cluster.down("a", NodeStatus.READY)
    assert isinstance(advance(cluster, "done"), Rejected)
    assert cluster.release() == Done()


@pytest.mark.parametrize("end", [Streaming.release, lambda cluster: cluster.assign_standby("c")])
def test_stale_copy_never_fails_over_by_itself(end: Action) -> None:
    cluster = Streaming()
    end(cluster)
    cluster.down("a")
    outlook = failover_outlook(cluster.state, cluster.volume_set(), cluster.now_ms)
    assert outlook.blocker is Blocker.NOT_IN_SYNC
    request = StartFailover(  # from a leader that has not heard of the change
        id="first1",
        names=("data",),
        source=cluster.node("a"),
        target=cluster.node("b"),
        is_automatic=True,
    )
    cluster.do(request)
    cluster.fence()
    assert cluster.result == "needs_consent"


def test_swap_fails_unless_the_standby_is_in_sync() -> None:
    cluster = Streaming()
    cluster.release()
    cluster.hold_swap()
    assert cluster.result == "replication"


def test_lossless_failover_does_not_block_the_next_one() -> None:
    cluster = Streaming()
    cluster.lose_home()
    cluster.protect("b", "c")
    cluster.down("b")
    assert failover_outlook(cluster.state, cluster.volume_set("b"), cluster.now_ms).blocker is None


def test_settings_are_remembered_until_the_home_has_removed_them() -> None:
    cluster = Streaming()
    cluster.release(is_final=True)  # delayed since the option was last off
    cluster.do(EndStandby(cluster.standby.id))
    cluster.release()
    assert data_on(cluster, "a").is_replicated
    cluster.release(is_final=True)
    assert not data_on(cluster, "a").is_replicated


def test_standby_has_one_task_at_a_time() -> None:
    cluster = Streaming()
    assert isinstance(cluster.start_task("second"), Rejected)
    assert cluster.start_task("second", "task-b") == Done()
    cluster.assign_standby("c")
    assert [one.id for one in cluster.state.tasks.values() if one.is_standby and one.live] == []


def test_standbys_task_ends_with_its_job() -> None:
    cluster = Streaming()
    cluster.do(c.DeleteJob("db"))
    assert not any(one.live for one in cluster.state.tasks.values())
    assert isinstance(cluster.start_task("second", "task-b"), Rejected)


# The reuse of an old home's copy


def test_old_home_is_reused_after_a_lossless_failover() -> None:
    cluster = Streaming()
    cluster.lose_home()
    assert cluster.is_reused("b")


@pytest.mark.parametrize("switch", [Streaming.lose_home, Streaming.swap])
def test_old_home_with_files_that_the_standby_lacked_is_kept_and_reported(switch: Action) -> None:
    cluster = Streaming()
    found = msgspec.structs.replace(prepared("1"), beside="/data/app.sql")
    cluster.do(RecordStream(id=cluster.standby.id, step=StreamStep.PREPARED, database=found))
    switch(cluster)
    [copy] = cluster.state.storage.set_aside
    assert not copy.is_reusable and not copy.expires
    assert "/data/app.sql" in str(missing_data_warnings(cluster.state))


def test_old_home_becomes_the_standby_in_a_swap() -> None:
    cluster = Streaming()
    cluster.swap()
    cluster.prepare("1")
    assert (cluster.standby.target, cluster.stream.copy_id) == (cluster.node("a"), "")
    assert not any(one.startswith("data on") for one in cluster.discarded())


def fail_over_and_reassign(cluster: Streaming) -> None:
    cluster.lose_home()
    assert cluster.assign_standby("a", "b") == Done()


@pytest.mark.parametrize("switch", [fail_over_and_reassign, Streaming.swap])
def test_old_home_stays_set_aside_until_the_new_server_has_run(switch: Action) -> None:
    cluster = Streaming()
    switch(cluster)
    assert OLD_HOME in cluster.set_aside()
    cluster.prepare("1")
    assert OLD_HOME not in cluster.set_aside() | cluster.discarded()


@pytest.mark.parametrize("switch", [fail_over_and_reassign, Streaming.swap])
def test_untouched_old_home_is_kept_until_another_standby_is_in_sync(switch: Action) -> None:
    cluster = Streaming()
    switch(cluster)
    cluster.prepare("1")
    assert cluster.assign_standby("c", "b", id_="unfinished") == Done()
    assert OLD_HOME in cluster.set_aside() - cluster.discarded()
    cluster.protect("b", "c")
    assert OLD_HOME in cluster.discarded() - cluster.set_aside()


@pytest.mark.parametrize("switch", [fail_over_and_reassign, Streaming.swap])
def test_untouched_old_home_is_kept_if_the_standby_returns_to_its_host(switch: Action) -> None:
    cluster = Streaming()
    switch(cluster)
    cluster.prepare("1")
    assert cluster.assign_standby("c", "b", id_="elsewhere") == Done()
    assert cluster.assign_standby("a", "b", id_="returned") == Done()
    cluster.prepare("1")
    assert OLD_HOME in cluster.set_aside() - cluster.discarded()


def test_copy_whose_server_does_not_start_is_not_offered() -> None:
    cluster = Streaming()
    crash = VolumeFailure(FailureCode.NOT_STARTING, "FATAL: no such directory")
    for failure, is_offered in (crash, False), (None, True):
        cluster.do(RecordStream(id=cluster.standby.id, step=StreamStep.WORKING, failure=failure))
        assert (usable_copy(cluster.state, cluster.volume_set()) is not None) == is_offered


def test_old_home_is_kept_after_a_failover_that_gave_up_commits() -> None:
    cluster = Streaming()
    cluster.release()
    cluster.lose_home()
    assert not cluster.is_reused("b")


def restore_and_delete_the_rest(cluster: Streaming) -> str:
    complete(cluster, "restore", "b", "b", id_="second")
    cluster.do(ForgetVolumeCopy(cluster.node("b"), "data.cube-standbyb-a"))
    return "b"


def restore_after_removal(cluster: Streaming) -> str:
    cluster.remove_node("b")
    complete(cluster, "restore", "b", "c", id_="second")
    return "c"


def lose_the_data(cluster: Streaming) -> str:
    cluster.see("b", Contents.FILLED)
    cluster.see("b", Contents.EMPTY)
    assert data_on(cluster, "b").missing_since_ms
    return "b"


def lose_the_data_and_find_other_data(cluster: Streaming) -> str:
    lose_the_data(cluster)
    cluster.see("b", Contents.FILLED)
    return "b"


def lose_the_data_and_start_afresh(cluster: Streaming) -> str:
    lose_the_data(cluster)
    assert cluster.do(RelocateVolume("data", cluster.node("b"))) == Done()
    return "b"


LOSSES = (restore_after_removal, lose_the_data_and_find_other_data, lose_the_data_and_start_afresh)


@pytest.mark.parametrize("lose", [*LOSSES, lose_the_data, restore_and_delete_the_rest])
def test_old_home_is_kept_once_its_successor_is_lost(lose: Callable[[Streaming], str]) -> None:
    cluster = Streaming()
    cluster.lose_home()
    assert not cluster.is_reused(lose(cluster))


def lose_the_data_and_reassign(cluster: Streaming) -> None:
    lose_the_data(cluster)
    assert cluster.assign_standby("c", "b") == Done()


@pytest.mark.parametrize("lose", [*LOSSES, lose_the_data_and_reassign])
def test_untouched_old_home_is_set_aside_again_if_its_successor_is_lost(lose: Action) -> None:
    cluster = Streaming()
    cluster.swap()
    cluster.prepare("1")
    lose(cluster)
    assert OLD_HOME in cluster.set_aside() - cluster.discarded()


def test_old_home_is_not_overwritten_while_it_is_restored_under_another_name() -> None:
    cluster = Streaming()
    cluster.lose_home()
    request = StartClone(
        id="second",
        names=("data",),
        source=cluster.node("a"),
        target=cluster.node("a"),
        set_aside="data",
        as_name="old",
    )
    assert cluster.do(request) == Done()
    assert not cluster.is_reused("b")


NO_PSQL = VolumeFailure(FailureCode.NOT_POSTGRES, "the image has no psql")


def refuse(cluster: StandbyCluster, version: int) -> None:
    step = StreamStep.REFUSED
    cluster.do(RecordStream(id=cluster.standby.id, step=step, number=version, failure=NO_PSQL))


def test_update_succeeds_once_its_server_is_accepted_despite_an_earlier_refusal() -> None:
    cluster = Streaming()
    refuse(cluster, 1)
    updated(cluster).prepare("1", version=2)
    cluster.roll(1_000)
    assert cluster.deployment("db").status is DeploymentStatus.SUCCESSFUL


def test_standby_is_known_to_be_leaving_as_soon_as_an_update_is_accepted() -> None:
    cluster = updated(Streaming())
    assert not is_leaving(cluster.state, cluster.standby)
    cluster.prepare("1", version=2)
    assert is_leaving(cluster.state, cluster.standby)
    cluster.release()
    assert not is_leaving(cluster.state, cluster.standby)


@pytest.mark.parametrize(
    ("verdict", "reason"),
    [
        (lambda cluster: refuse(cluster, 2), "the image has no psql"),
        (lambda cluster: cluster.prepare("2", version=2), "is running a new database"),
    ],
)
def test_update_to_an_unsuitable_server_is_rolled_back(
    verdict: Callable[[Streaming], object], reason: str
) -> None:
    cluster = updated(Streaming())
    verdict(cluster)
    cluster.roll(1_000)
    job = cluster.state.job_named("db")
    assert job is not None and job.spec.groups["g"].image == "db"
    assert reason in job.deployments[1].message


def test_anonymous_volume_of_a_refused_server_is_set_aside_and_the_standby_is_kept() -> None:
    cluster = updated(Streaming())
    written = WrittenVolume(cluster.live("db")[0].id, "/var/lib/postgresql", "a" * 64)
    report = ReportVolumes(cluster.node("a"), written=(written,))
    cluster.do(report)
    cluster.prepare("2", version=2)
    cluster.roll(1_000)
    cluster.do(report)
    assert cluster.volume_set().names == ("data",)
    assert cluster.set_aside() == {f"{'a' * 64} on id-a"}


@pytest.mark.parametrize("was_postgres", [False, True])
def test_home_stops_probing_a_volume_that_never_had_postgres(was_postgres: bool) -> None:
    cluster = Streaming() if was_postgres else StandbyCluster(postgres(), "")
    cluster.assign_standby("c")
    refuse(cluster, 1)
    cluster.do(EndStandby(cluster.standby.id))
    assert data_on(cluster, "a").is_replicated is was_postgres


def test_standby_with_a_copy_stays_when_a_peer_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Streaming()
    crowded = Counter({cluster.node("b"): 1})
    monkeypatch.setattr(peers, "crowding", lambda *_: (crowded, None))
    assert next_change(cluster.state, cluster.node("a"), cluster.now_ms, "seed") is None


def test_replaced_standbys_copy_is_kept_until_the_new_one_is_in_sync() -> None:
    cluster = Streaming()
    old = cluster.node("b"), cluster.stream.copy_id

    def is_discarded() -> bool:
        return old in {(one.node_id, one.copy_id) for one in cluster.state.storage.discarded}

    assert cluster.assign_standby("c") == Done()
    cluster.prepare("1")
    assert cluster.start_task("task-c") == Done()
    assert cluster.record(StreamStep.REFILLING, 1) == Done()
    assert cluster.record(StreamStep.FILLED, 1) == Done()
    assert not is_discarded()
    assert cluster.join() == Done()
    assert is_discarded()
    assert not cluster.state.storage.set_aside
