"""Tests for rescheduling tasks that nodes refuse to start.

The scheduler first tries other nodes and then applies the group's reschedule policy. Transient
errors are retried indefinitely.
"""

import pytest

from cube.api.slots import slots_of_job
from cube.manager import suggestions
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.refusals import NODE_ERRORS, TRANSIENT
from cube.model.job import (
    Constraint,
    JobType,
    MountSpec,
    MountType,
    Operator,
    Placement,
    ReschedulePolicy,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.lifecycle import NodeStatus
from cube.scheduler.plan import Scheduler
from cube.scheduler.why.explain import explain
from tests.fakes.cron_cluster import MINUTE_MS, Crontab, nightly
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import group, job

ONCE_MORE = ReschedulePolicy(attempts=1, delay_ms=5_000)
DAY_MS = 24 * 3_600_000


def simulate(cluster: Cluster, name: str, reasons: dict[str, str], until_ms: int) -> list[str]:
    """Run the scheduler and return the names of the nodes on which it tried to start the task.

    The simulation stops no later than `until_ms`. `reasons` maps a node's name to its reason for
    rejecting the task. All other nodes run the task. The nodes report the same states as
    cube.worker.core.answers.
    """
    tried_nodes: list[str] = []
    end_ms = cluster.now_ms + until_ms
    while cluster.now_ms < end_ms and len(tried_nodes) < 100:
        before = cluster.state.index
        wake_ms = cluster.plan().wake_at_ms
        tasks = [task for task in cluster.state.tasks.values() if task.job.startswith(name)]
        waiting = [task for task in tasks if task.state == "scheduled"]
        for task in waiting:
            node = cluster.state.nodes[task.node_id].name
            tried_nodes.append(node)
            reason = reasons.get(node)
            if reason is None:
                cluster.report(task.id, "running")
                continue
            is_second = task.placed_reason == "failed" and reason not in TRANSIENT
            state = "failed" if is_second or reason not in NODE_ERRORS | TRANSIENT else "rejected"
            cluster.report(task.id, state, reason=reason, message=f"no {reason}", released=True)
        if cluster.state.index == before:
            if wake_ms is None or wake_ms > end_ms:
                break
            cluster.now_ms = max(cluster.now_ms + 1, wake_ms)
    return tried_nodes


def status(cluster: Cluster, name: str) -> str:
    found = cluster.state.job_named(name)
    assert found is not None
    return slots_of_job(cluster.state, found).status


@pytest.mark.parametrize("reason", ["device_missing", "mount_missing", "engine_refused"])
@pytest.mark.parametrize("nodes", ["a", "abc"])
def test_batch_task_fails_permanently_when_every_node_rejects_it(nodes: str, reason: str) -> None:
    cluster = Cluster(*nodes)
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    tried_nodes = simulate(cluster, "work", dict.fromkeys(nodes, reason), DAY_MS)
    assert status(cluster, "work") == "failed"
    assert len(tried_nodes) <= len(nodes) + 2
    [found] = explain(cluster.state, cluster.now_ms, "work")
    assert found.summary == f"gave up on 1 task: no {reason}"
    for explanation in suggestions.why(cluster.state, cluster.now_ms, "work"):
        assert not any("add a node" in hint for hint in explanation.suggestions)
    cluster.do(c.RegisterNode(cluster.state.nodes[cluster.node("a")].facts))
    cluster.now_ms += DAY_MS
    assert simulate(cluster, "work", {}, DAY_MS) == [], "that is final"


def test_task_rejected_by_one_node_is_placed_on_another() -> None:
    cluster = Cluster("a", "b", "c", "d")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    tried_nodes = simulate(cluster, "work", dict.fromkeys("abd", "device_missing"), DAY_MS)
    assert tried_nodes[-1] == "c"
    assert len(set(tried_nodes)) == len(tried_nodes)
    assert status(cluster, "work") == "running"


def test_task_rejected_by_one_node_stays_pending_until_the_other_node_has_capacity() -> None:
    cluster = Cluster("a", "b")
    node = cluster.state.nodes[cluster.node("b")]
    cluster.submit(job("big", one(resources=node.facts.capacity)))
    cluster.settle()
    full = cluster.where("big")[0]
    other = "a" if full == "b" else "b"
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    _ = simulate(cluster, "work", {other: "device_missing"}, 600_000)
    assert status(cluster, "work") == "pending"
    cluster.do(c.StopJob("big"))
    cluster.advance_tasks()
    assert simulate(cluster, "work", {other: "device_missing"}, DAY_MS)[-1] == full


def test_rejected_task_waits_for_an_untried_node_that_is_briefly_down() -> None:
    cluster = Cluster("a", "b")
    cluster.down("b")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    _ = simulate(cluster, "work", {"a": "device_missing"}, MINUTE_MS)
    assert status(cluster, "work") == "pending"
    fork = cluster.state
    cluster.down("b", NodeStatus.READY)
    assert simulate(cluster, "work", {"a": "device_missing"}, MINUTE_MS) == ["b"]
    # Restore the earlier state. This time the node stays down.
    cluster.state, cluster.scheduler = fork, Scheduler()
    _ = simulate(cluster, "work", {"a": "device_missing"}, DAY_MS)
    assert status(cluster, "work") == "failed"


@pytest.mark.parametrize("is_drained", [True, False])
def test_rejected_replacement_task_in_a_start_first_update_is_retried_with_backoff(
    is_drained: bool,
) -> None:
    cluster = Cluster("a", "b")
    for name in "ab":
        cluster.do(c.SetLabels(cluster.node(name), {"zone": "east"}))
    constraint = Constraint("node.labels.zone", Operator.EQ, "east")
    update = UpdatePolicy(order=UpdateOrder.START_FIRST)
    cluster.submit(web(1, placement=Placement(constraints=(constraint,)), update=update))
    cluster.roll()
    [name] = cluster.where("web").values()
    away = (
        c.SetDrain(cluster.node(name), DAY_MS)
        if is_drained
        else c.SetLabels(cluster.node(name), {})
    )
    cluster.do(away)
    other = "a" if name == "b" else "b"
    tried_nodes = simulate(cluster, "web", {other: "device_missing"}, 10 * MINUTE_MS)
    assert 2 < len(tried_nodes) <= 12
    assert cluster.where("web") == {0: name}
    assert simulate(cluster, "web", {}, 10 * MINUTE_MS) == [other]


@pytest.mark.parametrize("reason", ["pull_failed", "engine_down", "port_taken"])
def test_transient_start_errors_are_retried_with_backoff(reason: str) -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    tried_nodes = simulate(cluster, "work", {"a": reason}, 600_000)
    assert status(cluster, "work") == "pending"
    assert 3 < len(tried_nodes) <= 62
    assert simulate(cluster, "work", {}, DAY_MS) == ["a"]


def test_task_starts_soon_after_its_port_becomes_free() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    _ = simulate(cluster, "web", {"a": "port_taken"}, 600_000)
    freed_ms = cluster.now_ms
    assert simulate(cluster, "web", {}, 11_000) == ["a"]
    assert cluster.now_ms - freed_ms <= 10_000


def test_transient_error_after_a_failure_does_not_count_as_a_reschedule_attempt() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    cluster.plan()
    cluster.fail(cluster.live("work")[0])
    cluster.now_ms += 10_000
    cluster.plan()
    [task] = cluster.live("work").values()
    cluster.report(task.id, "failed", reason="engine_down", attempt=2, released=True)
    assert simulate(cluster, "work", {}, DAY_MS) == ["a"]


def test_transient_errors_on_other_nodes_give_a_failing_task_no_extra_attempts() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    tried_nodes = simulate(cluster, "work", {"a": "exited", "b": "pull_failed"}, DAY_MS)
    assert status(cluster, "work") == "failed"
    assert tried_nodes.count("a") == 2


@pytest.mark.parametrize("changes", [
    {"everywhere": True},
    {"mounts": (MountSpec(MountType.VOLUME, "/data", "data"),)},
])  # fmt: skip
def test_batch_task_pinned_to_a_node_fails_when_that_node_rejects_it(
    changes: dict[str, object],
) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("work", one(reschedule=ONCE_MORE, **changes), type=JobType.BATCH))
    _ = simulate(cluster, "work", {"a": "device_missing", "b": "device_missing"}, DAY_MS)
    assert status(cluster, "work") == "failed"


