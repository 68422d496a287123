"""Tests for specific dry-run scenarios.

The tests in tests/property check the accuracy of dry runs in general.
"""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from cube.agent import cluster_view
from cube.cluster.readiness import Readiness
from cube.cluster.state_feed import StateFeed
from cube.manager import simulation
from cube.manager.dry_run import dry_run
from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model import levels
from cube.model.cluster import ClusterState
from cube.model.diagnostics.dry_run import DryRun, GroupEffect, JobEffect
from cube.model.diagnostics.forecast import Surroundings
from cube.model.errors import Unavailable
from cube.model.ids import JobId, NodeId
from cube.model.job import (
    Constraint,
    CronSpec,
    JobSpec,
    JobType,
    Operator,
    Overlap,
    Placement,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.outcome import JobAccepted, Rejected, RejectReason
from cube.model.resources import Resources
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import facts, group, job


def plan(cluster: Cluster, spec: JobSpec) -> DryRun:
    before = cluster.state
    result = dry_run(before, cluster.now_ms, c.SubmitJob(spec, JobId("x")))
    assert cluster.state is before
    return result


def only_effect(result: DryRun) -> JobEffect:
    [effect] = result.jobs
    return effect


def test_dry_run_simulates_a_rolling_update_to_completion() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(5))
    cluster.settle()
    result = plan(cluster, web(5, command=("two",)))
    assert only_effect(result).groups == {"g": GroupEffect(replace=5)}
    assert isinstance(result.outcome, JobAccepted)
    assert (result.outcome.version, result.cut) == (2, "")


def test_dry_run_predicts_rejection_when_a_node_runs_an_older_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(levels.SINCE, "SubmitJob", levels.LEVEL + 1)
    outcome = plan(Cluster("a"), web(1)).outcome
    assert isinstance(outcome, Rejected)
    assert "a runs an older version" in outcome.message


def test_dry_run_reports_where_an_update_would_stall() -> None:
    """The first new task cannot be placed, so no task is replaced."""
    cluster = Cluster("a", "b")
    cluster.submit(web(3))
    cluster.settle()
    effect = only_effect(plan(cluster, web(3, resources=Resources(5000, 1, 0))))
    assert effect.groups == {"g": GroupEffect(unplaced=1)}
    assert (effect.displaced, effect.moves) == (0, ())
    assert {one.kind for one in effect.explanations} == {"unplaced"}


def test_dry_run_reports_that_a_rollout_would_fail_and_roll_back() -> None:
    """The dry run leaves the rollback out of its reported effects. Including the rollback would
    hide the task that does not fit.
    """
    cluster = Cluster("a", "b")
    cluster.submit(web(3))
    cluster.roll()
    large = web(3, resources=Resources(5000, 1, 0))
    effect = only_effect(plan(cluster, large))
    assert effect.groups == {"g": GroupEffect(unplaced=1)}
    assert "not enough CPU on a, b" in effect.fails
    assert effect.fails.endswith("back to version 1")
    assert only_effect(plan(cluster, web(3, command=("two",)))).fails == ""


def test_dry_run_of_start_first_update_keeps_the_old_task_if_the_new_one_does_not_fit() -> None:
    cluster = Cluster("a")
    first = UpdatePolicy(order=UpdateOrder.START_FIRST)
    cluster.submit(web(1, update=first))
    cluster.roll()
    effect = only_effect(plan(cluster, web(1, update=first, resources=Resources(5000, 1, 0))))
    assert (effect.groups, effect.moves) == ({"g": GroupEffect(unplaced=1)}, ())
    assert effect.displaced == 0


def test_dry_run_assumes_canaries_are_promoted() -> None:
    cluster = Cluster("a", "b")
    policy = UpdatePolicy(canaries=1)
    cluster.submit(web(4, update=policy))
    cluster.roll()
    effect = only_effect(plan(cluster, web(4, update=policy, command=("two",))))
    assert effect.groups == {"g": GroupEffect(replace=4)}


def test_dry_run_starts_a_group_after_its_dependencies() -> None:
    cluster = Cluster("a")
    groups = {"db": group(), "web": group(depends_on=("db",))}
    assert only_effect(plan(cluster, job("shop", groups))).groups == {
        "db": GroupEffect(create=1),
        "web": GroupEffect(create=1),
    }


def test_dry_run_leaves_task_unplaced_when_its_dependency_is_missing() -> None:
    cluster = Cluster("a")
    effect = only_effect(plan(cluster, job("shop", one(depends_on=("db/g",)))))
    assert effect.groups == {"g": GroupEffect(unplaced=1)}
    assert effect.explanations[0].reasons[0].code == "depends_on"


