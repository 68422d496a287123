"""Tests for scheduling batch jobs: placing, stopping and keeping tasks, and the job's status."""

from typing import Any

from cube.api.slots import slots_of_job
from cube.model import commands as c
from cube.model.events import TaskEvent
from cube.model.job import JobSpec, JobType, ReschedulePolicy
from cube.model.outcome import JobAccepted
from cube.model.views.jobs import GroupCounts
from cube.scheduler.plan_draft import Plan
from tests.fakes.scheduler_cluster import Cluster, one
from tests.support.builders import facts, group, job

ONCE_MORE = ReschedulePolicy(attempts=1, delay_ms=1_000)


def work(count: int = 3, **changes: Any) -> JobSpec:
    return job("work", one(count=count, reschedule=ONCE_MORE, **changes), type=JobType.BATCH)


def running(*nodes: str, count: int = 3, **changes: Any) -> Cluster:
    cluster = Cluster(*(nodes or ("a", "b")))
    cluster.submit(work(count, **changes))
    cluster.settle()
    return cluster


def complete(cluster: Cluster, *slots: int) -> None:
    for slot in slots:
        task = cluster.live("work")[slot]
        cluster.report(task.id, "completed", exit_code=0, reason="exited", released=True)


def job_status(cluster: Cluster) -> tuple[str, GroupCounts]:
    found = cluster.state.job_named("work")
    assert found is not None
    slots = slots_of_job(cluster.state, found)
    return slots.status.value, slots.groups["g"]


def test_completed_batch_job_keeps_its_tasks_and_is_not_rerun_on_resubmit() -> None:
    cluster = running()
    complete(cluster, 0, 1, 2)
    cluster.settle()
    assert job_status(cluster) == ("completed", GroupCounts(3, completed=3))
    cluster.now_ms += 30 * 24 * 3_600_000
    assert cluster.plan() == Plan(None)
    assert len(cluster.state.tasks) == 3
    outcome = cluster.submit(work())
    assert isinstance(outcome, JobAccepted)
    assert (outcome.version, outcome.changed) == (1, False)
    assert cluster.plan() == Plan(None)


def test_batch_job_fails_once_one_slot_runs_out_of_attempts_and_the_other_slots_finish() -> None:
    cluster = running()
    for _ in range(2):
        cluster.fail(cluster.live("work")[1], exit_code=3)
        assert job_status(cluster)[0] == "running"
        cluster.now_ms += 2_000
        cluster.settle()
    assert 1 not in cluster.live("work")
    complete(cluster, 0)
    assert job_status(cluster) == (
        "running",
        GroupCounts(3, running=1, healthy=1, failed=1, completed=1),
    )
    complete(cluster, 2)
    assert job_status(cluster) == ("failed", GroupCounts(3, failed=1, completed=2))
    cluster.now_ms += 24 * 3_600_000
    assert cluster.plan().command is None


def test_batch_job_fails_when_remaining_groups_depend_on_a_failed_group() -> None:
    cluster = Cluster("a")
    groups = {
        "g": group(reschedule=ONCE_MORE),
        "after": group(depends_on=("g",), count=2),
        "last": group(depends_on=("work/after",)),
    }
    cluster.submit(job("work", groups, type=JobType.BATCH))
    cluster.settle()
    for _ in range(2):
        assert job_status(cluster)[0] != "failed"
        cluster.fail(cluster.live("work")[0])
        cluster.now_ms += 2_000
        cluster.settle()
    assert job_status(cluster)[0] == "failed"
    cluster.submit(job("work", {**groups, "g": group(command=("right",))}, type=JobType.BATCH))
    cluster.settle()
    complete(cluster, 0)
    cluster.settle()
    assert sorted(cluster.live("work", "after")) == [0, 1]


def test_changing_the_command_of_a_batch_job_stops_running_tasks_and_reruns_every_slot() -> None:
    cluster = running()
    complete(cluster, 0)
    cluster.submit(work(command=("other",)))
    plan = cluster.plan()
    assert plan.command is not None
    assert [stop.reason for stop in plan.command.stops] == ["update", "update"]
    assert sorted(cluster.live("work")) == [0]  # the other slots wait for their old tasks to stop
    cluster.settle()
    assert {task.version for task in cluster.live("work").values()} == {2}
    assert sorted(cluster.live("work")) == [0, 1, 2]


def test_in_place_batch_update_neither_stops_nor_reruns_tasks() -> None:
    cluster = running()
    complete(cluster, 0)
    before = {task.id for task in cluster.live("work").values()}
    cluster.submit(work(4, stop_timeout_ms=1))
    cluster.settle()
    live = cluster.live("work")
    assert sorted(live) == [1, 2, 3]
    assert before < {task.id for task in live.values()}
    assert job_status(cluster) == ("running", GroupCounts(4, running=3, healthy=3, completed=1))


def test_stopped_and_restarted_batch_job_reruns_only_incomplete_slots() -> None:
    cluster = running()
    complete(cluster, 2)
    cluster.do(c.StopJob("work"))
    assert job_status(cluster)[0] == "stopping"
    cluster.settle()
    assert job_status(cluster)[0] == "stopped"
    cluster.do(c.StartJob("work"))
    cluster.settle()
    assert sorted(cluster.live("work")) == [0, 1]


def test_batch_tasks_on_a_draining_node_may_run_until_the_deadline() -> None:
    cluster = running("a", count=2)
    cluster.do(c.RegisterNode(facts("b")))
    cluster.do(c.SetDrain(cluster.node("a"), 60_000))
    cluster.settle()
    assert cluster.where("work") == {0: "a", 1: "a"}
    cluster.now_ms += 59_000
    complete(cluster, 0)
    assert cluster.plan().command is None
    cluster.now_ms += 1_000
    plan = cluster.plan()
    assert plan.command is not None
    assert [stop.reason for stop in plan.command.stops] == ["drain_deadline"]
    cluster.settle()
    assert cluster.where("work") == {1: "b"}
    complete(cluster, 1)
    assert job_status(cluster)[0] == "completed"


def test_completed_batch_tasks_stay_completed_after_their_node_is_removed() -> None:
    cluster = running()
    complete(cluster, 0, 1, 2)
    cluster.settle()
    cluster.down("a")
    cluster.do(c.RemoveNode(cluster.node("a")))
    kinds = {event.kind for event in cluster.published[-1].events if isinstance(event, TaskEvent)}
    assert kinds == {"released"}, "nothing is completed a second time"
    assert cluster.plan() == Plan(None)
    assert job_status(cluster) == ("completed", GroupCounts(3, completed=3))
    cluster.do(c.DeleteJob("work"))
    assert {task.node_id for task in cluster.state.tasks.values()} <= {cluster.node("b")}
