"""Tests for the outcomes of user commands on jobs and tasks."""

import pytest

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.ids import JobId, TaskId
from cube.model.job import COUNT_MAX, VERSIONS_MAX, JobType
from cube.model.lifecycle import Desired, NodeStatus, TaskState
from cube.model.outcome import (
    Done,
    JobAccepted,
    Outcome,
    PlanApplied,
    Rejected,
    RejectReason,
    TaskStopped,
)
from cube.statemachine.handlers import jobs as jobs_module
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations


def get_job(machine: Machine, name: str) -> Job:
    found = machine.state.job_named(name)
    assert found is not None
    return found


def rejection_reason(outcome: Outcome) -> RejectReason:
    assert isinstance(outcome, Rejected), outcome
    assert outcome.message
    return outcome.reason


def only_task(machine: Machine) -> TaskId:
    (task_id,) = machine.state.tasks
    return task_id


# Submitting jobs


def test_new_job_starts_at_version_1_and_resubmitting_changes_nothing() -> None:
    machine = Machine()
    first = machine.submit(job("web"))
    assert isinstance(first, JobAccepted)
    assert (first.version, first.changed, first.created) == (1, True, True)
    before = machine.state
    again = machine.submit(job("web"))
    assert again == JobAccepted(first.job_id, "web", 1, changed=False, created=False)
    assert machine.state.jobs == before.jobs
    assert machine.steps[-1].events == ()


def test_changed_spec_creates_a_new_version_of_the_job() -> None:
    machine = Machine()
    first = machine.submit(job("web"))
    machine.now_ms += 5
    second = machine.submit(job("web", {"g": group(count=3)}))
    assert isinstance(first, JobAccepted)
    assert second == JobAccepted(first.job_id, "web", 2, changed=True, created=False)
    stored_job = get_job(machine, "web")
    assert [v.version for v in stored_job.versions] == [1, 2]
    assert (stored_job.modified_index, stored_job.modified_at_ms) == (
        machine.state.index,
        machine.now_ms,
    )
    assert stored_job.versions[-1].actor == "test"


@pytest.mark.parametrize(
    ("exists", "expected", "accepted"),
    [
        (False, None, True),
        (False, 0, True),
        (False, 1, False),
        (True, None, True),
        (True, 0, False),
        (True, 1, True),
        (True, 2, False),
    ],
)
def test_job_submission_checks_the_expected_version(
    exists: bool, expected: int | None, accepted: bool
) -> None:
    machine = Machine()
    if exists:
        machine.submit(job("web"))
    spec = job("web", {"g": group(count=2)})
    outcome = machine.do(c.SubmitJob(spec, JobId("new"), expected))
    if accepted:
        assert isinstance(outcome, JobAccepted)
        assert outcome.created is not exists
    else:
        assert rejection_reason(outcome) is RejectReason.CONFLICT


def test_expected_version_is_checked_even_if_spec_is_unchanged() -> None:
    machine = Machine()
    machine.submit(job("web"))
    assert (
        rejection_reason(machine.do(c.SubmitJob(job("web"), JobId("x"), 0)))
        is RejectReason.CONFLICT
    )


def test_changing_the_type_of_a_job_is_rejected() -> None:
    machine = Machine()
    machine.submit(job("web"))
    outcome = machine.submit(job("web", type=JobType.BATCH))
    assert rejection_reason(outcome) is RejectReason.REFUSED


def test_submitting_a_job_with_an_id_already_in_use_is_rejected() -> None:
    machine = Machine()
    machine.do(c.SubmitJob(job("web"), JobId("same")))
    outcome = machine.do(c.SubmitJob(job("db"), JobId("same")))
    assert rejection_reason(outcome) is RejectReason.INVALID


def test_the_number_of_jobs_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs_module, "JOBS_MAX", 2)
    machine = Machine()
    machine.submit(job("a"))
    machine.submit(job("b"))
    assert rejection_reason(machine.submit(job("c"))) is RejectReason.LIMIT
    assert isinstance(machine.submit(job("a", {"g": group(count=9)})), JobAccepted)


def test_submitting_a_stopped_job_starts_it_without_a_new_version() -> None:
    machine = Machine()
    machine.submit(job("web"))
    machine.do(c.StopJob("web"))
    outcome = machine.submit(job("web"))
    assert isinstance(outcome, JobAccepted)
    assert (outcome.version, outcome.changed) == (1, True)
    assert not get_job(machine, "web").stopped