def test_rejected_cron_run_does_not_block_the_next_run() -> None:
    cluster = Crontab("a")
    cluster.submit(nightly(reschedule=ONCE_MORE))
    _ = simulate(cluster, "nightly", {"a": "device_missing"}, 3 * MINUTE_MS + 30_000)
    failed = [run for run in cluster.runs if run.status == "failed"]
    assert len(failed) == 3
    assert failed[0].message.endswith(": no device_missing")


def test_rejected_service_task_fails_the_rollout_and_is_retried_with_backoff() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    tried_nodes = simulate(cluster, "web", {"a": "mount_missing"}, 60_000)
    assert cluster.deployment().status is DeploymentStatus.FAILED
    assert cluster.deployment().message == "web.g.0 failed: no mount_missing"
    assert len(tried_nodes) < 8
    assert len(simulate(cluster, "web", {"a": "mount_missing"}, DAY_MS)) < 40
    assert simulate(cluster, "web", {}, DAY_MS) == ["a"], "somebody has mended the host"


@pytest.mark.parametrize("reason", sorted(NODE_ERRORS - TRANSIENT))
def test_rollout_fails_only_once_every_node_has_rejected_its_task(reason: str) -> None:
    cluster = Cluster(*"abcde")
    cluster.submit(web(1))
    for _ in range(5):
        cluster.plan()
        assert cluster.deployment().status is DeploymentStatus.RUNNING
        [task] = [task for task in cluster.state.tasks.values() if task.state == "scheduled"]
        cluster.report(task.id, "rejected", reason=reason, released=True)
    cluster.plan()
    assert cluster.deployment().status is DeploymentStatus.FAILED


def test_update_is_rolled_back_when_its_new_task_is_rejected() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.roll()
    cluster.submit(web(1, command=("two",)))
    started_ms = cluster.now_ms
    cluster.plan()
    cluster.advance_tasks()
    _ = simulate(cluster, "web", {"a": "mount_missing"}, 30_000)
    assert cluster.deployment().rolls_back == 2
    assert cluster.now_ms - started_ms <= 60_000


@pytest.mark.parametrize("type_", [JobType.SERVICE, JobType.BATCH])
def test_explanation_for_a_waiting_group_names_its_failed_dependency(type_: JobType) -> None:
    cluster = Cluster("a")
    groups = one(reschedule=ONCE_MORE) | {"web": group(depends_on=("g",))}
    cluster.submit(job("shop", groups, type=type_))
    _ = simulate(cluster, "shop", {"a": "mount_missing"}, DAY_MS)
    found = {item.group: item.summary for item in explain(cluster.state, cluster.now_ms, "shop")}
    assert "(shop.g.0 failed)" in found["web"]
    assert "no mount_missing" in found["g"]
