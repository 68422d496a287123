"""Tests that reason codes in the replicated state encode stably and tolerate unknown values."""

import pytest

from cube.model import commands as c
from cube.model.encoding import codec
from cube.model.ids import CommandId, JobId, NodeId, TaskId
from cube.model.lifecycle import Desired, TaskState
from cube.model.reasons import (
    StopReason,
    TaskReason,
    stop_reason_of,
    task_reason_of,
)
from cube.model.task import Task
from cube.statemachine.snapshot import dump, load
from tests.fakes.scheduler_cluster import Cluster, one
from tests.support.builders import job

# These are the spellings found in logs and snapshots.
STOP_REASONS = (
    "update", "scale_down", "drain", "drain_deadline", "rebalance", "duplicate", "replaced",
    "lost", "failed", "rejected", "partner_moved", "not_eligible", "group_removed", "task_stopped",
    "job_stopped", "job_deleted", "run_replaced", "run_over",
)  # fmt: skip
TASK_REASONS = (
    "partitioned", "unhealthy", "restart_requested", "partner_changed", "no_lease", "no_partner",
    "node_down", "node_left",
)  # fmt: skip


def plan(reason: str) -> c.Command:
    stop = c.PlannedStop(TaskId("t"), reason)
    return c.Command(CommandId("id"), c.ApplyPlan(1, "seed", stops=(stop,)), "leader")


@pytest.mark.parametrize("text", STOP_REASONS)
def test_stop_reason_enum_encodes_to_the_same_bytes_as_its_string(text: str) -> None:
    reason = stop_reason_of(text)
    assert reason is not StopReason.OTHER
    old = codec.encode_command(plan(text))
    assert codec.encode_command(plan(reason)) == old
    assert codec.encode_command(codec.decode_command(old)) == old


@pytest.mark.parametrize("text", TASK_REASONS)
def test_task_reason_enum_encodes_to_the_same_bytes_as_its_string(text: str) -> None:
    def report(reason: str) -> bytes:
        item = c.TaskReport(TaskId("t"), 1, TaskState.RUNNING, reason=reason)
        return codec.encode_command(
            c.Command(CommandId("id"), c.ReportTasks(NodeId("n"), (item,)), "node")
        )

    reason = task_reason_of(text)
    assert reason is not TaskReason.DRIVER
    assert report(reason) == report(text)
    assert codec.encode_command(codec.decode_command(report(text))) == report(text)


@pytest.mark.parametrize("text", ["preempted by shop.web", "a word of a later release"])
def test_free_text_stop_reason_is_preserved(text: str) -> None:
    old = codec.encode_command(plan(text))
    assert codec.encode_command(codec.decode_command(old)) == old
    task = Task(
        id=TaskId("t"),
        job_id=JobId("j"),
        job="j",
        group="g",
        slot=0,
        version=1,
        node_id=NodeId("n"),
        desired=Desired.STOP,
        desired_reason=text,
    )
    is_preempted = text.startswith("preempted")
    assert task.stop_reason is (StopReason.PREEMPTED if is_preempted else StopReason.OTHER)
    assert task.preempted_by == ("shop.web" if is_preempted else "")


def test_stop_reason_in_the_state_is_saved_and_restored_as_a_string() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", one()))
    cluster.settle()
    cluster.do(c.StopJob("web"))
    [task] = cluster.state.tasks.values()
    assert codec.encode(task.desired_reason) == codec.encode("job_stopped")
    saved = dump(cluster.state)
    restored = load(saved)
    assert type(restored.tasks[task.id].desired_reason) is str
    assert (restored.tasks[task.id], dump(restored)) == (task, saved)