def test_job_keeps_its_newest_versions_and_those_still_in_use() -> None:
    machine = Machine("n1")
    machine.submit(job("web", {"g": group(count=1, env={"V": "1"})}))
    machine.place("web", "g", (0, "n1", ()))
    for number in range(2, VERSIONS_MAX + 6):
        machine.submit(job("web", {"g": group(count=1, env={"V": str(number)})}))
    newest = list(range(VERSIONS_MAX + 6 - VERSIONS_MAX, VERSIONS_MAX + 6))
    assert [v.version for v in get_job(machine, "web").versions] == [1, *newest]
    task_id = only_task(machine)
    assert machine.state.group_of(machine.state.tasks[task_id]) is not None
    machine.report(task_id, "running")
    machine.report(task_id, "completed", released=True)
    machine.submit(job("web", {"g": group(count=1, env={"V": "last"})}))
    versions = [v.version for v in get_job(machine, "web").versions]
    assert versions == list(range(newest[0] + 1, newest[-1] + 2))
    assert len(versions) == VERSIONS_MAX


# Scaling jobs


@pytest.mark.parametrize(
    ("counts", "expected_version", "reason"),
    [
        ({"nope": 1}, None, RejectReason.NOT_FOUND),
        ({"g": -1}, None, RejectReason.INVALID),
        ({"g": COUNT_MAX + 1}, None, RejectReason.INVALID),
        ({"one": 2}, None, RejectReason.REFUSED),
        ({"g": 2}, 7, RejectReason.CONFLICT),
        ({"g": 2, "nope": 1}, None, RejectReason.NOT_FOUND),
    ],
)
def test_invalid_scale_command_is_rejected_and_changes_nothing(
    counts: dict[str, int], expected_version: int | None, reason: RejectReason
) -> None:
    machine = Machine()
    machine.submit(job("web", {"g": group(), "one": group(at_most_one=True)}))
    before = machine.state
    assert rejection_reason(machine.do(c.ScaleJob("web", counts, expected_version))) is reason
    assert machine.state.jobs == before.jobs


def test_scaling_creates_a_new_version_that_differs_only_in_task_counts() -> None:
    machine = Machine()
    machine.submit(job("web", {"g": group(count=1), "h": group(count=2)}))
    outcome = machine.do(c.ScaleJob("web", {"g": 0, "h": COUNT_MAX}, 1))
    assert isinstance(outcome, JobAccepted)
    assert (outcome.version, outcome.changed) == (2, True)
    spec = get_job(machine, "web").spec
    assert {name: g.count for name, g in spec.groups.items()} == {"g": 0, "h": COUNT_MAX}
    again = machine.do(c.ScaleJob("web", {"g": 0}))
    assert isinstance(again, JobAccepted)
    assert (again.version, again.changed) == (2, False)


def test_system_job_cannot_be_scaled() -> None:
    machine = Machine()
    machine.submit(job("all", type=JobType.SYSTEM))
    assert rejection_reason(machine.do(c.ScaleJob("all", {"g": 2}))) is RejectReason.REFUSED


@pytest.mark.parametrize(
    "body", [c.ScaleJob("no", {"g": 1}), c.StopJob("no"), c.StartJob("no"), c.DeleteJob("no")]
)
def test_commands_on_a_missing_job_are_rejected_as_not_found(body: c.Body) -> None:
    assert rejection_reason(Machine().do(body)) is RejectReason.NOT_FOUND


# Stopping and starting jobs


def test_stopping_a_job_keeps_the_job_and_marks_its_tasks_for_stopping() -> None:
    machine = Machine("n1")
    machine.submit(job("web", {"g": group(count=2)}))
    machine.place("web", "g", (0, "n1", ()), (1, "n1", ()))
    assert machine.do(c.StopJob("web")) == Done(changed=True)
    assert get_job(machine, "web").stopped
    tasks = list(machine.state.tasks.values())
    assert {(t.desired, t.desired_reason) for t in tasks} == {(Desired.STOP, "job_stopped")}
    assert machine.do(c.StopJob("web")) == Done(changed=False)


def test_starting_a_job_allows_new_tasks_in_the_slots_of_stopped_tasks() -> None:
    machine = Machine("n1")
    machine.submit(job("web"))
    machine.place("web", "g", (0, "n1", ()))
    machine.do(c.StopJob("web"))
    assert machine.place("web", "g", (0, "n1", ())) == _assert_one_refusal(machine, "job_changed")
    assert machine.do(c.StartJob("web")) == Done(changed=True)
    assert machine.do(c.StartJob("web")) == Done(changed=False)
    assert machine.place("web", "g", (0, "n1", ())) == PlanApplied(1)
    assert sorted(t.desired for t in machine.state.tasks.values()) == [Desired.RUN, Desired.STOP]


def _assert_one_refusal(machine: Machine, code: str) -> PlanApplied:
    outcome = machine.steps[-1].outcome
    assert isinstance(outcome, PlanApplied)
    assert [r.code for r in outcome.refused] == [code]
    return PlanApplied(0, 1, outcome.refused)


