"""Tests for choosing a volume move's target node, and for moving volumes during a drain."""

from typing import Any

import msgspec
import pytest

from cube.data.volumes.sets import VolumeSet, set_of
from cube.manager.dry_run import dry_run
from cube.model import commands as c
from cube.model.diagnostics.dry_run import Move
from cube.model.diagnostics.explain import Obstacle
from cube.model.job import (
    Constraint,
    GroupSpec,
    JobType,
    MountSpec,
    MountType,
    Operator,
    Placement,
    PortSpec,
    ReschedulePolicy,
    RestartCondition,
    RestartPolicy,
    VolumeOptions,
)
from cube.model.outcome import Rejected
from cube.model.resources import Resources
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.requests import StartVolumeOperation
from cube.scheduler.move_targets import best_target, move_obstacles
from cube.scheduler.volume_drains import RECHECK_INTERVAL_MS, RETRY_MS
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import GIB, facts, group, job
from tests.support.scheduler.volume_moves import (
    DEADLINE_MS,
    drain,
    finish,
    mounting,
    pass_deadline,
    proposed,
    start,
)
from tests.support.volume_operations import complete

ON_A = Placement(constraints=(Constraint("node.name", Operator("=="), "a"),))
NOT_ON_A = Placement(constraints=(Constraint("node.name", Operator("!="), "a"),))


def with_databases(*names: str, **changes: Any) -> Cluster:
    """Return a cluster with nodes "a", "b" and "c", and one job per name running on "a".

    Each job mounts a volume with the same name as the job.
    """
    cluster = Cluster("a", "b", "c")
    for name in names or ("db",):
        cluster.running(job(name, {"g": mounting(name)}, **changes), "a")
    cluster.settle()
    return cluster


def set_on_a(cluster: Cluster, name: str = "db") -> VolumeSet:
    found = set_of(cluster.state, cluster.node("a"), name)
    assert found is not None
    return found


def obstacles_on_b(cluster: Cluster) -> list[str]:
    node = cluster.state.nodes[cluster.node("b")]
    reasons = move_obstacles(cluster.state, set_on_a(cluster), node, cluster.now_ms)
    return [reason.code for reason in reasons]


def fail(cluster: Cluster, request: StartVolumeOperation) -> None:
    failure = VolumeFailure(FailureCode.TRANSFER)
    cluster.do(AdvanceVolumeOperation(request.id, OperationStep.FAILED, failure))


@pytest.mark.parametrize(
    ("database", "neighbour", "expected"),
    [
        (mounting("db"), group(), []),
        (mounting("db", placement=ON_A), group(), [Obstacle.CONSTRAINT]),
        (mounting("db"), group(resources=Resources(0, 8 * GIB)), [Obstacle.MEMORY]),
        (mounting("db"), mounting("db"), [Obstacle.IN_USE]),
        (
            mounting("db", ports={"p": PortSpec(host=80)}),
            group(ports={"p": PortSpec(host=80)}),
            [Obstacle.PORT],
        ),
    ],
)
@pytest.mark.usefixtures("unowned_volumes")
def test_target_is_refused_for_what_would_keep_the_task_from_being_placed(
    database: GroupSpec, neighbour: GroupSpec, expected: list[Obstacle]
) -> None:
    cluster = Cluster("a", "b")
    cluster.running(job("db", {"g": database}), "a")
    cluster.running(job("other", {"g": neighbour}), "b")
    assert obstacles_on_b(cluster) == expected


def test_target_is_refused_when_the_tasks_fit_singly_but_not_together() -> None:
    cluster = Cluster("a", facts("b", capacity=Resources(4000, 3 * GIB, GIB)))
    sharing = mounting("db", shared=True, resources=Resources(100, 2 * GIB))
    cluster.running(job("db", {"g": sharing, "h": sharing}), "a")
    assert obstacles_on_b(cluster) == [Obstacle.MEMORY]


def test_port_of_the_moving_task_counts_as_free_when_the_nodes_share_an_address() -> None:
    cluster = Cluster("a", facts("b", advertise="host-a"))
    cluster.running(job("db", {"g": mounting("db", ports={"p": PortSpec(host=80)})}), "a")
    assert obstacles_on_b(cluster) == []