def test_dry_run_starts_a_batch_group_that_depends_on_another_batch_group() -> None:
    cluster = Cluster("a")
    groups = {"first": group(count=2), "then": group(depends_on=("first",))}
    result = plan(cluster, job("work", groups, type=JobType.BATCH))
    assert only_effect(result).groups == {
        "first": GroupEffect(create=2),
        "then": GroupEffect(create=1),
    }


def test_dry_run_does_not_assume_a_failing_dependency_will_recover() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("db"))
    cluster.settle()
    task = cluster.live("db")[0]
    cluster.report(task.id, "pending", attempt=2, reason="exited", exit_code=1)
    effect = only_effect(plan(cluster, job("shop", one(depends_on=("db/g",)))))
    assert effect.groups == {"g": GroupEffect(unplaced=1)}


def test_dry_run_replaces_a_singleton_task_after_its_node_is_lost() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("one", one(at_most_one=True)))
    cluster.settle()
    node_id = cluster.live("one")[0].node_id
    around = Surroundings(voters=frozenset({"other"}))
    (effect,) = forecast(cluster.state, cluster.now_ms, around, node_id).effects
    assert (effect.groups, effect.displaced) == ({"g": GroupEffect(replace=1)}, 0)


def test_dry_run_of_a_node_drain_moves_batch_tasks_and_stops_system_tasks() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("work", one(count=2), type=JobType.BATCH))
    cluster.submit(job("each", type=JobType.SYSTEM))
    cluster.settle()
    drained = c.SetDrain(cluster.node("a"), 7 * 3_600_000)
    result = {e.job: e.groups for e in dry_run(cluster.state, cluster.now_ms, drained).jobs}
    assert result == {"each": {"g": GroupEffect(stop=1)}, "work": {"g": GroupEffect(replace=1)}}


def test_cron_runs_do_not_accumulate_during_a_dry_run() -> None:
    """A batch task waits an hour for the drain deadline.

    Meanwhile, a cron job that needs half a node is due every minute.
    """
    cluster = Cluster("a", "b")
    half = one(resources=Resources(2000, 1, 0))
    each_minute = CronSpec("* * * * *", overlap=Overlap.ALLOW)
    cluster.submit(job("work", one(resources=Resources(1500, 1, 0)), type=JobType.BATCH))
    cluster.settle()
    cluster.submit(job("each-minute", half, type=JobType.CRON, cron=each_minute))
    node_id = cluster.live("work")[0].node_id
    result = dry_run(cluster.state, cluster.now_ms, c.SetDrain(node_id, 3_600_000))
    effects = {e.job: e for e in result.jobs}
    assert effects["work"].groups == {"g": GroupEffect(replace=1)}
    assert result.cut == ""


def test_dry_run_reports_other_jobs_that_get_the_freed_capacity() -> None:
    cluster = Cluster("a")
    large = Resources(3000, 1, 0)
    cluster.submit(job("early", one(resources=large)))
    cluster.submit(job("late", one(resources=large)))
    cluster.settle()
    result = plan(cluster, job("early", one(resources=Resources(100, 1, 0))))
    assert [(e.job, e.groups) for e in result.jobs] == [
        ("early", {"g": GroupEffect(replace=1)}),
        ("late", {"g": GroupEffect(create=1)}),
    ]


def test_dry_run_reports_jobs_that_would_be_preempted() -> None:
    cluster = Cluster("a")
    cluster.do(c.ChangeSettings(preemption=True))
    cluster.submit(
        job("low", one(resources=Resources(3000, 1, 0)), type=JobType.BATCH, priority=10)
    )
    cluster.settle()
    result = plan(cluster, job("urgent", one(resources=Resources(3000, 1, 0)), priority=90))
    effects = {e.job: e for e in result.jobs}
    assert effects["urgent"].groups == {"g": GroupEffect(create=1)}
    assert (effects["low"].groups, effects["low"].displaced) == ({"g": GroupEffect(unplaced=1)}, 1)


def test_dry_run_of_rejected_command_returns_only_the_rejection() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    result = plan(cluster, job("web", type=JobType.BATCH))
    assert isinstance(result.outcome, Rejected)
    assert (result.outcome.reason, result.jobs) == (RejectReason.REFUSED, ())
    nowhere = c.SetDrain(cluster.node("a"), -1)
    assert isinstance(dry_run(cluster.state, cluster.now_ms, nowhere).outcome, Rejected)


