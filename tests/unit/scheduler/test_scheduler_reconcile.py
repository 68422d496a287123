"""Tests for reconciling desired and actual tasks by computing and applying whole plans."""

import itertools

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.job import (
    CheckSpec,
    CheckType,
    Constraint,
    DockerOptions,
    Hook,
    JobType,
    OnUpdateFailure,
    Operator,
    Placement,
    PortSpec,
    ReschedulePolicy,
    RestartCondition,
    RestartPolicy,
    UpdatePolicy,
)
from cube.model.lifecycle import Desired, Health, NodeStatus
from cube.model.resources import Resources
from cube.scheduler.plan_draft import Plan
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import facts, group, job

# Service jobs


def test_replicas_of_a_new_job_are_placed_on_different_nodes() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web())
    cluster.settle()
    assert sorted(cluster.where("web").values()) == ["a", "b", "c"]
    assert cluster.plan() == Plan(None)


def test_scaling_up_adds_slots_and_scaling_down_removes_the_highest_numbered_slots() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.settle()
    cluster.do(c.ScaleJob("web", {"g": 5}))
    cluster.settle()
    assert sorted(cluster.live("web")) == [0, 1, 2, 3, 4]
    before = cluster.live("web")
    cluster.do(c.ScaleJob("web", {"g": 1}))
    plan = cluster.plan()
    assert plan.command is not None
    assert {stop.reason for stop in plan.command.stops} == {"scale_down"}
    cluster.settle()
    assert cluster.live("web")[0].id == before[0].id
    assert sorted(cluster.live("web")) == [0]


def test_slot_gets_a_new_task_only_after_its_stopped_task_exits() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(1))
    cluster.settle()
    task = cluster.live("web")[0]
    cluster.do(c.StopTask(task.id))
    assert cluster.plan().command is None
    cluster.advance_tasks()
    cluster.settle()
    assert cluster.live("web")[0].id != task.id


def test_stopped_job_has_no_tasks_until_it_is_started_again() -> None:
    cluster = Cluster("a")
    cluster.submit(web(2))
    cluster.settle()
    cluster.do(c.StopJob("web"))
    cluster.settle()
    assert cluster.live("web") == {}
    cluster.do(c.StartJob("web"))
    cluster.settle()
    assert sorted(cluster.live("web")) == [0, 1]


def test_lost_tasks_are_replaced_immediately_on_other_nodes() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(3, reschedule=ReschedulePolicy(delay_ms=60_000)))
    cluster.settle()
    cluster.down("a")
    plan = cluster.plan()
    assert plan.command is not None
    assert plan.command.placements[0].reason == "lost"
    cluster.settle()
    assert sorted(cluster.live("web")) == [0, 1, 2]
    assert "a" not in cluster.where("web").values()


def test_lost_task_keeps_running_when_its_node_returns() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.settle()
    task = cluster.live("web")[0]
    cluster.now_ms += 1000
    cluster.down("a")
    assert cluster.plan().command is None  # There is no other node to move the task to.
    cluster.now_ms += 1000
    cluster.down("a", NodeStatus.READY)
    plan = cluster.plan()
    assert plan.command is None
    assert plan.wake_at_ms is not None
    cluster.report(task.id, "running")
    cluster.settle()
    assert cluster.live("web")[0].id == task.id


def test_lost_task_is_replaced_when_returning_node_does_not_report_it() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.settle()
    cluster.now_ms += 1000
    cluster.down("a")
    cluster.now_ms += 1000
    cluster.down("a", NodeStatus.READY)
    wake_at_ms = cluster.plan().wake_at_ms
    assert wake_at_ms is not None
    cluster.now_ms = wake_at_ms
    assert cluster.plan().command is not None


def test_failed_task_backs_off_exponentially_and_prefers_another_node() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(1, reschedule=ReschedulePolicy(delay_ms=1000, max_delay_ms=3000)))
    cluster.settle()
    node_ids = []
    for delay_ms in (1000, 2000, 3000, 3000):
        task = cluster.live("web")[0]
        node_ids.append(task.node_id)
        cluster.fail(task)
        plan = cluster.plan()
        assert plan.command is None
        assert plan.wake_at_ms == cluster.now_ms + delay_ms
        cluster.now_ms += delay_ms - 1
        assert cluster.plan().command is None
        cluster.now_ms += 1
        cluster.settle()
    assert all(first != second for first, second in itertools.pairwise(node_ids))
    assert cluster.live("web")[0].reschedules == 4