def test_capacity_that_another_move_needs_does_not_count_as_free() -> None:
    cluster = Cluster("a", facts("b", capacity=Resources(4000, 3 * GIB, GIB)))
    for name in ("cache", "db"):
        cluster.running(job(name, {"g": mounting(name, resources=Resources(100, 2 * GIB))}), "a")
    assert obstacles_on_b(cluster) == []
    drain(cluster)
    assert start(cluster).names == ("cache",)
    assert obstacles_on_b(cluster) == [Obstacle.MEMORY]


def test_best_target_is_the_least_utilised_node() -> None:
    cluster = with_databases()
    cluster.running(job("other"), "b")
    target = best_target(cluster.state, set_on_a(cluster), cluster.now_ms)
    assert target is not None and target.name == "c"


def test_drain_moves_one_set_at_a_time_and_keeps_all_tasks_past_the_deadline() -> None:
    cluster = with_databases("db", "wiki")
    drain(cluster)
    first = start(cluster)
    assert proposed(cluster) is None
    pass_deadline(cluster)
    assert cluster.where("db") == cluster.where("wiki") == {0: "a"}
    assert cluster.plan().wake_at_ms == cluster.now_ms + RECHECK_INTERVAL_MS
    finish(cluster, first)
    finish(cluster, start(cluster))
    assert (cluster.where("db"), cluster.where("wiki")) == ({0: "b"}, {0: "c"})
    assert proposed(cluster) is None


def test_drain_moves_the_volume_of_a_stopped_job_after_those_in_use() -> None:
    cluster = with_databases("db", "wiki")
    cluster.do(c.StopJob("db"))
    cluster.settle()
    drain(cluster)
    finish(cluster, first := start(cluster))
    assert (first.names, start(cluster).names) == (("wiki",), ("db",))


def test_drain_waits_and_tries_another_target_after_a_failure() -> None:
    cluster = with_databases()
    drain(cluster)
    targets = []
    for delay_ms in (RETRY_MS, 2 * RETRY_MS, 4 * RETRY_MS):
        fail(cluster, request := start(cluster))
        targets.append(cluster.state.name_of_node(request.target))
        cluster.now_ms += delay_ms - 1
        assert proposed(cluster) is None
        cluster.now_ms += 1
    assert targets == ["b", "c", "b"]


def test_deadline_stops_the_task_when_its_move_fails_and_a_later_move_brings_it_back() -> None:
    cluster = with_databases()
    drain(cluster)
    request = start(cluster)
    pass_deadline(cluster)
    fail(cluster, request)
    cluster.now_ms += RETRY_MS
    cluster.settle()
    assert cluster.where("db") == {}
    finish(cluster, start(cluster))
    assert cluster.where("db") == {0: "c"}


def _with_host_directory() -> Cluster:
    cluster = Cluster("a", "b")
    directory = MountSpec(MountType.BIND, "/more", "/srv/more", create=True)
    cluster.running(job("db", {"g": group(mounts=(*mounting("db").mounts, directory))}), "a")
    return cluster


def _without_docker() -> Cluster:
    cluster = with_databases()
    cluster.do(c.RegisterNode(facts("a", drivers={"process": facts("a").drivers["process"]})))
    return cluster


def _without_target() -> Cluster:
    cluster = Cluster("a", "b")
    cluster.running(job("db", {"g": mounting("db", placement=ON_A)}), "a")
    return cluster


@pytest.mark.parametrize(
    "make",
    [
        lambda: with_databases(volumes={"db": VolumeOptions(move=False)}),
        _with_host_directory,
        _without_docker,
        _without_target,
    ],
)
def test_drain_stops_the_task_at_the_deadline_when_its_set_cannot_move(make: Any) -> None:
    cluster = make()
    drain(cluster)
    assert proposed(cluster) is None
    pass_deadline(cluster)
    assert cluster.where("db") == {}


def test_drain_moves_the_volume_of_a_batch_task_only_after_it_has_ended() -> None:
    cluster = with_databases(type=JobType.BATCH)
    drain(cluster)
    assert proposed(cluster) is None
    cluster.report(cluster.live("db")[0], "completed", exit_code=0, released=True)
    assert start(cluster).names == ("db",)


