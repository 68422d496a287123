"""Tests that a slot keeps the anonymous volumes to which its tasks write, and only those."""

from collections.abc import Callable

import pytest

from cube.data.explain.missing_data import missing_data_warnings
from cube.data.volumes.contents import launch_copies
from cube.data.volumes.sets import sets_on
from cube.data.volumes.task_volumes import resumed_by
from cube.model import commands as c
from cube.model.commands.storage import AdoptVolume, ReportVolumes, WrittenVolume
from cube.model.deployment import DeploymentAction
from cube.model.job import (
    DockerOptions,
    DriverName,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    UpdatePolicy,
)
from cube.model.launch import Launch
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.outcome import Rejected
from cube.model.security.apps import AppAction, ChangeApp, owner_of
from cube.model.storage.volumes import RelocateVolume
from cube.model.task import Task
from cube.scheduler.volume_drains import next_move
from cube.worker.core.launch import LocalNode, build_launch, with_app_limits
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import job
from tests.support.scheduler.anonymous_volumes import (
    NAME,
    db,
    deployed,
    most_at_once,
    mount,
    mounted,
    shop,
    started,
    task_of,
    unfinished,
    with_data,
    write,
)
from tests.support.volume_operations import advance, complete, start


def set_aside(cluster: Cluster) -> list[str]:
    return [copy.engine_name for copy in cluster.state.storage.set_aside]


def overlapping() -> tuple[Cluster, Task, Task]:
    """Return a cluster in a start-first update, with the old task and the new one."""
    cluster = started()
    cluster.submit(shop(2))
    cluster.plan()
    old, new = unfinished(cluster)
    return cluster, old, cluster.report(new, "running")


# Stateless services


def test_service_that_never_writes_updates_start_first_and_leaves_a_dead_node() -> None:
    cluster = started()
    cluster.submit(shop(2))
    assert most_at_once(cluster) == 2
    home = cluster.where("shop")[0]
    cluster.down(home)
    cluster.roll()
    assert cluster.where("shop")[0] != home
    assert not cluster.state.volumes


@pytest.mark.parametrize(
    "spec",
    [
        shop(disposable=True),
        shop(mounts=(MountSpec(MountType.TMPFS, "/data/"),)),
        shop(driver=DriverName.PROCESS, image=""),
        job("shop", {"g": db()}, type=JobType.BATCH),
    ],
    ids=["disposable", "covered", "process", "batch"],
)
def test_written_volume_is_not_kept_where_the_job_asks_for_none(spec: JobSpec) -> None:
    cluster, _, _ = with_data(spec)
    assert not cluster.state.volumes and not cluster.state.storage.copies()


def test_report_is_ignored_if_it_is_malformed_or_comes_from_another_node() -> None:
    cluster = started()
    task = task_of(cluster)
    (other,) = set(cluster.state.nodes) - {task.node_id}
    for node_id, target, name in (
        (other, "/data", 64 * "a"),
        (task.node_id, "/data", "bank_db"),
        (task.node_id, "data", 64 * "a"),
        (task.node_id, "/da\nta", 64 * "a"),
        (task.node_id, "/" + 2000 * "x", 64 * "a"),
    ):
        cluster.do(ReportVolumes(node_id, (WrittenVolume(task.id, target, name),)))
    assert not cluster.state.volumes and not cluster.state.storage.copies()


# The life of a slot that has data


@pytest.mark.parametrize(
    "commands",
    [
        [c.RestartJob("shop")],
        [c.StopJob("shop"), c.StartJob("shop")],
        [c.ScaleJob("shop", {"g": 0}), c.ScaleJob("shop", {"g": 1})],
        [shop(2)],
        [shop(2), c.RollBackJob("shop")],
        [shop(2, command=("broken",))],
        [shop(2, disposable=True), shop(3)],
        [shop(2, mounts=mount(NAME)), shop(3)],
        [*(shop(n, disposable=True) for n in range(2, 30)), shop(30)],
        [job("shop", {"renamed": db()}), shop(2)],
        [c.DeleteJob("shop"), shop(2)],
        [c.DeleteJob("shop"), shop(2, mounts=mount(NAME)), shop(3)],
    ],
)
def test_slot_has_its_data_again_after(commands: list[JobSpec | c.Body]) -> None:
    cluster, first, data = with_data()
    for command in commands:
        outcome = cluster.submit(command) if isinstance(command, JobSpec) else cluster.do(command)
        assert not isinstance(outcome, Rejected)
        cluster.roll()
    last = task_of(cluster)
    assert (last.id != first.id, last.node_id, mounted(cluster)) == (True, first.node_id, data)
    assert set_aside(cluster) == []