def test_dry_run_reports_which_limit_cut_the_simulation_short(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(9))
    cluster.settle()
    monkeypatch.setattr(simulation, "STEPS_MAX", 4)
    assert "4 steps" in plan(cluster, web(9, command=("two",))).cut
    monkeypatch.undo()
    monkeypatch.setattr(simulation, "TASKS_EXAMINED_MAX", 50)
    assert "take too long" in plan(cluster, web(9, command=("two",))).cut
    monkeypatch.undo()
    monkeypatch.setattr(simulation, "TASKS_MAX", 5)
    result = plan(cluster, web(20))
    assert "more than 5 tasks" in result.cut
    monkeypatch.undo()
    monkeypatch.setattr(simulation, "TIME_MAX_MS", 1000)
    cluster.submit(job("work", one(count=2), type=JobType.BATCH))
    cluster.settle()
    drained = c.SetDrain(cluster.node("a"), 7 * 3_600_000)
    assert "seven days" in dry_run(cluster.state, cluster.now_ms, drained).cut


def test_placement_ties_are_broken_by_job_name_rather_than_job_id() -> None:
    """Job ids are random, and a dry run must predict the real placement."""
    clusters = [Cluster(*(f"n{number}" for number in range(30))) for _ in range(3)]
    placements = []
    for number, cluster in enumerate(clusters):
        cluster.do(c.SubmitJob(web(3), JobId(f"random-{number}")))
        cluster.settle()
        placements.append(cluster.where("web"))
    assert placements[0] == placements[1] == placements[2]
    effect = only_effect(plan(Cluster(*(f"n{number}" for number in range(30))), web(3)))
    assert {move.slot: move.node for move in effect.moves} == placements[0]


def test_dry_run_places_no_tasks_on_a_node_that_is_down() -> None:
    cluster = Cluster("a")
    cluster.do(c.RegisterNode(facts("b", capacity=Resources(100, 1 << 20, 0))))
    cluster.submit(web(2))
    cluster.settle()
    cluster.down("a")
    effect = only_effect(plan(cluster, web(2, command=("two",))))
    assert effect.groups["g"].unplaced == 2


async def test_dry_runs_execute_one_at_a_time_outside_the_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    busy, threads = threading.Lock(), set[str]()

    def slow(state: ClusterState, now_ms: int, body: c.SubmitJob) -> DryRun:
        assert busy.acquire(blocking=False)
        threads.add(threading.current_thread().name)
        result = dry_run(state, now_ms, body)
        busy.release()
        return result

    monkeypatch.setattr(cluster_view, "dry_run", slow)
    cluster = Cluster("a")
    view = cluster_view.ClusterView(NodeId("n"), StateFeed(), Readiness())
    with pytest.raises(Unavailable):
        await view.dry_run(cluster.state, c.SubmitJob(web(1), JobId("x")))
    clock = SimpleNamespace(now_ms=lambda: cluster.now_ms)
    log = SimpleNamespace(status=lambda: SimpleNamespace(leader=None))
    view.enter(SimpleNamespace(leader_clock=clock, log=log, members=tuple))
    requests = [view.dry_run(cluster.state, c.SubmitJob(web(n), JobId("x"))) for n in range(1, 4)]
    created = [only_effect(result).groups["g"].create for result in await asyncio.gather(*requests)]
    assert created == [1, 2, 3]
    assert threading.main_thread().name not in threads
    cluster.submit(web(1, resources=Resources(5000, 1, 0)))
    [result] = await view.why(cluster.state, "web")
    assert result.suggestions[0] == "in the job file: groups.g.resources.cpu = 4 (now 5)"


def test_dry_run_reports_which_tasks_would_move_because_of_new_constraints() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(6, update=UpdatePolicy()))
    cluster.roll()
    not_on_a = Placement(constraints=(Constraint("node.name", Operator.NE, "a"),))
    effect = only_effect(plan(cluster, web(6, update=UpdatePolicy(), placement=not_on_a)))
    assert effect.groups == {"g": GroupEffect(replace=2, update_in_place=4)}
    assert {move.came_from for move in effect.moves} == {"a"}
    nowhere = Placement(constraints=(Constraint("node.name", Operator.EQ, "d"),))
    effect = only_effect(plan(cluster, web(6, update=UpdatePolicy(), placement=nowhere)))
    assert effect.groups == {"g": GroupEffect(unplaced=6)}
    assert effect.displaced == 0
