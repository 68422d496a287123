"""Tests for avoiding nodes where a group keeps failing, unless no other node is suitable."""

import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterSettings
from cube.model.job import Placement, PlacementPolicy, ReschedulePolicy
from cube.model.resources import Resources
from cube.model.task import Task
from cube.scheduler.failures import FAILING_MIN, FAILING_WINDOW_MS, failing_nodes
from cube.scheduler.restart import LOOP_DELAY_MAX_MS, LOOP_GRID_MS
from cube.scheduler.slots import FAILED_PER_SLOT_MAX
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import facts, group, job

SOON = ReschedulePolicy(delay_ms=1, max_delay_ms=1)  # the crash-loop delay still applies


def failure_counts(cluster: Cluster) -> dict[str, int]:
    web_job = cluster.state.job_named("web")
    assert web_job is not None
    tasks = cluster.state.tasks_of_job(web_job.id)
    found = failing_nodes(web_job, web_job.spec.groups["g"], tasks, cluster.now_ms)
    return {cluster.state.nodes[node_id].name: count for node_id, count in found.items()}


def crash(cluster: Cluster, task: Task, attempts: int) -> None:
    """Report that the task restarted in place and then failed after `attempts` attempts."""
    for attempt in range(2, attempts + 1):
        cluster.report(task.id, "pending", attempt, reason="exited", exit_code=1)
        cluster.report(task.id, "running", attempt)
    cluster.report(task.id, "failed", attempts, exit_code=1, reason="exited", released=True)


def test_node_with_five_failures_in_five_minutes_is_avoided_until_the_failures_expire() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(9, reschedule=SOON))
    cluster.settle()
    bad = [task for task in cluster.live("web").values() if task.node_id == cluster.node("a")]
    assert len(bad) == 3
    for task in bad[:2]:
        crash(cluster, task, 2)
    assert failure_counts(cluster) == {}
    cluster.now_ms += 1000
    crash(cluster, bad[2], 1)
    assert failure_counts(cluster) == {"a": FAILING_MIN}
    cluster.now_ms += 1000
    cluster.settle()
    # Node "a" gets no tasks, although it is the only empty node.
    assert set(cluster.where("web").values()) == {"b", "c"}
    cluster.now_ms += FAILING_WINDOW_MS - 2000  # the first four failures have now expired
    cluster.fail(cluster.live("web")[8])
    cluster.now_ms += 1000
    cluster.settle()
    assert list(cluster.where("web").values()).count("a") == 1


def test_node_with_many_task_failures_still_gets_tasks_that_fit_on_no_other_node() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(4, resources=Resources(1000, 1, 0), reschedule=SOON))
    cluster.settle()
    bad = [task for task in cluster.live("web").values() if task.node_id == cluster.node("a")]
    crash(cluster, bad[0], 4)
    crash(cluster, bad[1], 1)
    cluster.submit(web(7, resources=Resources(1000, 1, 0), reschedule=SOON))
    cluster.now_ms += 1000
    cluster.settle()
    node_names = list(cluster.where("web").values())
    assert (node_names.count("a"), node_names.count("b")) == (3, 4)  # Node "b" is full.


@pytest.mark.parametrize("policy", list(PlacementPolicy))
def test_failing_node_is_avoided_even_if_its_zone_is_left_without_tasks(
    policy: PlacementPolicy,
) -> None:
    cluster = Cluster()
    for name in ("a", "b", "c"):
        zone = "1" if name == "a" else "2"
        cluster.do(c.RegisterNode(facts(name, labels={"zone": zone})))
    over = Placement(policy=policy, spread_over=("node.labels.zone",))
    cluster.submit(web(2, placement=over, reschedule=SOON))
    cluster.settle()
    [bad] = [task for task in cluster.live("web").values() if task.node_id == cluster.node("a")]
    crash(cluster, bad, 5)
    cluster.now_ms += 1000
    cluster.settle()
    assert set(cluster.where("web").values()) <= {"b", "c"}


def test_node_failure_counts_reset_only_when_an_update_changes_the_container_spec() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2, reschedule=SOON))
    cluster.settle()
    [bad] = [task for task in cluster.live("web").values() if task.node_id == cluster.node("a")]
    crash(cluster, bad, 6)
    assert failure_counts(cluster) == {"a": 6}
    cluster.submit(web(2, reschedule=SOON, stop_timeout_ms=1))
    cluster.plan()
    assert failure_counts(cluster) == {"a": 6}  # the container is unchanged
    cluster.submit(web(2, reschedule=SOON, command=("another",)))
    assert failure_counts(cluster) == {}


def test_task_history_cleanup_keeps_recent_failures_needed_to_detect_failing_nodes() -> None:
    """The tasks of a single slot fail on two nodes in turn. The record of each failure must be kept
    until the failure expires.
    """
    cluster = Cluster("a", "b")
    cluster.submit(web(1, reschedule=SOON))
    most = 0
    for _ in range(14):
        cluster.settle()
        crash(cluster, cluster.live("web")[0], 1)
        cluster.now_ms += LOOP_DELAY_MAX_MS + LOOP_GRID_MS
        most = max(most, len(cluster.state.tasks))
    assert sum(failure_counts(cluster).values()) >= 2 * FAILING_MIN
    assert most <= FAILED_PER_SLOT_MAX + 2
    cluster.now_ms += FAILING_WINDOW_MS
    for _ in range(3):
        cluster.settle()
        crash(cluster, cluster.live("web")[0], 1)
        cluster.now_ms += 600_000
    cluster.plan()
    assert len(cluster.state.tasks) <= ClusterSettings().finished_per_slot + 1


def test_why_command_names_the_avoided_node_and_its_failure_count() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.settle()
    [bad] = [task for task in cluster.live("web").values() if task.node_id == cluster.node("a")]
    crash(cluster, bad, 5)
    [explanation] = explain(cluster.state, cluster.now_ms, "web")
    assert "a is avoided: g failed there 5 times in 5m" in [r.message for r in explanation.reasons]


def test_failures_of_one_group_do_not_make_another_group_avoid_the_node() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("web", {"g": group(reschedule=SOON), "h": group()}))
    cluster.settle()
    live = cluster.live("web")
    crash(cluster, live[0], 6)
    found = cluster.state.job_named("web")
    assert found is not None
    others = [task for task in cluster.state.tasks_of_job(found.id) if task.group == "h"]
    assert failing_nodes(found, found.spec.groups["h"], others, cluster.now_ms) == {}
