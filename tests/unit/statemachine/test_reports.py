"""Tests for task reports from nodes: valid state transitions, and reports about lost tasks."""

import pytest

from cube.model import commands as c
from cube.model.cluster import MESSAGE_CHARS_MAX
from cube.model.ids import NodeId, TaskId
from cube.model.job import CheckSpec, CheckType
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.outcome import Done, PlanApplied
from cube.model.task import HISTORY_MAX, Task
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations

N1, N2 = NodeId("id-n1"), NodeId("id-n2")
CHECKED = group(checks=(CheckSpec(name="c", type=CheckType.EXEC, command=("true",)),))


def running(*, checked: bool = False) -> Machine:
    """Return a state machine with nodes n1 and n2, and with task `web.g.0` running on n1."""
    machine = Machine("n1", "n2")
    machine.submit(job("web", {"g": CHECKED if checked else group()}))
    machine.place("web", "g", (0, "n1", ()))
    machine.now_ms += 10
    machine.report(oldest_task(machine).id, "running", handle="h1")
    return machine


def oldest_task(machine: Machine) -> Task:
    return min(machine.state.tasks.values(), key=lambda t: (t.created_at_ms, t.id))


def set_node_status(machine: Machine, status: NodeStatus, node_id: NodeId = N1) -> None:
    machine.do(c.SetNodeStatus(machine.term, node_id, status, "because"))
    assert violations(machine.state) == []


def replaced() -> Machine:
    """Return a state machine in which a task was lost with its node and has been replaced."""
    machine = running()
    set_node_status(machine, NodeStatus.DOWN)
    machine.now_ms += 10
    assert machine.place("web", "g", (0, "n2", ())) == PlanApplied(1)
    return machine


def test_task_history_records_each_state_with_the_leaders_time() -> None:
    machine = running()
    task = oldest_task(machine)
    assert (task.started_at_ms, task.finished_at_ms) == (machine.now_ms, 0)
    machine.now_ms += 10
    machine.report(task.id, "failed", exit_code=3, reason="exited", message="exited with code 3")
    task = oldest_task(machine)
    assert (task.exit_code, task.finished_at_ms, task.state_at_ms) == (
        3,
        machine.now_ms,
        machine.now_ms,
    )
    assert [(h.state, h.reason) for h in task.history] == [
        (TaskState.SCHEDULED, ""),
        (TaskState.RUNNING, ""),
        (TaskState.FAILED, "exited"),
    ]


def test_in_place_restart_is_a_new_attempt_of_the_same_task() -> None:
    machine = running()
    task_id = oldest_task(machine).id
    machine.report(task_id, "pending", attempt=2, reason="exited", exit_code=1)
    task = oldest_task(machine)
    assert (task.id, task.attempt, task.restarts, task.started_at_ms) == (task_id, 2, 1, 0)
    machine.report(task_id, "running", attempt=1)  # a stale report
    assert oldest_task(machine).state is TaskState.PENDING
    machine.now_ms += 10
    machine.report(task_id, "running", attempt=2)
    assert oldest_task(machine).started_at_ms == machine.now_ms


def test_reports_about_unknown_tasks_or_tasks_on_other_nodes_are_ignored() -> None:
    machine = running()
    task = oldest_task(machine)
    before = machine.state.tasks
    item = c.TaskReport(task.id, 1, TaskState.FAILED)
    assert machine.do(c.ReportTasks(N2, (item,))) == Done(changed=False)
    unknown = c.TaskReport(TaskId("nobody"), 1, TaskState.FAILED)
    assert machine.do(c.ReportTasks(N1, (unknown,))) == Done(changed=False)
    assert machine.state.tasks == before


@pytest.mark.parametrize("state", [TaskState.SCHEDULED, TaskState.PREPARING, TaskState.REJECTED])
def test_report_with_invalid_state_transition_is_ignored(state: TaskState) -> None:
    machine = running()
    before = machine.state.tasks
    machine.report(oldest_task(machine).id, state, released=True)
    assert machine.steps[-1].outcome == Done(changed=False)
    assert machine.state.tasks == before


def test_a_node_cannot_declare_its_own_task_lost() -> None:
    machine = running()
    machine.report(oldest_task(machine).id, "lost", released=True)
    assert machine.steps[-1].outcome == Done(changed=False)
    assert oldest_task(machine).state is TaskState.RUNNING


def test_later_reports_do_not_change_the_exit_code_or_reason_of_a_finished_task() -> None:
    machine = running()
    task_id = oldest_task(machine).id
    machine.report(task_id, "failed", exit_code=3, reason="exited")
    machine.report(task_id, "failed", exit_code=4, reason="other", handle="x", released=True)
    task = oldest_task(machine)
    assert (task.exit_code, task.reason, task.handle, task.released) == (3, "exited", "", True)
    machine.report(task_id, "completed")
    assert machine.steps[-1].outcome == Done(changed=False)


def test_report_cannot_release_the_resources_of_an_unfinished_task() -> None:
    machine = running()
    machine.report(oldest_task(machine).id, "stopping", released=True)
    assert not oldest_task(machine).released


def test_task_message_and_reason_and_history_are_truncated() -> None:
    machine = running()
    task_id = oldest_task(machine).id
    for attempt in range(2, HISTORY_MAX + 10):
        long = "x" * (MESSAGE_CHARS_MAX + 9)
        machine.report(task_id, "pending", attempt=attempt, message=long, reason=long)
    task = oldest_task(machine)
    assert len(task.history) == HISTORY_MAX
    assert len(task.message) == len(task.reason) == MESSAGE_CHARS_MAX