def test_reschedule_backoff_resets_after_a_long_successful_run() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, reschedule=ReschedulePolicy(delay_ms=1000)))
    cluster.settle()
    for _ in range(3):
        cluster.fail(cluster.live("web")[0])
        cluster.now_ms += 10_000
        cluster.settle()
    cluster.now_ms += 700_000
    cluster.fail(cluster.live("web")[0])
    assert cluster.plan().wake_at_ms == cluster.now_ms + 1000


def test_reschedule_attempts_are_limited_and_reset_by_a_new_version() -> None:
    cluster = Cluster("a")
    limited = ReschedulePolicy(attempts=1, delay_ms=1000)
    cluster.submit(web(1, reschedule=limited))
    cluster.settle()
    for _ in range(2):
        cluster.fail(cluster.live("web")[0])
        cluster.now_ms += 100_000
        cluster.settle()
    assert cluster.live("web") == {}
    assert cluster.plan().wake_at_ms is None
    cluster.submit(web(1, reschedule=limited, command=("other",)))
    cluster.settle()
    assert sorted(cluster.live("web")) == [0]


def test_rejected_task_is_retried_immediately_on_another_node_but_after_a_delay_on_the_same_node() -> (
    None
):
    cluster = Cluster("a", "b")
    cluster.submit(web(1))
    cluster.plan()
    first = cluster.live("web")[0]
    cluster.report(first.id, "rejected", reason="disk_full", released=True)
    cluster.plan()
    second = cluster.live("web")[0]
    assert second.node_id != first.node_id
    cluster.report(second.id, "rejected", reason="disk_full", released=True)
    plan = cluster.plan()
    assert plan.command is None
    assert plan.wake_at_ms == cluster.now_ms + 30_000
    cluster.now_ms += 30_000
    cluster.plan()
    assert sorted(cluster.live("web")) == [0]


def test_completed_service_task_is_not_replaced_if_it_restarts_only_on_failure() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, restart=RestartPolicy(policy=RestartCondition.ON_FAILURE)))
    cluster.settle()
    cluster.report(cluster.live("web")[0].id, "completed", exit_code=0, released=True)
    assert cluster.plan() == Plan(None)


# Updates


def test_update_is_applied_in_place_when_container_is_unaffected() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.settle()
    before = {slot: task.id for slot, task in cluster.live("web").items()}
    cluster.submit(web(2, stop_timeout_ms=1))
    plan = cluster.plan()
    assert plan.command is not None
    assert len(plan.command.updates) == 2
    assert {slot: task.id for slot, task in cluster.live("web").items()} == before
    assert {task.version for task in cluster.live("web").values()} == {2}
    assert cluster.plan() == Plan(None)


def test_rollout_replaces_one_task_at_a_time_while_the_others_keep_serving() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(3))
    cluster.settle()
    cluster.submit(web(3, command=("two",)))
    for _ in range(20):
        plan = cluster.plan()
        serving = sum(task.serving for task in cluster.live("web").values())
        assert serving >= 2
        if plan.command is None:
            break
        assert len(plan.command.stops) <= 1
        cluster.advance_tasks()
    assert {task.version for task in cluster.live("web").values()} == {2}


def test_rollout_with_a_parallelism_of_two_stops_two_tasks_at_a_time() -> None:
    cluster = Cluster("a", "b", "c")
    two = UpdatePolicy(parallelism=2, min_healthy_ms=0)
    cluster.submit(web(5, update=two))
    cluster.settle()
    cluster.submit(web(5, update=two, command=("two",)))
    plan = cluster.plan()
    assert plan.command is not None
    assert len(plan.command.stops) == 2
    cluster.settle()
    assert {task.version for task in cluster.live("web").values()} == {2}


def test_rollout_halts_when_new_version_keeps_failing() -> None:
    pause = UpdatePolicy(min_healthy_ms=0, on_failure=OnUpdateFailure.PAUSE)
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(3, update=pause))
    cluster.settle()
    cluster.submit(web(3, update=pause, command=("broken",)))
    cluster.plan()
    for task in cluster.state.tasks.values():
        if task.desired is Desired.STOP:
            cluster.report(task.id, "completed", released=True)
    cluster.plan()
    for _ in range(5):  # The new task fails every time it is placed.
        for task in cluster.live("web").values():
            if task.version == 2:
                cluster.fail(task)
        cluster.now_ms += 3_600_000
        plan = cluster.plan()
        assert plan.command is None or plan.command.stops == ()
    assert sum(task.version == 1 for task in cluster.live("web").values()) == 2


def test_rollout_stops_no_task_when_no_node_has_room_for_the_new_version() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(3))
    cluster.settle()
    cluster.submit(web(3, resources=Resources(1_000_000, 0, 0)))
    cluster.settle()
    assert [task.version for task in cluster.live("web").values()] == [1, 1, 1]


