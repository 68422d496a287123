"""Tests of which tasks get a lease from their job's `max_loss`, and when the leader relies on it."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from cube.cluster.planned_restart import back_within_ms
from cube.compose.project import Composed, parse_compose
from cube.compose.surroundings import ProjectInputs
from cube.data.protection.failovers import SetLeases, leases_of_set
from cube.data.protection.leases import leaderless_warning, projects_stopped_ms
from cube.data.protection.project_leases import needing_project_lease
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.manager.forecast import forecast_job
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, WrittenVolume
from cube.model.diagnostics.forecast import Surroundings
from cube.model.errors import BadConfig
from cube.model.ids import JobId, TaskId
from cube.model.job import (
    Constraint,
    DockerOptions,
    DriverName,
    GroupSpec,
    JobSpec,
    MountSpec,
    MountType,
)
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Rejected
from cube.model.restarts import AnnounceRestart
from cube.model.storage.operations import FailureCode
from cube.model.storage.standbys import RecordStandbyRound
from cube.model.task import Task
from cube.scheduler import project_plans
from cube.scheduler.failovers import next_step
from cube.scheduler.liveness import Liveness
from cube.scheduler.signs_of_life import SignOfLife
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.failovers import MANUAL, StandbyCluster, report_leases
from tests.support.volume_operations import assign_standby, complete, record_round, volumes

LEASE_MS = 29_270  # 22 s and 5 s, plus 1 % for clock drift and 2 s for late timers


def service(image: str, **changes: Any) -> GroupSpec:
    return group(driver=DriverName.DOCKER, image=image, stop_timeout_ms=60_000, **changes)


def wiki(max_loss_ms: int = 60_000, **more: GroupSpec) -> JobSpec:
    groups = {"g": service("wiki", mounts=volumes("data", shared=True))}
    return job("wiki", groups | more, max_loss_ms=max_loss_ms)


def needing(cluster: Cluster) -> set[str]:
    state = cluster.state
    ids = needing_project_lease(state, list(state.tasks.values()))
    return {state.tasks[id_].group for id_ in ids}


def report(cluster: Cluster, task: Task, has_lease: bool) -> c.ReportTasks:
    return c.ReportTasks(task.node_id, (), {task.id: has_lease}, cluster.state.index)


def test_only_the_users_of_joined_data_get_a_lease() -> None:
    database = MountSpec(MountType.VOLUME, "/var/lib/postgresql/data", "rows")
    spec = wiki(
        web=service("web"),
        db=service("postgres", mounts=(database,)),
        cache=service("cache", mounts=volumes("cache"), disposable=True),
        vpn=service("vpn", docker=DockerOptions(network_mode="group:g")),
        setup=service("setup", mounts=volumes("keys"), one_shot=True),
    )
    cluster = Cluster("a", "b", "c")
    cluster.running(spec, "a")
    assert not needing(cluster), "there is no copy yet"
    record_round(cluster, assign_standby(cluster, "a", "b", "data", "keys").id)
    assert needing(cluster) == {"g", "vpn", "setup"}
    report_leases(cluster)
    tasks = cluster.state.tasks.values()
    assert {task.group for task in tasks if task.has_project_lease} == {"g", "vpn", "setup"}
    assert "after 22s" in str(leaderless_warning(cluster.state, cluster.node("a")))


def test_first_write_to_an_anonymous_volume_asks_for_a_lease() -> None:
    exporter = service("exporter", docker=DockerOptions(network_mode="group:redis"))
    cluster = StandbyCluster(wiki(redis=service("redis"), exporter=exporter))
    assert needing(cluster) == {"g"}
    cluster.now_ms += 1
    task = cluster.live("wiki", "redis")[0]
    cluster.do(ReportVolumes(task.node_id, (WrittenVolume(task.id, "/data", "a" * 64),)))
    assert needing(cluster) == {"g", "redis", "exporter"}
    for name in ("exporter", "redis"):
        assert leases_of_set(cluster.state, cluster.volume_set()).unleased == f"wiki.{name}.0"
        for _ in range(2):
            cluster.do(report(cluster, cluster.live("wiki", name)[0], True))
    assert leases_of_set(cluster.state, cluster.volume_set()) == SetLeases(LEASE_MS)


def test_task_of_a_removed_group_needs_a_lease_while_it_mounts_the_data() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.running(wiki(0, old=service("old", mounts=volumes("data", shared=True))), "a")
    cluster.submit(wiki())
    record_round(cluster, assign_standby(cluster, "a", "b").id)
    assert needing(cluster) == {"g", "old"}


def test_one_off_that_was_placed_on_a_dead_host_does_not_delay_the_failover() -> None:
    cluster = StandbyCluster(wiki())
    home = cluster.node("a")
    one_off = c.StartOneOff(job="wiki", group="g", slot=0, node_id=home, task_id=TaskId("0" * 12))
    assert not isinstance(cluster.do(one_off), Rejected)
    cluster.down("a")
    steps = [
        next_step(cluster.state, cluster.now_ms + silent_ms, cluster.term, "s", {home: silent_ms})
        for silent_ms in (29_999, 30_000)
    ]
    assert [step is not None for step in steps] == [False, True]


def test_lease_limits_the_wait_for_a_dead_agent_but_not_for_one_that_restarts() -> None:
    cluster = StandbyCluster(wiki())
    assert projects_stopped_ms(cluster.state, cluster.node("a")) == LEASE_MS
    assert projects_stopped_ms(cluster.state, cluster.node("b")) is None
    assert back_within_ms(cluster.state, cluster.node("a"), 60_000) == 60_000


def test_report_of_an_earlier_guard_does_not_confirm_a_later_lease() -> None:
    cluster = StandbyCluster(wiki())
    task = cluster.live("wiki")[0]
    late = report(cluster, task, True)
    cluster.submit(wiki(0))
    report_leases(cluster)  # the node ends the guard, and may see nothing after this
    cluster.submit(wiki())
    for _ in range(3):
        cluster.do(late)
    assert not cluster.live("wiki")[0].has_project_lease
    cluster.do(report(cluster, task, True))
    cluster.do(report(cluster, task, False))
    assert cluster.live("wiki")[0].has_project_lease


def find_another_image(cluster: StandbyCluster) -> None:
    [standby] = cluster.state.storage.standbys
    number = standby.round + 1
    cluster.do(
        RecordStandbyRound(id=standby.id, round=number, missing_image="wiki", image_differs=True)
    )


def pin_to_the_primary(cluster: StandbyCluster) -> None:
    group = wiki().groups["g"]
    placement = replace(group.placement, constraints=(Constraint("node.name", value="a"),))
    cluster.submit(wiki(g=replace(group, placement=placement)))


def outlive_the_copy(cluster: StandbyCluster) -> None:
    cluster.now_ms += 61_000
    cluster.round(FailureCode.NO_SPACE)


@pytest.mark.parametrize(
    ("change", "is_possible"),
    [
        (lambda cluster: cluster.down("c"), True),
        (lambda cluster: cluster.round(FailureCode.NO_SPACE), True),
        (lambda cluster: cluster.do(AnnounceRestart(cluster.node("a"), 60_000)), False),
        (lambda cluster: cluster.down("b"), False),
        (lambda cluster: [cluster.down(name) for name in "cd"], False),
        (lambda cluster: cluster.submit(replace(wiki(), failover=MANUAL)), False),
        (outlive_the_copy, False),
        (lambda cluster: cluster.do(c.SetEligibility(cluster.node("b"), False)), False),
        (lambda cluster: cluster.do(c.SetDrain(cluster.node("b"), 60_000)), False),
        (lambda cluster: cluster.do(c.SetEligibility(cluster.node("c"), False)), True),
        (find_another_image, False),
        (pin_to_the_primary, False),
    ],
)
def test_task_has_a_lease_exactly_while_a_failover_is_possible(
    change: Callable[[StandbyCluster], object], is_possible: bool
) -> None:
    cluster = StandbyCluster(wiki())
    change(cluster)
    report_leases(cluster)
    assert cluster.live("wiki")[0].has_project_lease == is_possible
    cluster.down("a")
    silent_ms = {cluster.node("a"): 30_000}
    step = next_step(cluster.state, cluster.now_ms + 30_000, cluster.term, "s", silent_ms)
    assert (step is not None) == is_possible


def test_stopped_agent_has_no_lease_and_is_awaited_for_as_long_as_its_tasks_answer() -> None:
    cluster = StandbyCluster(wiki())
    node_id = cluster.node("a")
    cluster.do(AnnounceRestart(node_id, 60_000))
    assert not cluster.live("wiki")[0].has_project_lease
    hour_ms = 3_600_000
    liveness = Liveness(sign_of_life=lambda _: SignOfLife(hour_ms, is_complete=True))
    nodes = {node_id: cluster.state.nodes[node_id]}
    for at_ms, status in (hour_ms, NodeStatus.SUSPECT), (hour_ms + 10_000, NodeStatus.DOWN):
        [change] = liveness.decide(nodes, {}, at_ms, cluster.now_ms + at_ms).changes
        assert change[1] is status
    cluster.now_ms += 60_000
    cluster.do(c.SetNodeStatus(cluster.term, node_id, NodeStatus.READY))
    assert needing(cluster) == {"g"}


def test_new_leader_does_not_wait_for_the_lease_again_after_a_failover() -> None:
    cluster = StandbyCluster(wiki())
    cluster.down("a")
    cluster.fail_over()
    cluster.silent_ms = {cluster.node("a"): 0}
    cluster.settle()
    assert cluster.where("wiki") == {0: "b"}


def test_task_that_is_restored_elsewhere_waits_for_the_old_lease() -> None:
    cluster = StandbyCluster(wiki())
    cluster.down("a")
    complete(cluster, "restore", "a", "b")
    for silent_ms, expected in ((LEASE_MS - 1, {}), (LEASE_MS, {0: "b"})):
        cluster.silent_ms = {cluster.node("a"): silent_ms}
        cluster.change_leader()
        cluster.settle()
        assert cluster.where("wiki") == expected


@pytest.mark.parametrize("is_running", [False, True])
def test_forecast_of_a_planned_job_assumes_the_leases(is_running: bool) -> None:
    cluster = Cluster("a", "b", "c")
    if is_running:
        cluster.running(wiki(0), "a")
    voters = frozenset(node.facts.member for node in cluster.state.nodes.values())
    submit = c.SubmitJob(wiki(), JobId("new"))
    hosts = forecast_job(
        cluster.state, cluster.now_ms, Surroundings(voters=voters), "wiki", submit
    ).hosts
    assert {found.outcome for host in hosts for found in host.jobs} - {"stays_up"} == {"comes_back"}


def composed(keys: str) -> JobSpec:
    text = f"""
        name: wiki
        x-cube: {{max_loss: 1m}}
        services:
          web: {{image: wiki, stop_grace_period: 5m, volumes: [/data], x-cube: {{{keys}}}}}
    """
    found = parse_compose(text.encode(), ProjectInputs(project=""))
    assert isinstance(found, Composed)
    return found.spec


@pytest.mark.parametrize(
    ("keys", "cut_off_s"), [("", 90), ("at_most_one: true", 98), ("lost_after: 2m", 189)]
)
def test_loss_of_a_host_that_is_cut_off_includes_the_lease(keys: str, cut_off_s: int) -> None:
    spec = composed(keys)
    warning = project_plans.cut_off_terms(Cluster(*"abc").state, spec)
    assert f"1m if their host dies, and {cut_off_s}s if it is cut off" in warning
    assert parse_tree(render(spec), spec.spelling("compose")) == spec


def test_service_cannot_ask_to_keep_running() -> None:
    with pytest.raises(BadConfig, match="conflicts with max_loss"):
        composed("on_partition: keep")