def test_reported_health_is_ignored_for_groups_without_checks() -> None:
    machine = running()
    machine.report(oldest_task(machine).id, "running", health=Health.UNHEALTHY)
    assert oldest_task(machine).health is Health.NONE
    machine = running(checked=True)
    machine.report(oldest_task(machine).id, "running", health=Health.HEALTHY)
    assert oldest_task(machine).health is Health.HEALTHY
    assert oldest_task(machine).serving


def test_task_report_sent_before_health_checks_were_added_leaves_health_unknown() -> None:
    machine = running()
    task = oldest_task(machine)
    machine.submit(job("web", {"g": CHECKED}))
    machine.do(c.ApplyPlan(1, "s", updates=((task.id, 2),)))
    machine.report(task.id, "running", health=Health.NONE, message="said before it knew")
    assert oldest_task(machine).health is Health.UNKNOWN
    machine.report(task.id, "running", health=Health.HEALTHY)
    assert oldest_task(machine).health is Health.HEALTHY


# Lost tasks


def test_tasks_on_a_down_node_are_marked_lost_but_keep_their_resources_reserved() -> None:
    machine = running()
    reserved = machine.state.reserved[N1]
    set_node_status(machine, NodeStatus.DOWN)
    task = oldest_task(machine)
    assert (task.state, task.reason, task.released) == (TaskState.LOST, "node_down", False)
    assert machine.state.reserved[N1] == reserved
    set_node_status(machine, NodeStatus.READY)
    machine.report(task.id, "completed", released=True)
    assert N1 not in machine.state.reserved


@pytest.mark.parametrize("status", [NodeStatus.READY, NodeStatus.SUSPECT])
def test_tasks_of_a_suspect_node_are_not_marked_lost(status: NodeStatus) -> None:
    machine = running()
    set_node_status(machine, status)
    assert oldest_task(machine).state is TaskState.RUNNING


def test_lost_task_that_was_not_replaced_resumes_when_reported_running() -> None:
    machine = running()
    set_node_status(machine, NodeStatus.DOWN)
    set_node_status(machine, NodeStatus.READY)
    machine.report(oldest_task(machine).id, "running", handle="h1")
    task = oldest_task(machine)
    assert (task.state, task.handle, task.live) == (TaskState.RUNNING, "h1", True)
    assert task.started_at_ms < machine.now_ms or task.started_at_ms == machine.now_ms


def test_down_node_becomes_suspect_when_it_reports_a_running_task() -> None:
    """A node that is already down is never marked down again. If the reporting node kept its down
    status and then died before the leader marked it ready, its task would appear to run forever.
    """
    machine = running()
    set_node_status(machine, NodeStatus.DOWN)
    machine.report(oldest_task(machine).id, "running")
    assert machine.state.nodes[N1].status is NodeStatus.SUSPECT
    assert violations(machine.state) == []
    set_node_status(machine, NodeStatus.DOWN)
    assert oldest_task(machine).state is TaskState.LOST


def test_down_node_stays_down_when_it_reports_a_finished_task() -> None:
    machine = running()
    set_node_status(machine, NodeStatus.DOWN)
    machine.report(oldest_task(machine).id, "failed", released=True)
    assert oldest_task(machine).state is TaskState.FAILED
    assert machine.state.nodes[N1].status is NodeStatus.DOWN


@pytest.mark.parametrize(
    ("state", "attempt"),
    [
        ("running", 1),
        ("pending", 1),
        ("stopping", 1),
        ("pending", 2),
        ("preparing", 2),
        ("starting", 2),
        ("running", 2),
        ("stopping", 2),
    ],
)
def test_lost_task_cannot_become_active_again_after_it_is_replaced(
    state: str, attempt: int
) -> None:
    machine = replaced()
    old = oldest_task(machine)
    assert (old.state, old.desired, old.desired_reason) == (
        TaskState.LOST,
        Desired.STOP,
        "replaced",
    )
    machine.report(old.id, state, attempt=attempt)
    assert machine.steps[-1].outcome == Done(changed=False)
    assert oldest_task(machine).state is TaskState.LOST


@pytest.mark.parametrize("state", ["completed", "failed"])
def test_lost_task_that_was_replaced_records_the_replacement_as_its_finish_reason(
    state: str,
) -> None:
    machine = replaced()
    old = oldest_task(machine)
    # The node echoes the reason and message that it read from the state.
    machine.report(old.id, state, reason=old.reason, message=old.message, released=True)
    ended = oldest_task(machine)
    assert (ended.state, ended.released) == (state, True)
    assert ended.reason == "replaced"
    assert "replaced" in ended.message
    assert ended.history[-1].reason == "replaced"


def test_replaced_task_keeps_its_own_failure_reason() -> None:
    machine = replaced()
    machine.report(oldest_task(machine).id, "failed", reason="oom_killed", message="out of memory")
    assert oldest_task(machine).reason == "oom_killed"


def test_lost_task_of_a_stopped_job_records_the_job_stop_as_its_finish_reason() -> None:
    machine = running()
    set_node_status(machine, NodeStatus.DOWN)
    machine.do(c.StopJob("web"))
    old = oldest_task(machine)
    machine.report(old.id, "completed", reason=old.reason, message=old.message)
    assert oldest_task(machine).reason == "job_stopped"
