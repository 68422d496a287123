"""Tests for how volume moves, backups and restores affect the state and the scheduler."""

from collections.abc import Callable
from typing import Any

import pytest

from cube.data.volumes.claims import claims_of
from cube.model import commands as c
from cube.model.job import (
    DockerOptions,
    JobType,
    MountSpec,
    MountType,
    OnPartition,
    RestartCondition,
    RestartPolicy,
)
from cube.model.lifecycle import Desired
from cube.model.outcome import Done, Outcome, Rejected
from cube.model.resources import Resources
from cube.model.storage.operations import (
    FINISHED_OPERATIONS_MAX,
    MOVED_COPY_KEEP_MS,
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    ForgetVolumeCopy,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.volumes import RelocateVolume
from cube.statemachine.snapshot import dump, load
from cube.volumes.core.leftovers import leftovers
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import facts, group, job
from tests.support.volume_operations import advance, complete, data_on, node_id, start, volumes

DATA = volumes("data")
BACKUP = BackupRecord(snapshot="snapshot", at_ms=1)
CANCEL = AdvanceVolumeOperation(
    "first1", OperationStep.FAILED, VolumeFailure(FailureCode.CANCELLED)
)


def running(**changes: Any) -> Cluster:
    """Return a three-node cluster in which job "web" runs on node "a" and mounts volume "data"."""
    cluster = Cluster("a", "b", "c")
    cluster.running(web(1, **({"mounts": DATA} | changes)), "a")
    cluster.settle()
    return cluster


def refusal(outcome: Outcome) -> str:
    assert isinstance(outcome, Rejected)
    return outcome.message


def failure(cluster: Cluster) -> FailureCode | None:
    found = cluster.state.storage.operations[-1].failure
    return None if found is None else found.code


def remove_node(cluster: Cluster, name: str) -> None:
    cluster.down(name)
    assert cluster.do(c.RemoveNode(cluster.node(name))) == Done()


def remove_job(cluster: Cluster) -> None:
    cluster.do(c.DeleteJob("web"))
    cluster.settle()


def test_failed_move_asks_for_the_restart_of_a_task_whose_stop_was_not_reported() -> None:
    cluster = running()
    start(cluster, "move", "a", "b")
    advance(cluster, "holding")
    cluster.do(CANCEL)
    task = cluster.live("web")[0]
    assert task.restart_after == task.attempt


def test_move_switches_the_copy_and_replaces_the_task_only_when_it_is_done() -> None:
    cluster = running()
    old, a = cluster.live("web")[0], cluster.node("a")
    start(cluster, "move", "a", "b")
    assert "from copying to done" in refusal(advance(cluster, "done"))
    assert cluster.state.storage.held_names(a) == frozenset()
    advance(cluster, "holding")
    cluster.settle()
    assert cluster.state.storage.held_names(a) == {"data"}
    assert cluster.live("web")[0].id == old.id
    advance(cluster, "done")
    assert cluster.state.tasks[old.id].desired_reason == "volume_moved"
    cluster.settle()
    assert cluster.where("web") == {0: "b"}
    moved = data_on(cluster, "b")
    assert (moved.engine_name, moved.must_exist, moved.series) == ("data.cube-first1", True, a)
    assert data_on(cluster, "a").engine_name not in ("data", moved.engine_name)
    assert [copy.engine_name for copy in cluster.state.storage.set_aside] == ["data"]
    assert load(dump(cluster.state)).storage == cluster.state.storage


@pytest.mark.parametrize(
    ("event", "code"),
    [
        (lambda cluster: cluster.do(CANCEL), FailureCode.CANCELLED),
        (lambda cluster: cluster.down("a"), FailureCode.NODE_DOWN),
        (lambda cluster: cluster.down("b"), FailureCode.NODE_DOWN),
        (
            lambda cluster: cluster.do(c.SetEligibility(cluster.node("b"), False)),
            FailureCode.TARGET_UNFIT,
        ),
        (
            lambda cluster: cluster.running(
                job("big", {"g": group(resources=Resources(3950, 0, 0))}), "b"
            ),
            FailureCode.TARGET_UNFIT,
        ),
        (
            lambda cluster: cluster.running(job("rival", {"g": group(mounts=DATA)}), "b"),
            FailureCode.NAME_TAKEN,
        ),
        (
            lambda cluster: cluster.running(
                job("more", {"g": group(mounts=volumes("data", "x"))}), "a"
            ),
            FailureCode.JOB_CHANGED,
        ),
    ],
)
@pytest.mark.usefixtures("unowned_volumes")
def test_interrupted_move_fails_and_leaves_task_and_data_on_the_source_node(
    event: Callable[[Cluster], object], code: FailureCode
) -> None:
    cluster = running()
    old = cluster.live("web")[0]
    start(cluster, "move", "a", "b")
    advance(cluster, "holding")
    event(cluster)
    advance(cluster, "done")
    storage = cluster.state.storage
    assert failure(cluster) is code
    assert (storage.data, storage.set_aside, storage.held_names(old.node_id)) == (
        {},
        (),
        frozenset(),
    )
    assert cluster.state.tasks[old.id].desired is Desired.RUN


@pytest.mark.parametrize(
    ("kind", "source", "target", "names", "as_name", "message"),
    [
        ("move", "a", "a", ("data", "logs"), "", "already on that node"),
        ("move", "a", "b", ("data",), "", "must be handled together"),
        ("move", "b", "c", ("data",), "", "there is no volume"),
        ("move", "a", "z", ("data", "logs"), "", "there is no node"),
        ("backup", "a", "b", ("data", "logs"), "", "on the node that has"),
        ("backup", "a", "a", (), "", "at least one volume"),
        ("restore", "a", "a", ("data", "data"), "", "listed more than once"),
        ("restore", "a", "a", ("data",), "logs", "already has a volume logs"),
        ("restore", "a", "a", ("data",), "x.cube-y", "a volume name must"),
        ("restore", "a", "a", ("data",), "cube-staging-id-a-x", "are reserved"),
        ("restore", "a", "a", ("data",), "x" * 129, "a volume name must"),
    ],
)
def test_operation_is_rejected_when_its_request_is_wrong(
    kind: str, source: str, target: str, names: tuple[str, ...], as_name: str, message: str
) -> None:
    cluster = running(mounts=volumes("data", "logs"))
    assert message in refusal(start(cluster, kind, source, target, names, as_name=as_name))
    assert cluster.state.storage.operations == ()


def test_move_is_rejected_when_its_tasks_use_a_host_directory() -> None:
    cluster = running(mounts=(*DATA, MountSpec(MountType.BIND, "/srv", "/srv", create=True)))
    assert "host directory /srv" in refusal(start(cluster, "move", "a", "b"))


def test_operation_is_rejected_while_another_uses_its_volume() -> None:
    cluster = running()
    start(cluster, "backup", "a", "a")
    assert "backup of volume data" in refusal(start(cluster, "move", "a", "b", id_="second"))


def test_id_of_a_copy_is_not_reused_after_its_operation_is_forgotten() -> None:
    cluster = running()
    complete(cluster, "restore", "a", "a")
    for number in range(FINISHED_OPERATIONS_MAX):
        start(cluster, "move", "a", "b", id_=f"moving{number}")
        cluster.do(AdvanceVolumeOperation(f"moving{number}", CANCEL.step, CANCEL.failure))
    assert len(cluster.state.storage.operations) == FINISHED_OPERATIONS_MAX
    assert "already exists" in refusal(start(cluster, "restore", "a", "a"))


def test_last_good_backup_survives_a_failed_backup_and_a_move() -> None:
    cluster = running()
    start(cluster, "backup", "a", "a", id_="second")
    cluster.do(AdvanceVolumeOperation("second", OperationStep.DONE, backup=BACKUP))
    start(cluster, "backup", "a", "a")
    cluster.do(CANCEL)
    complete(cluster, "move", "a", "b", id_="third3")
    moved = data_on(cluster, "b")
    assert (moved.backup, moved.backup_failure) == (BACKUP, CANCEL.failure)


@pytest.mark.parametrize("remedy", ["restore", "empty"])
def test_copy_that_a_move_left_is_kept_when_the_moved_data_is_lost(remedy: str) -> None:
    cluster = running()
    complete(cluster, "move", "a", "b")
    cluster.settle()
    if remedy == "restore":
        cluster.down("b")
        complete(cluster, "restore", "b", "c", id_="second")
    else:
        lost_with = cluster.node("b")
        remove_node(cluster, "b")
        cluster.do(RelocateVolume("data", lost_with))
    later_ms = cluster.state.now_ms + MOVED_COPY_KEEP_MS
    assert leftovers(cluster.state, cluster.node("a"), later_ms) == []


def test_completed_one_shot_does_not_run_again_after_a_move_and_a_follower_comes_along() -> None:
    cluster = Cluster("a", "b", "c")
    shared, never = volumes("data", shared=True), RestartPolicy(policy=RestartCondition.NEVER)
    groups = {
        "g": group(mounts=shared),
        "follower": group(docker=DockerOptions(network_mode="group:g")),
        "migrate": group(mounts=shared, one_shot=True, restart=never),
    }
    *_, migration = cluster.running(job("web", groups), "a")
    cluster.report(migration, "completed", exit_code=0, released=True)
    cluster.settle()
    complete(cluster, "move", "a", "b")
    cluster.settle()
    live = {task.group: task.node_id for task in cluster.state.tasks.values() if task.live}
    assert live == {"g": cluster.node("b"), "follower": cluster.node("b")}
    assert [one.id for one in cluster.state.tasks.values() if one.group == "migrate"] == [
        migration.id
    ]


def test_batch_task_that_a_move_interrupted_runs_again_on_the_target() -> None:
    cluster = Cluster("a", "b")
    [task] = cluster.running(job("web", {"g": group(mounts=DATA)}, type=JobType.BATCH), "a")
    cluster.report(task, "pending", 2, reason="volume_held")
    complete(cluster, "move", "a", "b")
    cluster.report(task, "completed", released=True)
    cluster.settle()
    assert cluster.where("web") == {0: "b"}


def test_singleton_starts_on_the_target_without_waiting_for_a_lease() -> None:
    cluster = running(at_most_one=True, on_partition=OnPartition.STOP)
    complete(cluster, "move", "a", "b")
    cluster.settle()
    assert cluster.where("web") == {0: "b"}


def test_lost_task_cannot_resume_when_its_volume_was_restored_on_another_node() -> None:
    cluster = running()
    lost = cluster.live("web")[0]
    cluster.down("a")
    cluster.settle()
    complete(cluster, "restore", "a", "b")
    assert cluster.report(lost, "running").desired is Desired.STOP
    cluster.settle()
    assert cluster.where("web") == {0: "b"}


def test_restore_from_a_removed_node_leaves_no_record_of_that_node() -> None:
    cluster = running()
    remove_node(cluster, "a")
    complete(cluster, "restore", "a", "b")
    cluster.settle()
    assert cluster.where("web") == {0: "b"}
    assert (list(cluster.state.storage.data), cluster.state.storage.set_aside) == (
        ["id-b/data"],
        (),
    )


@pytest.mark.parametrize("node", ["a", "b", "c"])
def test_slot_is_placed_on_the_node_that_has_a_volume_restored_under_its_name(node: str) -> None:
    cluster = running()
    old = cluster.live("web")[0]
    complete(cluster, "restore", "a", node, as_name="check")
    cluster.submit(job("reader", {"g": group(mounts=volumes("check"))}))
    cluster.settle()
    assert cluster.where("reader") == {0: node}
    assert cluster.live("web")[0].id == old.id


def test_only_the_current_copy_and_those_of_an_active_operation_are_claimed() -> None:
    cluster = running()

    def claims(node: str, name: str) -> tuple[str, ...]:
        return claims_of(cluster.state, cluster.node(node), name)

    start(cluster, "move", "a", "b")
    assert claims("a", "data") == ("web.g.0", "move first1")
    assert claims("b", "data.cube-first1") == ("move first1",)
    advance(cluster, "holding")
    advance(cluster, "done")
    assert (claims("a", "data"), claims("b", "data")) == ((), ())
    assert claims("b", "data.cube-first1") == ("web.g.0",)


def test_staging_copy_is_claimed_during_a_backup() -> None:
    cluster = running()
    start(cluster, "backup", "a", "a")
    assert claims_of(cluster.state, cluster.node("a"), "cube-staging-id-a-x") == ("backup first1",)


def test_copy_that_was_set_aside_stays_claimed_by_another_node_of_its_host() -> None:
    cluster = Cluster(facts("a", advertise="host"), facts("twin", advertise="host"), "b")
    cluster.running(web(2, mounts=DATA), "a", "twin")
    complete(cluster, "move", "a", "b")
    assert claims_of(cluster.state, cluster.node("a"), "data") == ("web.g.1",)


def test_records_of_copies_last_only_while_data_or_backups_could_be_confused() -> None:
    cluster = running()
    a, b = cluster.node("a"), cluster.node("b")
    complete(cluster, "move", "a", "b")
    cluster.do(ForgetVolumeCopy(a, "data"))
    assert data_on(cluster, "a").series != data_on(cluster, "b").series
    remove_job(cluster)
    assert data_on(cluster, "b").must_exist
    cluster.do(RelocateVolume("data", b))
    assert cluster.state.storage.data == {}


def test_removing_the_current_copy_does_not_expose_the_one_that_was_set_aside() -> None:
    cluster = running()
    complete(cluster, "restore", "a", "a")
    remove_job(cluster)
    cluster.do(RelocateVolume("data", cluster.node("a")))
    assert data_on(cluster, "a").engine_name not in ("data", "data.cube-first1")
    assert not data_on(cluster, "a").must_exist
    cluster.do(ForgetVolumeCopy(cluster.node("a"), "data"))
    assert cluster.state.storage.data == {}


def test_recovered_volume_keeps_its_copy_and_its_series() -> None:
    cluster = running()
    complete(cluster, "restore", "a", "a")
    remove_node(cluster, "a")
    cluster.do(RelocateVolume("data", node_id(cluster, "a"), cluster.node("b")))
    [data] = cluster.state.storage.data.values()
    assert (data.node_id, data.engine_name, data.series) == ("id-b", "data.cube-first1", "id-a")


@pytest.mark.usefixtures("unowned_volumes")
def test_recovery_is_rejected_when_it_would_change_the_copy_of_another_job() -> None:
    cluster = running()
    cluster.running(job("rival", {"g": group(mounts=DATA)}), "b")
    complete(cluster, "restore", "a", "a")
    remove_node(cluster, "a")
    outcome = cluster.do(RelocateVolume("data", node_id(cluster, "a"), cluster.node("b")))
    assert refusal(outcome) == "node b already has a different volume named data"


def test_volume_recovered_as_empty_leaves_no_record_of_its_copy() -> None:
    cluster = running()
    complete(cluster, "restore", "a", "a")
    remove_node(cluster, "a")
    cluster.do(RelocateVolume("data", node_id(cluster, "a")))
    assert (cluster.state.storage.data, cluster.state.storage.set_aside) == ({}, ())


def test_backups_do_not_displace_the_record_of_a_failed_restore() -> None:
    cluster = running()
    start(cluster, "restore", "a", "a")
    cluster.do(CANCEL)
    for number in range(FINISHED_OPERATIONS_MAX + 1):
        start(cluster, "backup", "a", "a", id_=f"backup{number}")
        cluster.do(AdvanceVolumeOperation(f"backup{number}", OperationStep.DONE, backup=BACKUP))
    assert len(cluster.state.storage.operations) == FINISHED_OPERATIONS_MAX + 1
    [leftover] = leftovers(cluster.state, cluster.node("a"), cluster.now_ms)
    assert leftover.engine_name == "data.cube-first1"