@pytest.mark.parametrize(
    "steps",
    [
        [shop(2)],
        [shop(2, update=UpdatePolicy(canaries=1, min_healthy_ms=0))],
        [shop(2, disposable=True)],
        [c.DeleteJob("shop"), shop(2)],
        [c.DeleteJob("shop"), shop(2, mounts=mount(NAME))],
        [c.DeleteJob("shop"), job("shop", {"renamed": db(mounts=mount(NAME))})],
        [job("shop", {"renamed": db(mounts=mount(NAME))})],
    ],
)
def test_successor_starts_only_after_the_writer_has_ended(steps: list[JobSpec | c.Body]) -> None:
    cluster, first, _ = with_data()
    for step in steps:
        _ = cluster.submit(step) if isinstance(step, JobSpec) else cluster.do(step)
    assert most_at_once(cluster) == 1
    assert [task.id != first.id for task in unfinished(cluster)] == [True]


def test_rollback_of_a_rename_stops_the_group_that_took_over_the_volume_first() -> None:
    cluster, _, data = with_data()
    deployed(cluster, job("shop", {"renamed": db(mounts=mount(NAME))}))
    cluster.do(c.RollBackJob("shop"))
    assert (most_at_once(cluster), mounted(cluster)) == (1, data)


def test_replicas_on_one_node_keep_separate_volumes_through_scaling() -> None:
    cluster = deployed(Cluster("a"), shop(count=2))
    data = [write(cluster, task_of(cluster, slot)) for slot in (0, 1)]
    for count in (1, 3):
        cluster.do(c.ScaleJob("shop", {"g": count}))
        cluster.roll()
    assert [mounted(cluster, task_of(cluster, slot)) for slot in range(3)] == [*data, {}]
    assert [one.names for one in sets_on(cluster.state, cluster.node("a"))] == [
        (NAME,),
        (f"{NAME}.1",),
    ]


def test_slot_with_data_waits_for_its_node_and_after_removal_for_recover() -> None:
    cluster, first, _ = with_data()
    cluster.down(cluster.where("shop")[0])
    cluster.roll()
    assert cluster.live("shop") == {}
    cluster.do(c.RemoveNode(first.node_id))
    cluster.roll()
    assert cluster.live("shop") == {}
    cluster.do(RelocateVolume(NAME, first.node_id))
    cluster.roll()
    assert mounted(cluster) == {}
    assert write(cluster, task_of(cluster)) == mounted(cluster)


def test_drain_moves_the_volume_and_then_its_task() -> None:
    cluster, first, data = with_data()
    cluster.do(c.SetDrain(first.node_id, 60_000))
    cluster.settle()
    assert unfinished(cluster) == [first]
    move = next_move(cluster.state, first.node_id, cluster.now_ms, "seed")
    assert move is not None
    cluster.do(move)
    advance(cluster, "holding", move.id)
    advance(cluster, "done", move.id)
    cluster.settle()
    assert task_of(cluster).node_id == move.target
    assert mounted(cluster) == {"/data": f"{NAME}.cube-{move.id}"}
    assert set_aside(cluster) == [data["/data"]]


def test_rejected_update_fails_as_soon_with_an_anonymous_volume_as_with_a_named_one() -> None:
    reasons = []
    for mounts in ((), mount("shop_db", "/db")):
        cluster, _, _ = with_data(shop(mounts=mounts))
        cluster.now_ms += 10_000
        cluster.submit(shop(2, mounts=mounts))
        cluster.advance_tasks()  # the node pulls the image
        cluster.plan()
        cluster.advance_tasks()
        cluster.plan()
        cluster.report(task_of(cluster), "rejected", reason="image_missing", released=True)
        cluster.now_ms += 10_000
        cluster.plan()
        reasons.append([task.placed_reason for task in unfinished(cluster)])
    assert reasons == [["failed"], ["failed"]]


