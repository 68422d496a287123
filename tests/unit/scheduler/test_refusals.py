"""Tasks that nodes refuse to start: elsewhere first, then as the group says; weather without end."""

from __future__ import annotations

import pytest

from cube.api.slots import slots_of_job
from cube.manager import suggestions
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.refusals import OF_NODE, PASSING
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


def play(cluster: Cluster, name: str, reasons: dict[str, str], until_ms: int) -> list[str]:
    """The names of the nodes that were asked. `reasons`: why each node refuses; the others run it. What a
    node makes of it is as in cube.worker.core.answers."""
    asked: list[str] = []
    end_ms = cluster.now_ms + until_ms
    while cluster.now_ms < end_ms and len(asked) < 100:
        before = cluster.state.index
        wake_ms = cluster.plan().wake_at_ms
        tasks = [task for task in cluster.state.tasks.values() if task.job.startswith(name)]
        waiting = [task for task in tasks if task.state == "scheduled"]
        for task in waiting:
            node = cluster.state.nodes[task.node_id].name
            asked.append(node)
            reason = reasons.get(node)
            if reason is None:
                cluster.report(task.id, "running")
                continue
            is_second = task.placed_reason == "failed" and reason not in PASSING
            state = "failed" if is_second or reason not in OF_NODE | PASSING else "rejected"
            cluster.report(task.id, state, reason=reason, message=f"no {reason}", released=True)
        if cluster.state.index == before:
            if wake_ms is None or wake_ms > end_ms:
                break
            cluster.now_ms = max(cluster.now_ms + 1, wake_ms)
    return asked


def status(cluster: Cluster, name: str) -> str:
    found = cluster.state.job_named(name)
    assert found is not None
    return slots_of_job(cluster.state, found).status


@pytest.mark.parametrize("reason", ["device_missing", "mount_missing", "engine_refused"])
@pytest.mark.parametrize("nodes", ["a", "abc"])
def test_a_batch_task_that_every_node_refuses_has_failed(nodes: str, reason: str) -> None:
    cluster = Cluster(*nodes)
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    asked = play(cluster, "work", dict.fromkeys(nodes, reason), DAY_MS)
    assert status(cluster, "work") == "failed"
    assert len(asked) <= len(nodes) + 2
    [found] = explain(cluster.state, cluster.now_ms, "work")
    assert found.summary == f"gave up on 1 task: no {reason}"
    for told in suggestions.why(cluster.state, cluster.now_ms, "work"):
        assert not any("add a node" in hint for hint in told.suggestions)
    cluster.do(c.RegisterNode(cluster.state.nodes[cluster.node("a")].facts))
    cluster.now_ms += DAY_MS
    assert play(cluster, "work", {}, DAY_MS) == [], "that is final"


def test_what_one_node_refuses_another_one_runs() -> None:
    cluster = Cluster("a", "b", "c", "d")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    asked = play(cluster, "work", dict.fromkeys("abd", "device_missing"), DAY_MS)
    assert asked[-1] == "c"
    assert len(set(asked)) == len(asked)
    assert status(cluster, "work") == "running"


def test_a_task_is_not_given_up_while_a_node_that_may_take_it_is_only_full() -> None:
    cluster = Cluster("a", "b")
    node = cluster.state.nodes[cluster.node("b")]
    cluster.submit(job("big", one(resources=node.facts.capacity)))
    cluster.settle()
    full = cluster.where("big")[0]
    other = "a" if full == "b" else "b"
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    _ = play(cluster, "work", {other: "device_missing"}, 600_000)
    assert status(cluster, "work") == "pending"
    cluster.do(c.StopJob("big"))
    cluster.obey()
    assert play(cluster, "work", {other: "device_missing"}, DAY_MS)[-1] == full


def test_a_node_that_is_away_for_a_minute_may_take_what_others_refuse() -> None:
    cluster = Cluster("a", "b")
    cluster.down("b")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    _ = play(cluster, "work", {"a": "device_missing"}, MINUTE_MS)
    assert status(cluster, "work") == "pending"
    fork = cluster.state
    cluster.down("b", NodeStatus.READY)
    assert play(cluster, "work", {"a": "device_missing"}, MINUTE_MS) == ["b"]
    cluster.state, cluster.scheduler = fork, Scheduler()  # it stays away
    _ = play(cluster, "work", {"a": "device_missing"}, DAY_MS)
    assert status(cluster, "work") == "failed"


