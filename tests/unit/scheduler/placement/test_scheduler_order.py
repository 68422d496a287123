"""Tests for placement order, port and zone assignment, and the reaping of finished tasks."""

from cube.model import commands as c
from cube.model.cluster import ClusterSettings
from cube.model.job import (
    JobType,
    Placement,
    PlacementPolicy,
    PortSpec,
)
from cube.model.resources import Resources
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import facts, job

# Placement order, limits and ports


def test_jobs_get_free_capacity_in_order_of_priority_then_age() -> None:
    cluster = Cluster("a")
    large = one(resources=Resources(3000, 1, 0))
    cluster.submit(job("old", large))
    cluster.now_ms += 1
    cluster.submit(job("young", large))
    cluster.now_ms += 1
    cluster.submit(job("urgent", large, priority=90))
    cluster.settle()
    assert [name for name in ("old", "young", "urgent") if cluster.live(name)] == ["urgent"]
    cluster.do(c.DeleteJob("urgent"))
    cluster.settle()
    assert [name for name in ("old", "young") if cluster.live(name)] == ["old"]


def test_waiting_tasks_are_placed_as_soon_as_capacity_appears() -> None:
    cluster = Cluster("a")
    cluster.submit(web(6, resources=Resources(1000, 1, 0)))
    cluster.settle()
    assert len(cluster.live("web")) == 4
    cluster.do(c.RegisterNode(facts("b", capacity=Resources(1000, 1 << 30, 0))))
    cluster.settle()
    assert len(cluster.live("web")) == 5
    cluster.do(c.RegisterNode(facts("b", capacity=Resources(2000, 1 << 30, 0))))
    cluster.settle()
    assert len(cluster.live("web")) == 6


def test_uncommitted_plan_is_identical_when_computed_again() -> None:
    cluster = Cluster("a")
    cluster.submit(web(4, resources=Resources(1000, 1, 0)))
    cluster.submit(job("more", one(resources=Resources(1000, 1, 0))))
    lost = cluster.scheduler.plan(cluster.state, cluster.now_ms, 1, "lost")
    assert lost.command is not None
    again = cluster.scheduler.plan(cluster.state, cluster.now_ms, 1, "lost")
    assert again == lost


def test_each_port_is_assigned_only_once_per_host() -> None:
    cluster = Cluster()
    for name in ("a", "b"):
        cluster.do(
            c.RegisterNode(facts(name, advertise="one-host", port_first=20000, port_last=20004))
        )
    cluster.submit(web(3, ports={"s": PortSpec(host=8080), "d": PortSpec()}))
    cluster.settle()
    # Both nodes share a host, so only one task can use port 8080.
    assert len(cluster.live("web")) == 1
    cluster.submit(job("other", one(count=9, ports={"d": PortSpec()})))
    cluster.settle()
    hosts = [
        port.host
        for name in ("web", "other")
        for task in cluster.live(name).values()
        for port in task.ports
        if port.name == "d"
    ]
    assert sorted(hosts) == [20000, 20001, 20002, 20003, 20004]


def test_dynamic_ports_are_not_reused_immediately() -> None:
    cluster = Cluster("a")
    ports = set()
    for _ in range(5):
        cluster.submit(web(1, ports={"d": PortSpec()}))
        cluster.settle()
        ports.add(cluster.live("web")[0].ports[0].host)
        cluster.do(c.DeleteJob("web"))
        cluster.advance_tasks()
    assert len(ports) == 5


def test_round_robin_placement_continues_across_jobs() -> None:
    cluster = Cluster("a", "b", "c")
    node_names = []
    for number in range(6):
        name = f"job-{number}"
        placement = Placement(policy=PlacementPolicy.ROUNDROBIN)
        cluster.submit(job(name, one(placement=placement)))
        cluster.settle()
        node_names.append(cluster.where(name)[0])
    assert node_names == ["a", "b", "c", "a", "b", "c"]


def test_binpack_policy_uses_one_node_and_spread_policy_uses_all_nodes() -> None:
    for policy, nodes in ((PlacementPolicy.BINPACK, 1), (PlacementPolicy.SPREAD, 3)):
        cluster = Cluster("a", "b", "c")
        cluster.submit(web(6, placement=Placement(policy=policy)))
        cluster.settle()
        assert len(set(cluster.where("web").values())) == nodes


def test_spreading_over_zones_takes_precedence_over_free_capacity() -> None:
    cluster = Cluster()
    for name, zone, cores in (("a1", "a", 64), ("a2", "a", 64), ("b1", "b", 2)):
        capacity = Resources(cores * 1000, 1 << 40, 0)
        cluster.do(c.RegisterNode(facts(name, labels={"zone": zone}, capacity=capacity)))
    cluster.submit(web(8, placement=Placement(spread_over=("node.labels.zone",))))
    cluster.settle()
    zones = [name[0] for name in cluster.where("web").values()]
    assert sorted(zones) == ["a"] * 4 + ["b"] * 4


# Reaping finished tasks