def test_new_job_starts_empty_after_the_volume_of_its_namesake_was_deleted() -> None:
    cluster, first, _ = with_data()
    cluster.do(c.DeleteJob("shop"))
    cluster.roll()
    cluster.do(RelocateVolume(NAME, first.node_id))
    assert not cluster.state.storage.copies()
    assert mounted(deployed(cluster, shop())) == {}
    assert write(cluster, task_of(cluster)) == mounted(cluster)


def test_renamed_group_starts_empty_as_under_docker_compose() -> None:
    cluster, _, _ = with_data()
    deployed(cluster, job("shop", {"renamed": db()}))
    assert mounted(cluster, cluster.live("shop", "renamed")[0]) == {}


def test_started_job_resumes_its_containers_on_their_nodes() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop(count=2))
    old = [cluster.report(t, "running", handle="c0") for t in cluster.assign("shop", "g", [0, 1])]
    cluster.do(c.StopJob("shop"))
    for task in old:
        cluster.report(task, "completed", handle="c0", released=True)
    cluster.do(c.StartJob("shop"))
    cluster.plan()
    assert [resumed_by(cluster.state, task_of(cluster, n)) for n in (0, 1)] == [t.id for t in old]


# Two tasks of one slot


def test_data_written_on_stopping_replaces_a_successor_that_started_without_it() -> None:
    cluster, old, new = overlapping()
    discarded = write(cluster, new)
    cluster.plan()
    data = write(cluster, old)
    write(cluster, new)
    cluster.roll()
    assert task_of(cluster).id != new.id
    assert (mounted(cluster), set_aside(cluster)) == (data, [discarded["/data"]])


def test_new_task_keeps_its_data_once_the_old_one_has_ended_without_any() -> None:
    cluster, _, new = overlapping()
    write(cluster, new)
    assert not cluster.state.volumes
    cluster.roll()
    assert (write(cluster, new), task_of(cluster).id) == (mounted(cluster), new.id)


def test_failed_canary_leaves_the_old_task_stateless() -> None:
    cluster = started()
    old = task_of(cluster)
    cluster.submit(shop(2, update=UpdatePolicy(canaries=1, min_healthy_ms=0)))
    cluster.settle()
    canary = unfinished(cluster)[1]
    cluster.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    cluster.plan()
    write(cluster, canary)
    cluster.roll()
    assert (task_of(cluster).id, mounted(cluster)) == (old.id, {})


def test_data_of_a_returning_task_is_set_aside_if_the_slot_has_carried_on() -> None:
    cluster = started()
    old, home = task_of(cluster), cluster.where("shop")[0]
    cluster.down(home)
    cluster.roll()
    new = task_of(cluster)
    cluster.down(home, NodeStatus.READY)
    late = write(cluster, old)
    assert (task_of(cluster), mounted(cluster), set_aside(cluster)) == (new, {}, [late["/data"]])
    [warning] = map(str, missing_data_warnings(cluster.state))
    assert f"set aside on {home}" in warning and "cube volume export" in warning


def test_data_of_a_returning_task_is_kept_if_its_job_was_stopped_meanwhile() -> None:
    cluster = started()
    old, home = task_of(cluster), cluster.where("shop")[0]
    cluster.down(home)
    cluster.do(c.StopJob("shop"))
    cluster.down(home, NodeStatus.READY)
    data = write(cluster, old)
    cluster.report(old, TaskState.COMPLETED, released=True)
    cluster.do(c.StartJob("shop"))
    cluster.roll()
    assert mounted(cluster) == data


def test_task_that_runs_without_the_volume_of_its_slot_is_replaced() -> None:
    cluster, first, data = with_data()
    cluster.do(ReportVolumes(first.node_id, (WrittenVolume(first.id, "/data", 64 * "a"),)))
    cluster.roll()
    assert task_of(cluster).id != first.id
    assert (mounted(cluster), set_aside(cluster)) == (data, [64 * "a"])


def test_volume_that_the_slot_no_longer_mounts_does_not_displace_new_data() -> None:
    cluster, first, _ = with_data()
    cluster.do(c.SetEligibility(first.node_id, False))
    deployed(cluster, shop(2, mounts=(MountSpec(MountType.TMPFS, "/data"),)))
    assert write(cluster, task_of(cluster), "/other") == mounted(cluster)