def test_update_replaces_tasks_that_never_passed_their_checks() -> None:
    cluster = Cluster("a", "b", "c")
    checks = (CheckSpec("up", CheckType.EXEC, command=("true",)),)
    cluster.submit(web(3, checks=checks))
    cluster.plan()
    cluster.advance_tasks()  # The tasks are running, but no health check ever passes.
    cluster.submit(web(3, command=("mended",)))
    cluster.settle()
    assert {task.version for task in cluster.live("web").values()} == {2}


def test_tasks_are_stopped_when_their_group_is_removed() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", {"g": group(), "h": group(count=2)}))
    cluster.settle()
    cluster.submit(job("web", {"g": group()}))
    plan = cluster.plan()
    assert plan.command is not None
    assert [stop.reason for stop in plan.command.stops] == ["group_removed"] * 2


# Batch and system jobs


def test_completed_batch_job_reruns_only_when_its_container_changes() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(count=2), type=JobType.BATCH))
    cluster.settle()
    for task in cluster.live("work").values():
        cluster.report(task.id, "completed", exit_code=0, released=True)
    assert cluster.plan() == Plan(None)
    cluster.do(c.StopJob("work"))
    cluster.do(c.StartJob("work"))
    assert cluster.plan() == Plan(None)
    cluster.submit(job("work", one(count=2, stop_timeout_ms=1), type=JobType.BATCH))
    assert cluster.plan() == Plan(None)
    cluster.submit(job("work", one(count=2, command=("other",)), type=JobType.BATCH))
    cluster.plan()
    assert sorted(cluster.live("work")) == [0, 1]


def test_interrupted_batch_job_runs_again_when_started() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(), type=JobType.BATCH))
    cluster.settle()
    cluster.do(c.StopJob("work"))
    cluster.advance_tasks()
    cluster.do(c.StartJob("work"))
    cluster.plan()
    assert sorted(cluster.live("work")) == [0]


def test_batch_task_that_completes_while_being_stopped_is_not_rerun() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(), type=JobType.BATCH))
    cluster.settle()
    task = cluster.live("work")[0]
    cluster.do(c.StopJob("work"))
    cluster.report(task.id, "completed", exit_code=0, released=True)
    cluster.do(c.StartJob("work"))
    assert cluster.plan() == Plan(None)


def test_system_job_runs_on_every_eligible_node_including_new_ones() -> None:
    cluster = Cluster("a", "b")
    ssd = Placement(constraints=(Constraint("node.labels.disk", Operator.NE, "hdd"),))
    cluster.submit(job("everywhere", one(placement=ssd), type=JobType.SYSTEM))
    cluster.settle()
    assert cluster.where("everywhere") == {0: "a", 1: "b"}
    cluster.do(c.RegisterNode(facts("c")))
    cluster.do(c.RegisterNode(facts("d", labels={"disk": "hdd"})))
    cluster.settle()
    assert cluster.where("everywhere") == {0: "a", 1: "b", 2: "c"}
    cluster.do(c.SetEligibility(cluster.node("b"), False))
    cluster.settle()
    assert cluster.where("everywhere") == {0: "a", 1: "b", 2: "c"}
    cluster.do(c.SetLabels(cluster.node("a"), {"disk": "hdd"}))
    cluster.settle()
    assert cluster.where("everywhere") == {1: "b", 2: "c"}
    cluster.do(c.RegisterNode(facts("e")))
    cluster.settle()
    assert set(cluster.where("everywhere").values()) == {"b", "c", "e"}


def test_system_task_keeps_its_slot_when_its_node_returns() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("everywhere", one(), type=JobType.SYSTEM))
    cluster.settle()
    cluster.down("b")
    cluster.settle()
    assert cluster.where("everywhere") == {0: "a"}
    cluster.now_ms += 60_000
    cluster.down("b", NodeStatus.READY)
    cluster.now_ms += 60_000
    cluster.settle()
    assert cluster.where("everywhere") == {0: "a", 1: "b"}


# Cordoning and draining nodes


def test_cordon_keeps_tasks_and_drain_moves_them_one_at_a_time() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(4))
    cluster.settle()
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    assert cluster.plan() == Plan(None)
    cluster.do(c.SetDrain(cluster.node("a"), 600_000))
    plan = cluster.plan()
    assert plan.command is not None
    assert [stop.reason for stop in plan.command.stops] == ["drain"]
    assert cluster.plan().command is None  # the first task is still stopping
    cluster.advance_tasks()
    cluster.settle()
    assert set(cluster.where("web").values()) == {"b"}


