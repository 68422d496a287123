"""Tests for the steps that the leader takes during a deployment, and for its outcome."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentAction, DeploymentStatus, DeploymentStep
from cube.model.job import (
    CheckSpec,
    CheckType,
    JobSpec,
    JobType,
    OnUpdateFailure,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.outcome import Done, JobAccepted, Rejected
from cube.model.task import Task
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import group, job

MIN_MS = 10_000
START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)
STOP_FIRST = UpdatePolicy()


def running(cluster: Cluster, **changes: Any) -> Cluster:
    """Deploy version 1 of the three-task `web` job until it is healthy, and return the cluster."""
    changes.setdefault("update", STOP_FIRST)
    cluster.submit(web(**changes))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    return cluster


def three(**changes: Any) -> Cluster:
    return running(Cluster("a", "b", "c"), **changes)


def versions(cluster: Cluster) -> list[int]:
    return sorted(task.version for task in cluster.state.tasks.values() if task.live)


def serving(cluster: Cluster, version: int = 0) -> list[Task]:
    return [
        task
        for task in cluster.state.tasks.values()
        if task.live and task.serving and version in (0, task.version)
    ]


def steer(cluster: Cluster, action: DeploymentAction, version: int = 2) -> Any:
    return cluster.do(c.SteerDeployment("web", version, action))


# First deployment


def test_first_deployment_succeeds_once_all_tasks_have_served_for_min_healthy_time() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(update=STOP_FIRST))
    cluster.settle()
    assert cluster.deployment().status is DeploymentStatus.RUNNING
    plan = cluster.plan()
    assert plan.command is None
    assert plan.wake_at_ms == cluster.now_ms + MIN_MS
    cluster.now_ms += MIN_MS
    cluster.plan()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert cluster.state.jobs[cluster.state.job_names["web"]].versions[0].stable


def test_first_deployment_can_still_succeed_after_missing_its_deadline() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(update=UpdatePolicy(deadline_ms=60_000)))
    cluster.plan()
    cluster.now_ms += 60_000
    cluster.plan()
    assert cluster.deployment().status is DeploymentStatus.FAILED
    assert "3 of g" in cluster.deployment().message
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_batch_jobs_have_no_deployments() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", {"g": group()}, type=JobType.BATCH))
    cluster.settle()
    assert cluster.state.jobs[cluster.state.job_names["web"]].deployments == ()


# Stop-first and start-first rollouts


def test_stop_first_rollout_waits_for_min_healthy_time_between_replacements() -> None:
    cluster = three()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    cluster.settle()
    assert versions(cluster) == [1, 1, 2]
    cluster.now_ms += MIN_MS - 1
    cluster.settle()
    assert versions(cluster) == [1, 1, 2]
    cluster.now_ms += 1
    cluster.settle()
    assert versions(cluster) == [1, 2, 2]
    cluster.roll()
    assert versions(cluster) == [2, 2, 2]
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_start_first_rollout_keeps_all_replicas_running_and_adds_at_most_one_extra_task() -> None:
    cluster = three(update=START_FIRST)
    cluster.submit(web(update=START_FIRST, command=("two",)))
    for _ in range(40):
        plan = cluster.plan()
        assert len(serving(cluster)) >= 3
        assert sum(not task.ended for task in cluster.state.tasks.values()) <= 4
        cluster.advance_tasks()
        if plan.command is None:
            if plan.wake_at_ms is None:
                break
            cluster.now_ms = plan.wake_at_ms
    assert versions(cluster) == [2, 2, 2]
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert sorted(cluster.where("web").values()) == ["a", "b", "c"], "spread as before"


def test_start_first_rollout_keeps_old_task_until_new_one_serves_for_min_healthy_time() -> None:
    cluster = three(update=START_FIRST)
    cluster.submit(web(update=START_FIRST, command=("two",)))
    cluster.settle()
    pair = [task for task in cluster.state.tasks.values() if task.live and task.slot == 0]
    old, new = sorted(pair, key=lambda task: task.version)
    assert new.replaces == old.id
    assert new.placed_reason == "update"
    cluster.now_ms += MIN_MS
    cluster.plan()
    assert cluster.state.tasks[old.id].desired is Desired.STOP
    assert cluster.state.tasks[old.id].desired_reason == "update"


def test_fixed_port_and_singleton_tasks_are_always_stopped_before_being_replaced() -> None:
    cases: list[dict[str, Any]] = [
        {"ports": {"http": PortSpec(80, 80)}},
        {"at_most_one": True, "count": 1},
    ]
    for changes in cases:
        cluster = running(Cluster("a", "b", "c"), update=START_FIRST, **changes)
        cluster.submit(web(update=START_FIRST, command=("two",), **changes))
        cluster.advance_tasks()  # the nodes check the ports
        plan = cluster.plan()
        assert plan.command is not None
        assert len(plan.command.stops) == 1
        assert plan.command.placements == ()


def test_rollout_replaces_all_old_tasks_at_once_if_they_were_never_healthy() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(update=STOP_FIRST, command=("broken",)))
    cluster.plan()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    cluster.settle()
    assert versions(cluster) == [2, 2, 2]


def test_newer_version_supersedes_a_rollout_and_the_last_healthy_version_stays_the_rollback_target() -> (
    None
):
    cluster = three(update=START_FIRST)
    cluster.submit(web(update=START_FIRST, command=("two",)))
    cluster.settle()
    cluster.submit(web(update=START_FIRST, command=("three",)))
    found = cluster.state.jobs[cluster.state.job_names["web"]]
    assert found.deployments[-2].status is DeploymentStatus.FAILED
    assert found.deployments[-2].message == "replaced by v3"
    assert found.deployments[-1].from_version == 1
    cluster.roll()
    assert versions(cluster) == [3, 3, 3]


# Failed rollouts


def test_failing_version_is_rolled_back() -> None:
    for update in (STOP_FIRST, START_FIRST):
        cluster = three(update=update)
        old_ids = {task.id for task in serving(cluster)}
        cluster.submit(web(update=update, command=("broken",)))
        cluster.settle()
        found = cluster.state.jobs[cluster.state.job_names["web"]]
        assert found.version == 3
        assert found.deployments[-2].status in (
            DeploymentStatus.FAILED,
            DeploymentStatus.ROLLED_BACK,
        )
        assert "web.g.0 failed" in found.deployments[-2].message
        assert found.deployments[-1].rolls_back == 2
        cluster.roll()
        found = cluster.state.jobs[cluster.state.job_names["web"]]
        assert [deployment.status for deployment in found.deployments] == [
            DeploymentStatus.SUCCESSFUL,
            DeploymentStatus.ROLLED_BACK,
            DeploymentStatus.SUCCESSFUL,
        ]
        assert found.spec == found.versions[0].spec
        assert len(serving(cluster, 3)) == 3
        survivors = {task.id for task in serving(cluster)} & old_ids
        assert len(survivors) >= 2, "what still ran of the old version was not touched"


def test_version_that_never_starts_is_rolled_back_at_the_deadline() -> None:
    cluster = three(update=START_FIRST)
    cluster.submit(web(update=START_FIRST, command=("two",)))
    cluster.plan()  # The new task is placed but never reports its status.
    deadline_ms = cluster.deployment().clock_at_ms + START_FIRST.deadline_ms
    plan = cluster.plan()
    assert plan.wake_at_ms == deadline_ms
    cluster.now_ms = deadline_ms - 1
    assert cluster.plan().command is None
    cluster.now_ms += 1
    cluster.plan()
    assert cluster.deployment().rolls_back == 2
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_deployment_deadline_message_says_why_tasks_are_pending() -> None:
    cluster = three(update=START_FIRST)
    cluster.submit(web(update=START_FIRST, command=("two",)))
    cluster.plan()
    new = next(task for task in cluster.state.tasks.values() if task.version == 2)
    cluster.report(new.id, "preparing", reason="pull_failed", message="cannot pull x; trying again")
    cluster.now_ms = cluster.deployment().clock_at_ms + START_FIRST.deadline_ms
    cluster.plan()
    found = cluster.state.jobs[cluster.state.job_names["web"]]
    assert "3 of g (web.g.0: cannot pull x; trying again)" in found.deployments[-2].message


def test_failed_rollout_waits_for_an_operator_if_the_failure_policy_is_pause() -> None:
    update = UpdatePolicy(on_failure=OnUpdateFailure.PAUSE)
    cluster = three(update=update)
    cluster.submit(web(update=update, command=("broken",)))
    cluster.settle()
    assert cluster.deployment().status is DeploymentStatus.PAUSED
    assert len(serving(cluster, 1)) == 2
    steer(cluster, DeploymentAction.FAIL)
    cluster.roll()
    assert cluster.deployment().rolls_back == 2
    assert len(serving(cluster, 3)) == 3


def test_old_task_lost_during_rollout_is_replaced_at_the_old_version() -> None:
    cluster = three()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    cluster.settle()
    other = next(task for task in serving(cluster, 1) if task.slot == 2)
    cluster.down(cluster.state.nodes[other.node_id].name)
    cluster.settle()
    assert sorted(versions(cluster)).count(1) >= 1
    replacement = cluster.live("web")[2]
    assert replacement.version == 1, "it is not its turn: one is on its way already"


def test_paused_rollout_makes_no_progress_until_resumed() -> None:
    cluster = three()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    cluster.settle()
    assert steer(cluster, DeploymentAction.PAUSE) == Done()
    cluster.roll()
    assert versions(cluster) == [1, 1, 2]
    assert steer(cluster, DeploymentAction.RESUME) == Done()
    cluster.roll()
    assert versions(cluster) == [2, 2, 2]


def test_stale_plan_cannot_fail_a_deployment_that_has_since_been_paused() -> None:
    cluster = three()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    found = cluster.state.jobs[cluster.state.job_names["web"]]
    steer(cluster, DeploymentAction.PAUSE)
    verdict = DeploymentStep(found.id, 2, DeploymentStatus.FAILED, "late", roll_back=True)
    cluster.do(c.ApplyPlan(cluster.term, "late", deployments=(verdict,)))
    assert cluster.deployment().status is DeploymentStatus.PAUSED
    assert cluster.deployment().version == 2


# Canaries


def test_canaries_run_alongside_old_tasks_until_promoted() -> None:
    update = UpdatePolicy(canaries=1)
    cluster = three(update=update)
    cluster.submit(web(update=update, command=("two",)))
    assert isinstance(steer(cluster, DeploymentAction.PROMOTE), Rejected), "none is healthy yet"
    cluster.roll()
    assert versions(cluster) == [1, 1, 1, 2] or versions(cluster) == [1, 1, 2]
    assert cluster.deployment().status is DeploymentStatus.RUNNING
    assert steer(cluster, DeploymentAction.PROMOTE) == Done()
    assert steer(cluster, DeploymentAction.PROMOTE) == Done(changed=False)
    cluster.roll()
    assert versions(cluster) == [2, 2, 2]
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_version_is_rolled_back_when_its_canary_fails() -> None:
    update = UpdatePolicy(canaries=1, order=UpdateOrder.START_FIRST)
    cluster = three(update=update)
    cluster.submit(web(update=update, command=("broken",)))
    cluster.roll()
    assert cluster.deployment().rolls_back == 2
    assert len(serving(cluster, 3)) == 3


def test_explanation_reports_unpromoted_canaries_and_a_paused_rollout() -> None:
    update = UpdatePolicy(canaries=1)
    cluster = three(update=update)
    cluster.submit(web(update=update, command=("two",)))
    cluster.roll()
    [gated] = explain(cluster.state, cluster.now_ms, "web")
    assert "until the canaries are promoted" in gated.summary
    assert gated.suggestions == ("cube deployment promote web.v2",)
    steer(cluster, DeploymentAction.PAUSE)
    [paused] = explain(cluster.state, cluster.now_ms, "web")
    assert "web.v2 is paused: paused manually" in paused.summary
    assert paused.suggestions[0] == "cube deployment resume web.v2"


def test_failed_version_is_not_retried_immediately_while_old_task_runs() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(1, update=START_FIRST))
    cluster.settle()
    cluster.submit(web(1, update=START_FIRST, command=("broken",)))
    cluster.do(c.SteerDeployment("web", 2, DeploymentAction.PAUSE))
    cluster.do(c.SteerDeployment("web", 2, DeploymentAction.FAIL))
    cluster.settle()
    placed = len(cluster.state.tasks)
    for _ in range(20):
        cluster.now_ms += 100
        cluster.settle()
    assert len(cluster.state.tasks) <= placed + 1


# In-place updates


def test_changed_health_check_is_rolled_out_one_task_at_a_time() -> None:
    check = CheckSpec("c", CheckType.TCP, "http", interval_ms=1_000)
    shape: dict[str, Any] = {"ports": {"http": PortSpec(80)}, "update": STOP_FIRST}
    cluster = running(Cluster("a", "b", "c"), **shape, checks=(check,))
    ids = {task.id for task in serving(cluster)}
    cluster.submit(web(**shape, checks=(CheckSpec("c", CheckType.TCP, "http", interval_ms=5_000),)))
    cluster.plan()
    assert versions(cluster) == [1, 1, 2]
    task = next(task for task in cluster.state.tasks.values() if task.version == 2)
    cluster.report(task.id, "running", health=Health.UNHEALTHY)
    cluster.now_ms += 4 * MIN_MS
    cluster.plan()
    assert versions(cluster) == [1, 1, 2], "the new check fails: the others are spared"
    cluster.report(task.id, "running", health=Health.HEALTHY)
    cluster.roll()
    assert {task.id for task in serving(cluster, 2)} == ids


def test_first_deployment_fails_when_a_task_fails_but_can_still_recover() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(count=1))
    cluster.plan()
    cluster.fail(cluster.live("web")[0], 3)
    cluster.plan()
    found = cluster.deployment()
    assert found.status is DeploymentStatus.FAILED
    assert found.message == "web.g.0 failed: exited (exit code 3)"
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL, "it came up on another node"


def test_first_deployment_tolerates_a_task_failure_only_while_groups_are_starting() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("web", {"db": group(), "g": group()}))
    cluster.plan()
    for status in (DeploymentStatus.RUNNING, DeploymentStatus.FAILED):
        cluster.fail(cluster.live("web")[0])
        cluster.plan()
        assert cluster.deployment().status is status
        cluster.now_ms += MIN_MS
        cluster.plan()


def test_scale_up_deployment_fails_when_a_new_task_fails() -> None:
    cluster = three()
    before = {task.id for task in serving(cluster)}
    cluster.do(c.ScaleJob("web", {"g": 4}))
    cluster.plan()
    cluster.fail(cluster.live("web")[3])
    cluster.plan()
    assert cluster.deployment().status is DeploymentStatus.FAILED
    assert {task.id for task in serving(cluster)} == before, "nothing is taken back"


def test_scale_up_beyond_capacity_fails_without_rollback() -> None:
    cluster = three()
    cluster.do(c.ScaleJob("web", {"g": 4_000}))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.FAILED
    assert cluster.deployment().version == 2
    cluster.do(c.ScaleJob("web", {"g": 4}))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert len(serving(cluster)) == 4


# Restarting, rolling back and stopping a job


def test_job_restart_replaces_containers_one_at_a_time() -> None:
    cluster = three()
    before = {task.id for task in serving(cluster)}
    assert isinstance(cluster.do(c.RestartJob("web")), JobAccepted)
    cluster.settle()
    assert len(serving(cluster, 2)) == 1
    cluster.roll()
    assert len(serving(cluster, 2)) == 3
    assert not before & {task.id for task in serving(cluster)}


def test_restarting_a_batch_job_runs_it_again() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", {"g": group()}, type=JobType.BATCH))
    cluster.plan()
    first = cluster.live("web")[0]
    cluster.report(first.id, "running")
    cluster.report(first.id, "completed", exit_code=0, released=True)
    assert cluster.plan().command is None
    cluster.do(c.RestartJob("web"))
    cluster.plan()
    assert cluster.live("web")[0].version == 2


def test_manual_rollback_creates_new_version_with_the_old_spec() -> None:
    cluster = three()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    cluster.roll()
    outcome = cluster.do(c.RollBackJob("web"))
    assert isinstance(outcome, JobAccepted)
    assert outcome.version == 3
    cluster.roll()
    assert len(serving(cluster, 3)) == 3
    found = cluster.state.jobs[cluster.state.job_names["web"]]
    assert found.spec == found.versions[0].spec


def test_rolling_back_a_job_restart_does_not_replace_tasks_that_were_not_yet_restarted() -> None:
    cluster = three()
    before = {task.id for task in serving(cluster)}
    cluster.do(c.RestartJob("web"))
    cluster.settle()
    cluster.do(c.RollBackJob("web", 1))
    cluster.roll()
    assert len(before & {task.id for task in serving(cluster, 3)}) == 2


def test_job_stopped_mid_rollout_finishes_the_rollout_when_started_again() -> None:
    cluster = three()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    cluster.settle()
    cluster.do(c.StopJob("web"))
    cluster.settle()
    assert cluster.deployment().status is DeploymentStatus.FAILED
    cluster.do(c.StartJob("web"))
    cluster.roll()
    assert versions(cluster) == [2, 2, 2]
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


# Groups that depend on each other


def shop(command: str) -> JobSpec:
    return job(
        "web",
        {
            "db": group(command=(command,), update=STOP_FIRST),
            "app": group(command=(command,), update=STOP_FIRST, count=2, depends_on=("db",)),
        },
    )


def test_group_is_rolled_out_after_its_dependencies() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(shop("one"))
    cluster.roll()
    cluster.submit(shop("two"))
    cluster.settle()
    by_group = {(task.group, task.version) for task in cluster.state.tasks.values() if task.live}
    assert by_group == {("db", 2), ("app", 1)}
    cluster.roll()
    assert {task.version for task in cluster.state.tasks.values() if task.live} == {2}


# Draining nodes


def test_drain_moves_start_first_tasks_without_downtime() -> None:
    cluster = three(update=START_FIRST)
    victim = next(
        task for task in serving(cluster) if cluster.state.nodes[task.node_id].name == "a"
    )
    cluster.do(c.SetDrain(cluster.node("a"), 600_000))
    cluster.settle()
    assert cluster.state.tasks[victim.id].desired is Desired.RUN
    cluster.now_ms += MIN_MS
    cluster.settle()
    assert cluster.state.tasks[victim.id].state is TaskState.COMPLETED
    assert cluster.state.tasks[victim.id].desired_reason == "drain"
    assert len(serving(cluster)) == 3
    assert "a" not in cluster.where("web").values()


def test_drain_during_paused_rollout_keeps_the_old_version() -> None:
    cluster = three()
    cluster.submit(web(update=STOP_FIRST, command=("two",)))
    cluster.settle()
    steer(cluster, DeploymentAction.PAUSE)
    old = serving(cluster, 1)[0]
    cluster.do(c.SetDrain(old.node_id, 600_000))
    cluster.roll()
    assert versions(cluster) == [1, 1, 2]
    assert all(task.node_id != old.node_id for task in serving(cluster))


@pytest.mark.parametrize("version", [1, 2])
def test_drain_deadline_stops_both_the_canary_and_the_old_task_in_the_same_slot(
    version: int,
) -> None:
    update = UpdatePolicy(canaries=1)
    cluster = three(update=update)
    cluster.submit(web(update=update, command=("two",)))
    cluster.roll()
    [canary] = serving(cluster, 2)
    slot_tasks = [task for task in serving(cluster) if task.slot == canary.slot]
    [leaving] = [task for task in slot_tasks if task.version == version]
    cluster.do(c.SetDrain(leaving.node_id, 600_000))
    cluster.settle()
    assert cluster.state.tasks[leaving.id].live, "it waits for a person as long as it may"
    cluster.roll()
    assert leaving.node_id not in {task.node_id for task in serving(cluster)}
    assert cluster.state.tasks[leaving.id].desired_reason == "drain_deadline"
    assert len(serving(cluster)) >= 3