def test_late_report_does_not_split_a_slot_whose_named_volume_has_moved() -> None:
    cluster = deployed(Cluster("a"), shop(mounts=mount("db", "/db")))
    old = cluster.report(task_of(cluster), "failed", exit_code=1)
    cluster.do(c.RegisterNode(Cluster("b").state.nodes[Cluster("b").node("b")].facts))
    complete(cluster, "move", "a", "b", ("db",))
    late = write(cluster, old)
    cluster.report(old, "failed", released=True)
    cluster.roll()
    assert cluster.where("shop") == {0: "b"}
    assert late["/data"] in set_aside(cluster)


# Names and sets


def test_volume_inside_a_declared_one_joins_its_set() -> None:
    cluster = started(shop(mounts=mount("shop_db", "/var/lib/postgresql")))
    write(cluster, task_of(cluster), "/var/lib/postgresql/data")
    (found,) = sets_on(cluster.state, task_of(cluster).node_id)
    assert found.names == ("shop_db", "shop_g-var-lib-postgresql-data")


@pytest.mark.parametrize(
    "paths", [("/a/b", "/a-b", "/a.b"), ("/数据", "/日志"), (f"/{200 * 'x'}/1", f"/{200 * 'x'}/2")]
)
def test_paths_with_the_same_name_in_one_report_get_separate_volumes(paths: list[str]) -> None:
    cluster = started()
    data = write(cluster, task_of(cluster), *paths)
    assert mounted(cluster) == data
    (found,) = sets_on(cluster.state, task_of(cluster).node_id)
    source = cluster.where("shop")[0]
    complete(cluster, "move", source, "b" if source == "a" else "a", found.names)


@pytest.mark.parametrize("claim", ["running", "unplaced", "removed", "assigned"])
def test_image_cannot_take_the_name_of_another_volume(claim: str) -> None:
    cluster = deployed(Cluster("a"), shop())
    if claim == "assigned":
        cluster.do(ChangeApp("bank", AppAction.ASSIGN, (f"volume={NAME}",)))
    else:
        deployed(cluster, job("bank", {"g": db(mounts=mount(NAME), count=claim != "unplaced")}))
    if claim == "removed":
        cluster.do(c.DeleteJob("bank"))
    data = write(cluster, task_of(cluster))
    assert mounted(cluster) == data
    assert NAME not in launch_copies(cluster.state, task_of(cluster))


def _import(cluster: Cluster) -> None:
    complete(cluster, "import", "b", "b", (NAME,))


def _begin_import(cluster: Cluster) -> None:
    assert not isinstance(start(cluster, "import", "b", "b", (NAME,)), Rejected)


def _adopt(cluster: Cluster) -> None:
    cluster.do(AdoptVolume(node_id=cluster.state.node_names["b"], engine_name=NAME))


def _grant(cluster: Cluster) -> None:
    cluster.do(ChangeApp("bank", AppAction.GRANT, (f"volume={NAME}",)))


def _mount_in_earlier_version(cluster: Cluster) -> None:
    deployed(cluster, job("bank", {"g": db(mounts=mount(NAME), count=0)}))
    deployed(cluster, job("bank", {"g": db(2, count=0)}))


def _reserve(cluster: Cluster) -> None:
    deployed(cluster, job("shop_g", {"g": db(count=0)}))


@pytest.mark.promise("P3")
@pytest.mark.parametrize("has_app", [False, True])
@pytest.mark.parametrize(
    "take", [_import, _begin_import, _adopt, _grant, _mount_in_earlier_version, _reserve]
)
def test_image_cannot_take_a_name_that_its_application_could_not_claim(
    take: Callable[[Cluster], None], has_app: bool
) -> None:
    cluster = started()
    assert cluster.where("shop") == {0: "a"}
    if has_app:
        cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    take(cluster)
    data = write(cluster, task_of(cluster))
    assert mounted(cluster) == data
    assert NAME not in launch_copies(cluster.state, task_of(cluster))
    assert owner_of(cluster.state.apps, f"volume={NAME}") == ""


@pytest.mark.parametrize(("app", "name"), [("shop", "shop"), ("team", "shop"), ("shop", "other")])
def test_anonymous_volume_gets_its_plain_name_whichever_application_has_the_job(
    app: str, name: str
) -> None:
    cluster = started()
    cluster.do(ChangeApp(app, AppAction.ASSIGN, (f"job={name}",)))
    write(cluster, task_of(cluster))
    assert NAME in launch_copies(cluster.state, task_of(cluster))