# Deleting jobs


def test_deleted_job_is_hidden_immediately_and_removed_when_its_last_task_is_gone() -> None:
    machine = Machine("n1")
    machine.submit(job("web", {"g": group(count=2)}))
    machine.place("web", "g", (0, "n1", ()), (1, "n1", ()))
    old = get_job(machine, "web").id
    first, second = (t.id for t in machine.state.tasks_of_job(old))
    machine.report(first, "running")
    machine.report(first, "failed", released=True)
    assert machine.do(c.DeleteJob("web")) == Done()
    assert machine.state.job_named("web") is None
    # This task's resources were already released, so the task is removed immediately.
    assert first not in machine.state.tasks
    assert machine.state.tasks[second].desired is Desired.REMOVE
    assert machine.state.jobs[old].deleted
    assert rejection_reason(machine.do(c.DeleteJob("web"))) is RejectReason.NOT_FOUND
    machine.report(second, "completed")
    assert old in machine.state.jobs
    machine.report(second, "completed", released=True)
    assert old not in machine.state.jobs
    assert not machine.state.tasks
    assert violations(machine.state) == []


def test_deleted_job_without_tasks_is_removed_immediately() -> None:
    machine = Machine()
    machine.submit(job("web"))
    machine.do(c.DeleteJob("web"))
    assert not machine.state.jobs


def test_name_of_a_deleted_job_can_be_reused_immediately() -> None:
    machine = Machine("n1")
    machine.submit(job("web"))
    machine.place("web", "g", (0, "n1", ()))
    old = get_job(machine, "web").id
    machine.do(c.DeleteJob("web"))
    outcome = machine.submit(job("web"))
    assert isinstance(outcome, JobAccepted)
    assert (outcome.version, outcome.created) == (1, True)
    assert outcome.job_id != old
    machine.place("web", "g", (0, "n1", ()))
    task_id = machine.state.tasks_of_job(old)[0].id
    machine.report(task_id, "completed", released=True)
    assert get_job(machine, "web").id == outcome.job_id
    assert [t.job_id for t in machine.state.tasks.values()] == [outcome.job_id]
    assert violations(machine.state) == []


def test_deleted_job_is_kept_until_the_node_that_went_down_confirms_its_task_is_gone() -> None:
    machine = Machine("n1")
    machine.submit(job("web"))
    machine.place("web", "g", (0, "n1", ()))
    machine.do(c.SetNodeStatus(1, machine.state.node_names["n1"], NodeStatus.DOWN, "silent"))
    machine.do(c.DeleteJob("web"))
    (task,) = machine.state.tasks.values()
    assert (task.state, task.desired) == (TaskState.LOST, Desired.REMOVE)
    machine.report(task.id, "completed", released=True)
    assert not machine.state.tasks
    assert not machine.state.jobs


# Commands on a single task


def test_restart_task_command_requests_an_in_place_restart() -> None:
    machine = Machine("n1")
    machine.submit(job("web"))
    machine.place("web", "g", (0, "n1", ()))
    task_id = only_task(machine)
    body = c.RestartTask(task_id)

    def restart_after() -> int:
        return machine.state.tasks[task_id].restart_after

    assert machine.do(body) == Done(changed=False)  # the task is about to start anyway
    machine.report(task_id, "running")
    assert machine.do(body) == Done() and restart_after() == 1
    assert machine.do(body) == Done(changed=False)
    # The task is in backoff, and a restart skips the backoff.
    machine.report(task_id, "pending", 3)
    assert machine.do(body) == Done() and restart_after() == 2
    machine.report(task_id, "running", 3)
    machine.do(c.StopTask(task_id))
    assert rejection_reason(machine.do(body)) is RejectReason.REFUSED
    assert rejection_reason(machine.do(c.RestartTask(TaskId("no")))) is RejectReason.NOT_FOUND


def test_stop_task_command_is_idempotent_and_frees_the_slot() -> None:
    machine = Machine("n1")
    machine.submit(job("web"))
    machine.place("web", "g", (0, "n1", ()))
    task_id = only_task(machine)
    body = c.StopTask(machine.state.tasks[task_id].id)
    assert machine.do(body) == TaskStopped(body.task_id, changed=True)
    assert machine.do(body) == TaskStopped(body.task_id, changed=False)
    assert machine.state.tasks[body.task_id].desired_reason == "task_stopped"
    assert machine.place("web", "g", (0, "n1", ())) == PlanApplied(1)
    assert rejection_reason(machine.do(c.StopTask(TaskId("no")))) is RejectReason.NOT_FOUND
