"""Property tests for `cube why`.

Planned changes must never be reported as failures. A real failure must still be reported while the
task is being restarted or replaced.
"""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.job import CheckSpec, CheckType, ReschedulePolicy, UpdatePolicy
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.task import Task
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.examples import examples

CAUSE = "check c: GET :8000/healthz → 404"
CHECKS = (CheckSpec("c", CheckType.HTTP, port="http", path="/healthz"),)
S = TaskState
CANARY = UpdatePolicy(min_healthy_ms=0, canaries=1)
BAD = frozenset({ExplanationKind.FAILING, ExplanationKind.FLAPPING})

# These actions are taken by users and the scheduler, so none of them counts as a failure.
PLANNED = (
    "plan", "advance_tasks", "begin", "wait", "update", "canaries", "promote", "scale", "stop_task",
    "restart_task", "restart_job", "stop", "start", "drain", "undrain", "lose", "return", "pause", "resume",
)  # fmt: skip


def apply_step(cluster: Cluster, step: str, number: int) -> None:
    tasks = sorted(cluster.state.tasks.values(), key=lambda task: task.id)
    task = tasks[number % len(tasks)] if tasks else None
    node = cluster.node("ab"[number % 2])
    version = cluster.deployment().version
    match step:
        case "plan":
            cluster.plan()
        case "advance_tasks":
            cluster.advance_tasks()
        case "begin" if task is not None and task.live and task.state is S.SCHEDULED:
            cluster.report(task.id, "starting", health=task.health)
        case "wait":
            cluster.now_ms += 1_000 * number
        case "update":
            cluster.submit(web(1 + number % 4, command=(f"v{number}",)))
        case "canaries":
            cluster.submit(web(2 + number % 4, command=(f"v{number}",), update=CANARY))
        case "promote" | "pause" | "resume":
            action = DeploymentAction(step)
            cluster.do(c.SteerDeployment("web", version, action))
        case "scale":
            cluster.do(c.ScaleJob("web", {"g": number % 6}))
        case "stop_task" if task is not None:
            cluster.do(c.StopTask(task.id))
        case "restart_task" if task is not None and task.live and task.state is S.RUNNING:
            cluster.do(c.RestartTask(task.id))
            reason_fields: dict[str, Any] = {
                "reason": "restart_requested",
                "message": "restarted on request",
            }
            cluster.report(
                task.id, "pending", task.attempt + 1, health=task.health, **reason_fields
            )
        case "restart_job":
            cluster.do(c.RestartJob("web"))
        case "stop":
            cluster.do(c.StopJob("web"))
        case "start":
            cluster.do(c.StartJob("web"))
        case "drain":
            cluster.do(c.SetDrain(node, cluster.now_ms + 60_000))
        case "undrain":
            cluster.do(c.SetDrain(node, None))
        case "lose":
            cluster.down("ab"[number % 2])
        case "return":
            cluster.do(c.SetNodeStatus(cluster.term, node, NodeStatus.READY))
        case _:
            pass  # there is no task to apply this action to


@settings(max_examples=examples(150), deadline=None)
@given(st.lists(st.tuples(st.sampled_from(PLANNED), st.integers(0, 40)), max_size=25))
def test_cube_why_never_reports_intentional_job_changes_as_failures(
    steps: list[tuple[str, int]],
) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    for step, number in steps:
        apply_step(cluster, step, number)
        found = explain(cluster.state, cluster.now_ms, "web")
        assert not [explanation for explanation in found if explanation.kind in BAD], (step, found)
        assert "0ms" not in summaries(found), (
            "it is waited for nothing, or for something that has a name"
        )


def test_cube_why_reports_a_run_as_waiting_rather_than_failing_when_an_older_run_blocks_it() -> (
    None
):
    """The new run's tasks wait until the older run's tasks have exited."""
    from cube.scheduler.why.empty_slots import waiting
    from cube.scheduler.why.group import GroupView
    from cube.scheduler.work import WaitCause, Waiting

    cluster = Cluster("a")
    cluster.submit(web(2))
    job = cluster.state.job_named("web")
    assert job is not None
    view = GroupView(cluster.state, cluster.now_ms, job, "g", [])
    for cause in (WaitCause.RUN, WaitCause.ROLLOUT, WaitCause.DEPENDS_ON, WaitCause.PARTNER):
        [explanation] = waiting(view, Waiting("g", (0, 1), cause, 0, "run 3 has not ended yet"))
        assert explanation.kind is ExplanationKind.WAITING
        assert "failing" not in explanation.summary and "0ms" not in explanation.summary


def summaries(found: list[Explanation]) -> str:
    return " ".join(explanation.summary for explanation in found)


def report_failure(cluster: Cluster, task: Task, attempt: int, **changes: Any) -> None:
    reason = {"reason": "unhealthy", "message": CAUSE, "health": Health.UNKNOWN}
    cluster.report(task.id, "pending", attempt, **(reason | changes))


@pytest.mark.parametrize("merged", [False, True])
def test_last_failure_is_reported_in_every_phase_of_a_crash_loop(merged: bool) -> None:
    """The cause of a failure must be shown as a task restarts twice and is then replaced.

    If `merged` is true, the node does not report the failure separately. It reports only that the
    next attempt is running, along with the reason for the restart.
    """
    cluster = Cluster("a", "b")
    cluster.submit(web(1, checks=CHECKS, reschedule=ReschedulePolicy(delay_ms=5_000)))
    cluster.plan()

    def check_explanation(phase: str) -> None:
        found = explain(cluster.state, cluster.now_ms, "web")
        assert CAUSE in summaries(found), (phase, found)
        assert {explanation.kind for explanation in found} <= BAD, phase
        cluster.now_ms += 1_000

    for _ in range(2):
        [task] = cluster.live("web").values()
        for attempt in (1, 2, 3):
            reason_fields = (
                {"reason": "unhealthy", "message": f"restarted: {CAUSE}"} if attempt > 1 else {}
            )
            if attempt > 1 and not merged:
                report_failure(
                    cluster, task, attempt, message=f"{CAUSE}; restarting in 2s (attempt {attempt})"
                )
                check_explanation("waits for its restart")
                for state in ("preparing", "starting"):
                    cluster.report(
                        task.id,
                        state,
                        attempt,
                        health=Health.UNKNOWN,
                        reason="unhealthy",
                        message=f"{CAUSE}; restarting in 2s (attempt {attempt})",
                    )
                    check_explanation(state)
                reason_fields = {}
            cluster.report(task.id, "running", attempt, health=Health.UNKNOWN, **reason_fields)
            if attempt > 1:
                check_explanation("runs again")
                cluster.report(task.id, "running", attempt, health=Health.HEALTHY)
                check_explanation("is healthy, for now")
            cluster.report(
                task.id,
                "running",
                attempt,
                health=Health.UNHEALTHY,
                reason="unhealthy",
                message=CAUSE,
            )
            check_explanation("is unhealthy")
        end = {"reason": "unhealthy", "message": f"{CAUSE}; gave up after 2 restarts in 10m"}
        cluster.report(task.id, "failed", 3, health=Health.UNHEALTHY, released=True, **end)
        check_explanation("waits for another task")
        cluster.now_ms += 60_000
        check_explanation("is about to be placed")
        cluster.plan()
        check_explanation("is placed")
        [task] = cluster.live("web").values()
        cluster.report(task.id, "preparing", health=Health.UNKNOWN)
        check_explanation("begins elsewhere")