@pytest.mark.parametrize("is_drained", [True, False])
def test_a_replacement_beside_a_task_that_has_to_go_is_tried_ever_more_rarely(
    is_drained: bool,
) -> None:
    cluster = Cluster("a", "b")
    for name in "ab":
        cluster.do(c.SetLabels(cluster.node(name), {"zone": "east"}))
    wish = Constraint("node.labels.zone", Operator.EQ, "east")
    update = UpdatePolicy(order=UpdateOrder.START_FIRST)
    cluster.submit(web(1, placement=Placement(constraints=(wish,)), update=update))
    cluster.roll()
    [name] = cluster.where("web").values()
    away = (
        c.SetDrain(cluster.node(name), DAY_MS)
        if is_drained
        else c.SetLabels(cluster.node(name), {})
    )
    cluster.do(away)
    other = "a" if name == "b" else "b"
    asked = play(cluster, "web", {other: "device_missing"}, 10 * MINUTE_MS)
    assert 2 < len(asked) <= 12
    assert cluster.where("web") == {0: name}
    assert play(cluster, "web", {}, 10 * MINUTE_MS) == [other]


@pytest.mark.parametrize("reason", ["pull_failed", "engine_down", "port_taken"])
def test_weather_is_waited_out_ever_more_patiently(reason: str) -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    asked = play(cluster, "work", {"a": reason}, 600_000)
    assert status(cluster, "work") == "pending"
    assert 3 < len(asked) <= 62
    assert play(cluster, "work", {}, DAY_MS) == ["a"]


def test_a_task_starts_soon_after_its_port_is_free() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    _ = play(cluster, "web", {"a": "port_taken"}, 600_000)
    freed_ms = cluster.now_ms
    assert play(cluster, "web", {}, 11_000) == ["a"]
    assert cluster.now_ms - freed_ms <= 10_000


def test_weather_after_a_failure_uses_no_attempt_up() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    cluster.plan()
    cluster.fail(cluster.live("work")[0])
    cluster.now_ms += 10_000
    cluster.plan()
    [task] = cluster.live("work").values()
    cluster.report(task.id, "failed", reason="engine_down", attempt=2, released=True)
    assert play(cluster, "work", {}, DAY_MS) == ["a"]


def test_weather_elsewhere_gives_a_broken_program_no_more_attempts() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("work", one(reschedule=ONCE_MORE), type=JobType.BATCH))
    asked = play(cluster, "work", {"a": "exited", "b": "pull_failed"}, DAY_MS)
    assert status(cluster, "work") == "failed"
    assert asked.count("a") == 2


@pytest.mark.parametrize("changes", [
    {"everywhere": True},
    {"mounts": (MountSpec(MountType.VOLUME, "/data", "data"),)},
])  # fmt: skip
def test_a_task_that_has_no_other_node_is_not_kept_for_one(changes: dict[str, object]) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("work", one(reschedule=ONCE_MORE, **changes), type=JobType.BATCH))
    _ = play(cluster, "work", {"a": "device_missing", "b": "device_missing"}, DAY_MS)
    assert status(cluster, "work") == "failed"


def test_the_next_run_of_a_cron_job_is_not_blocked_by_a_refused_one() -> None:
    cluster = Crontab("a")
    cluster.submit(nightly(reschedule=ONCE_MORE))
    _ = play(cluster, "nightly", {"a": "device_missing"}, 3 * MINUTE_MS + 30_000)
    failed = [run for run in cluster.runs if run.status == "failed"]
    assert len(failed) == 3
    assert failed[0].message.endswith(": no device_missing")


def test_a_refused_service_fails_its_rollout_and_is_tried_ever_more_rarely() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    asked = play(cluster, "web", {"a": "mount_missing"}, 60_000)
    assert cluster.deployment().status is DeploymentStatus.FAILED
    assert cluster.deployment().message == "web.g.0 failed: no mount_missing"
    assert len(asked) < 8
    assert len(play(cluster, "web", {"a": "mount_missing"}, DAY_MS)) < 40
    assert play(cluster, "web", {}, DAY_MS) == ["a"], "somebody has mended the host"


def test_a_refused_update_is_rolled_back() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.roll()
    cluster.submit(web(1, command=("two",)))
    began_ms = cluster.now_ms
    cluster.plan()
    cluster.obey()
    _ = play(cluster, "web", {"a": "mount_missing"}, 30_000)
    assert cluster.deployment().rolls_back == 2
    assert cluster.now_ms - began_ms <= 60_000


@pytest.mark.parametrize("type_", [JobType.SERVICE, JobType.BATCH])
def test_what_waits_for_a_refused_group_says_what_was_refused(type_: JobType) -> None:
    cluster = Cluster("a")
    groups = one(reschedule=ONCE_MORE) | {"web": group(depends_on=("g",))}
    cluster.submit(job("shop", groups, type=type_))
    _ = play(cluster, "shop", {"a": "mount_missing"}, DAY_MS)
    found = next(
        one for one in explain(cluster.state, cluster.now_ms, "shop") if one.group == "web"
    )
    assert "(shop.g.0 failed: no mount_missing)" in found.summary