def test_drain_deadline_stops_system_and_batch_tasks() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("everywhere", one(), type=JobType.SYSTEM))
    cluster.submit(job("work", one(count=4), type=JobType.BATCH))
    cluster.settle()
    cluster.do(c.SetDrain(cluster.node("a"), 60_000))
    plan = cluster.plan()
    assert plan.command is None
    assert plan.wake_at_ms == cluster.now_ms + 60_000
    cluster.now_ms += 60_000
    cluster.settle()
    assert set(cluster.where("everywhere").values()) == {"b"}
    assert set(cluster.where("work").values()) == {"b"}


# Dependencies


def test_task_waits_for_its_dependency_on_first_start_but_not_when_rescheduled() -> None:
    cluster = Cluster("a")
    cluster.submit(job("shop", {"db": group(), "web": group(count=2, depends_on=("db",))}))
    cluster.plan()
    assert len(cluster.live("shop", "db")) == 1
    assert cluster.live("shop", "web") == {}
    cluster.advance_tasks()
    cluster.settle()
    assert sorted(cluster.live("shop", "web")) == [0, 1]
    cluster.fail(cluster.live("shop", "db")[0])
    cluster.fail(cluster.live("shop", "web")[0])
    cluster.fail(cluster.live("shop", "web")[1])
    cluster.now_ms += 5_000
    cluster.plan()
    assert sorted(cluster.live("shop", "web")) == [0, 1]


@pytest.mark.parametrize("health", [Health.NONE, Health.UNHEALTHY])
def test_task_waits_for_the_post_start_hooks_of_a_plain_dependency(health: Health) -> None:
    db = group(docker=DockerOptions(post_start=(Hook(("seed",)),)))
    app = group(depends_on=("db",), depends_on_started=("db",))
    cluster = Cluster("a")
    cluster.submit(job("shop", {"db": db, "web": app}))
    cluster.plan()
    task_id = cluster.live("shop", "db")[0].id
    cluster.report(task_id, "running", health=Health.UNKNOWN, image_checked=True)
    cluster.plan()
    assert cluster.live("shop", "web") == {}
    cluster.report(task_id, "running", health=health, image_checked=True)
    cluster.plan()
    assert sorted(cluster.live("shop", "web")) == [0]


def test_task_that_references_a_service_waits_until_the_service_has_an_address() -> None:
    cluster = Cluster("a")
    sql = {"sql": PortSpec(target=5432)}
    cluster.submit(job("web", one(env_services={"DB": "shop.db.sql"})))
    cluster.plan()
    assert cluster.live("web") == {}
    [waiting] = explain(cluster.state, cluster.now_ms, "web")
    assert waiting.summary.endswith("waiting for shop.db.sql: there is no job shop")
    cluster.submit(job("shop", {"db": group(ports=sql, count=0)}))
    cluster.plan()  # The service address is valid even if no task is serving requests.
    assert sorted(cluster.live("web")) == [0]


def test_task_that_depends_on_a_batch_job_waits_for_the_job_to_complete() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", one(depends_on=("seed/g",))))
    cluster.plan()
    assert cluster.live("web") == {}
    cluster.submit(job("seed", one(), type=JobType.BATCH))
    cluster.settle()
    assert cluster.live("web") == {}
    cluster.report(cluster.live("seed")[0].id, "completed", exit_code=0, released=True)
    cluster.plan()
    assert sorted(cluster.live("web")) == [0]


def test_rollout_succeeds_after_a_task_waits_for_its_one_shot_dependency_to_complete() -> None:
    once = RestartPolicy(policy=RestartCondition.ON_FAILURE)
    groups = {"migrate": group(one_shot=True, restart=once), "web": group(depends_on=("migrate",))}
    cluster = Cluster("a")
    cluster.submit(job("shop", groups))
    cluster.settle()
    assert cluster.live("shop", "web") == {}, "it runs, and has not ended"
    cluster.report(cluster.live("shop", "migrate")[0].id, "completed", exit_code=0, released=True)
    cluster.settle()
    assert sorted(cluster.live("shop", "web")) == [0]
    cluster.now_ms += 3_600_000
    cluster.settle()
    assert cluster.live("shop", "migrate") == {}, "what is done is not started again"
    found = cluster.state.job_named("shop")
    assert found is not None
    assert found.deployment is not None
    assert found.deployment.status is DeploymentStatus.SUCCESSFUL


def test_singleton_task_is_replaced_only_after_its_node_reports_the_exit() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(1, at_most_one=True))
    cluster.settle()
    task = cluster.live("web")[0]
    cluster.down(cluster.where("web")[0])
    assert cluster.plan().command is None
    cluster.report(task.id, "failed", released=True)
    cluster.now_ms += 5_000
    cluster.plan()
    assert sorted(cluster.live("web")) == [0]