@pytest.mark.parametrize(
    ("step", "for_drain", "expected"),
    [
        (OperationStep.COPYING, True, OperationStep.FAILED),
        (OperationStep.HOLDING, True, OperationStep.HOLDING),
        (OperationStep.COPYING, False, OperationStep.COPYING),
    ],
)
def test_undrain_cancels_only_its_own_move_that_has_not_stopped_tasks(
    step: OperationStep, for_drain: bool, expected: OperationStep
) -> None:
    cluster = with_databases()
    drain(cluster)
    request = proposed(cluster)
    assert request is not None
    cluster.do(msgspec.structs.replace(request, for_drain=for_drain))
    cluster.do(AdvanceVolumeOperation(request.id, step))
    drain(cluster, None)
    assert [operation.step for operation in cluster.state.storage.operations] == [expected]


def test_move_of_a_drain_is_refused_when_it_arrives_after_the_undrain() -> None:
    cluster = with_databases()
    drain(cluster)
    request = proposed(cluster)
    assert request is not None
    drain(cluster, None)
    assert isinstance(cluster.do(request), Rejected)


@pytest.mark.parametrize("deadline_ms", [0, DEADLINE_MS])
def test_dry_run_of_a_drain_shows_tasks_with_volumes_as_moving(deadline_ms: int) -> None:
    cluster = with_databases("db", "wiki")
    result = dry_run(cluster.state, cluster.now_ms, c.SetDrain(cluster.node("a"), deadline_ms))
    assert [effect.moves for effect in result.jobs] == [
        (Move("g", 0, "a", "b"),),
        (Move("g", 0, "a", "c"),),
    ]
    assert not result.cut


def test_why_offers_the_move_when_a_constraint_no_longer_fits() -> None:
    cluster = with_databases()
    cluster.submit(job("db", {"g": mounting("db", placement=NOT_ON_A)}))
    cluster.settle()
    (explanation,) = explain(cluster.state, cluster.now_ms, "db")
    assert explanation.suggestions == ("cube volume move db b",)


@pytest.mark.parametrize("target", ["a", "b"])
@pytest.mark.parametrize("ending", ["failed", "completed", "rejected"])
def test_restore_starts_a_task_that_would_not_be_tried_again_soon(ending: str, target: str) -> None:
    cluster = Cluster("a", "b")
    database = mounting(
        "db",
        reschedule=ReschedulePolicy(attempts=1),
        restart=RestartPolicy(policy=RestartCondition.ON_FAILURE),
    )
    cluster.running(job("db", {"g": database}), "a")
    cluster.fail(cluster.live("db")[0])
    cluster.now_ms += DEADLINE_MS
    cluster.plan()
    cluster.report(cluster.live("db")[0], ending, released=True)
    cluster.settle()
    assert cluster.where("db") == {}
    complete(cluster, "restore", "a", target, ("db",))
    cluster.settle()
    assert (cluster.where("db"), cluster.live("db")[0].reschedules) == ({0: target}, 0)


@pytest.mark.parametrize("is_removed", [False, True])
def test_restore_brings_back_a_task_that_also_has_a_host_directory(is_removed: bool) -> None:
    cluster = _with_host_directory()
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    cluster.down("a")
    source = cluster.node("a")
    if is_removed:
        cluster.do(c.RemoveNode(source))
    cluster.settle()
    (explanation,) = explain(cluster.state, cluster.now_ms, "db")
    assert any(hint.startswith("cube volume history db ") for hint in explanation.suggestions)
    complete(cluster, "restore", "a", "b", ("db",))
    cluster.settle()
    assert cluster.where("db") == {0: "b"}


def test_job_that_is_run_again_finds_the_volume_that_was_moved_after_its_removal() -> None:
    cluster = with_databases()
    cluster.do(c.DeleteJob("db"))
    cluster.settle()
    complete(cluster, "move", "a", "c", ("db",))
    cluster.submit(job("db", {"g": mounting("db")}))
    cluster.settle()
    assert cluster.where("db") == {0: "c"}


def test_drain_starts_a_few_moves_of_other_jobs_beside_slow_ones() -> None:
    cluster = with_databases("one", "two", "three", "four", "five")
    drain(cluster)
    for _ in range(4):
        start(cluster)
        assert proposed(cluster) is None
        cluster.now_ms += 600_000
    assert proposed(cluster) is None