def test_only_the_five_newest_finished_tasks_of_a_slot_are_kept() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.settle()
    for _ in range(9):
        cluster.fail(cluster.live("web")[0])
        cluster.now_ms += 3_600_000
        cluster.settle()
    assert sum(task.ended for task in cluster.state.tasks.values()) == 5


def test_tasks_removed_by_scaling_down_are_deleted_after_a_delay() -> None:
    cluster = Cluster("a")
    cluster.submit(web(3))
    cluster.settle()
    cluster.do(c.ScaleJob("web", {"g": 1}))
    cluster.settle()
    assert len(cluster.state.tasks) == 3
    wake_at_ms = cluster.plan().wake_at_ms
    assert wake_at_ms == cluster.now_ms + ClusterSettings().finished_beyond_ms
    cluster.now_ms = wake_at_ms
    cluster.settle()
    assert len(cluster.state.tasks) == 1


def crash_and_wait(cluster: Cluster, times: int, pause_ms: int = 3_600_000) -> None:
    for _ in range(times):
        cluster.fail(cluster.live("web")[0])
        cluster.now_ms += pause_ms
        cluster.settle()


def finished_task_ids(cluster: Cluster) -> list[str]:
    """Return the ids of finished tasks, oldest first."""
    ended = [task for task in cluster.state.tasks.values() if task.ended]
    return [task.id for task in sorted(ended, key=lambda task: task.created_at_ms)]


def test_changing_the_task_history_limit_takes_effect_immediately() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.settle()
    crash_and_wait(cluster, 9)
    remembered = finished_task_ids(cluster)
    assert len(remembered) == ClusterSettings().finished_per_slot
    cluster.do(c.ChangeSettings(finished_per_slot=2))
    cluster.settle()
    assert finished_task_ids(cluster) == remembered[-2:]
    cluster.do(c.ChangeSettings(finished_per_slot=20))
    crash_and_wait(cluster, 30)
    assert len(finished_task_ids(cluster)) == 20


def test_idle_job_is_rechecked_when_the_retention_setting_changes() -> None:
    """This must also work when the scheduler tracks changes incrementally and considers the job idle."""
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.settle()
    crash_and_wait(cluster, 4)
    before = cluster.state
    assert cluster.plan().wake_at_ms is None
    cluster.do(c.ChangeSettings(finished_per_slot=1))
    cluster.scheduler.note(before, cluster.state, ())
    cluster.plan()
    assert len(finished_task_ids(cluster)) == 1


def test_all_finished_tasks_except_the_newest_are_deleted_when_they_expire() -> None:
    cluster = Cluster("a")
    cluster.do(c.ChangeSettings(finished_for_ms=7_200_000))
    cluster.submit(web(1))
    cluster.settle()
    crash_and_wait(cluster, 2, 600_000)
    older, newest = finished_task_ids(cluster)
    wake_at_ms = cluster.plan().wake_at_ms
    assert wake_at_ms is not None and wake_at_ms > cluster.now_ms
    cluster.now_ms = wake_at_ms - 1
    cluster.settle()
    assert finished_task_ids(cluster) == [older, newest]
    cluster.now_ms = wake_at_ms
    cluster.settle()
    assert finished_task_ids(cluster) == [newest]
    cluster.now_ms += 10 * 7_200_000
    cluster.settle()
    assert finished_task_ids(cluster) == [newest]
    crash_and_wait(cluster, 2, 60_000)
    cluster.now_ms += 10 * 7_200_000
    cluster.settle()
    assert len(finished_task_ids(cluster)) == 1, "of several that are too old"


def test_completed_batch_job_is_not_rerun_after_the_retention_period() -> None:
    cluster = Cluster("a")
    cluster.do(c.ChangeSettings(finished_per_slot=1, finished_for_ms=300_000))
    cluster.submit(job("work", one(), type=JobType.BATCH))
    cluster.settle()
    [task] = cluster.live("work").values()
    cluster.report(task.id, "completed", exit_code=0, released=True)
    cluster.now_ms += 100 * 86_400_000
    cluster.settle()
    assert (cluster.live("work"), finished_task_ids(cluster)) == ({}, [task.id])


def test_stopped_job_keeps_the_newest_task_of_each_slot() -> None:
    cluster = Cluster("a")
    cluster.do(c.ChangeSettings(finished_per_slot=1, finished_for_ms=300_000))
    cluster.submit(web(2))
    cluster.settle()
    cluster.do(c.StopJob("web"))
    cluster.settle()
    cluster.now_ms += 100 * 86_400_000
    cluster.settle()
    assert len(finished_task_ids(cluster)) == 2


def test_retention_period_for_tasks_removed_by_scaling_down_is_configurable() -> None:
    cluster = Cluster("a")
    cluster.do(c.ChangeSettings(finished_beyond_ms=1000))
    cluster.submit(web(3))
    cluster.settle()
    cluster.do(c.ScaleJob("web", {"g": 1}))
    cluster.settle()
    assert len(finished_task_ids(cluster)) == 2
    cluster.now_ms += 1000
    cluster.settle()
    assert finished_task_ids(cluster) == []