def claims_of(cluster: Cluster) -> dict[str, str]:
    """Return the application for which each of the task's Docker volumes must have been created."""
    task, state = task_of(cluster), cluster.state
    spec = state.group_of(task)
    assert spec is not None
    node = LocalNode(cluster_id=state.cluster_id, node_id=task.node_id, name="a", advertise="")
    launch = build_launch(task, spec, 1, node, copies=launch_copies(state, task))
    assert isinstance(launch, Launch)
    return with_app_limits(launch, state.apps).volume_claims


def shop_of_application() -> Cluster:
    cluster = started()
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    return cluster


@pytest.mark.promise("P3")
def test_name_from_an_image_does_not_open_an_unrecorded_volume_on_another_node() -> None:
    cluster = shop_of_application()
    write(cluster, task_of(cluster))
    assert f"volume={NAME}" in cluster.state.apps["shop"].claimed
    assert claims_of(cluster) == {}
    deployed(cluster, shop(2, mounts=mount(NAME)))
    assert claims_of(cluster) == {}, "it can still mount its own data by name"


@pytest.mark.promise("P3")
def test_granted_volume_does_not_become_anonymous() -> None:
    cluster = shop_of_application()
    cluster.do(ChangeApp("shop", AppAction.GRANT, (f"volume={NAME}",)))
    deployed(cluster, shop(2, mounts=mount(NAME)))
    cluster.do(ChangeApp("shop", AppAction.REVOKE, (f"volume={NAME}",)))
    assert mounted(deployed(cluster, shop(3, docker=DockerOptions(volumes=("/data",))))) == {}


@pytest.mark.usefixtures("unowned_volumes")
def test_job_of_another_application_cannot_mount_an_anonymous_volume() -> None:
    cluster = started()
    for name in ("shop", "spy"):
        cluster.do(ChangeApp(name, AppAction.ASSIGN, (f"job={name}",)))
    write(cluster, task_of(cluster))
    assert f"volume={NAME}" in cluster.state.apps["shop"].owned
    refusal = cluster.submit(job("spy", {"g": db(mounts=mount(NAME))}))
    assert isinstance(refusal, Rejected) and f"may not use volume={NAME}" in refusal.message


# Groups that run on every node


def test_group_on_every_node_keeps_a_volume_on_each() -> None:
    cluster = started(shop(everywhere=True))
    data = {task.node_id: write(cluster, task) for task in unfinished(cluster)[::-1]}
    deployed(cluster, shop(2, everywhere=True))
    assert {task.node_id: mounted(cluster, task) for task in unfinished(cluster)} == data


@pytest.mark.parametrize("everywhere", [False, True])
def test_group_with_data_cannot_switch_between_count_and_everywhere(everywhere: bool) -> None:
    cluster, _, _ = with_data(shop(everywhere=everywhere))
    assert isinstance(cluster.submit(shop(everywhere=not everywhere)), Rejected)


def test_group_on_every_node_mounts_one_of_the_volumes_that_replicas_left_there() -> None:
    cluster = deployed(Cluster("a"), shop(count=2))
    data = [write(cluster, task_of(cluster, slot)) for slot in (0, 1)]
    cluster.do(c.DeleteJob("shop"))
    assert mounted(deployed(cluster, shop(everywhere=True))) == data[0]


# Volumes from elsewhere


def test_volume_taken_over_from_docker_compose_wins_over_that_of_a_removed_job() -> None:
    cluster, first, _ = with_data()
    cluster.do(c.DeleteJob("shop"))
    cluster.now_ms += 1
    cluster.do(
        AdoptVolume(
            node_id=first.node_id, engine_name=64 * "c", job="shop", group="g", target="/data"
        )
    )
    assert mounted(deployed(cluster, shop())) == {"/data": 64 * "c"}


def test_named_volume_with_a_similar_name_is_not_mistaken_for_an_anonymous_one() -> None:
    both = {"mounts": mount("shop_g_data", "/db"), "docker": DockerOptions(volumes=("/data",))}
    cluster = deployed(started(shop(1, **both)), shop(2, **both))
    assert mounted(cluster) == {}
