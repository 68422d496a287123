"""Tests for autoscaling together with deploys, failures and full clusters. The target is 500 millicores."""

from collections.abc import Callable, Coroutine
from typing import Any

from msgspec.structs import replace

from cube.api.render import scaling_views
from cube.model import commands as c
from cube.model.autoscaling import CpuSample, ScaleDecision, ScaleReason
from cube.model.deployment import DeploymentStatus
from cube.model.events import JobEvent
from cube.model.job import UpdatePolicy
from cube.model.outcome import JobAccepted, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.statemachine.snapshot import dump, load
from tests.fakes.autoscaled_cluster import AutoscaledCluster, spec
from tests.support.builders import group
from tests.support.virtual_time import run_virtual


def virtual(test: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def run() -> None:
        run_virtual(test())

    return run


async def at_six(cores: int = 8, **changes: Any) -> AutoscaledCluster:
    cluster = AutoscaledCluster(spec(**changes), cores)
    await cluster.run(60, 2_900)
    assert cluster.count == 6
    return cluster


def reason(cluster: AutoscaledCluster) -> ScaleReason:
    return cluster.job.scaling["g"][-1].reason


@virtual
async def test_scaling_adds_no_version_replaces_no_task_and_is_explained() -> None:
    cluster = AutoscaledCluster(spec())
    first = set(cluster.state.tasks)
    await cluster.run(60, 2_900)
    assert (len(cluster.job.versions), len(cluster.job.deployments)) == (1, 1)
    assert first < {task.id for task in cluster.live("web").values()}
    (view,) = scaling_views(cluster.job)
    assert view.summary == "2 to 10 tasks, targeting 0.5 cores each (50% of the 1 reserved)"
    assert [decision.message for decision in view.decisions] == [
        "scaled from 2 to 6 tasks: CPU at 145% (target 50%)",
        "kept 6 tasks: CPU at 48% (target 50%)",
    ]
    events = [event for step in cluster.steps for event in step.events]
    kinds = [event.kind for event in events if isinstance(event, JobEvent)]
    assert kinds == ["submitted", "autoscaled"]
    assert load(dump(cluster.state)).jobs == cluster.state.jobs
    index = cluster.state.index
    await cluster.run(60, 2_900)
    assert cluster.state.index == index, "a steady load writes nothing"


@virtual
async def test_deploy_rollback_and_restart_keep_the_count_within_the_new_limits() -> None:
    cluster = await at_six()
    same = cluster.submit(spec())
    assert isinstance(same, JobAccepted) and not same.changed
    cluster.submit(spec(command=("new",)))
    assert cluster.count == 6
    await cluster.run(120, 3_900)
    for body in (c.RollBackJob("web"), c.RestartJob("web")):
        cluster.do(body)
        assert cluster.count == 8
    for limits, count in (((2, 5), 5), ((7, 9), 7)):
        cluster.submit(spec(*limits))
        assert cluster.count == count
    cluster.submit(spec(3, autoscale=None))
    assert (cluster.count, cluster.job.scaling) == (3, {})
    cluster.submit(spec())
    assert cluster.count == 3


@virtual
async def test_automatic_rollback_keeps_the_count() -> None:
    cluster = await at_six()
    cluster.submit(spec(7, 10, command=("broken",)))
    assert set(await cluster.run(60, 2_900)) == {7}
    assert cluster.deployment().rolls_back == 2


@virtual
async def test_scale_command_is_refused() -> None:
    cluster = await at_six()
    outcome = cluster.do(c.ScaleJob("web", {"g": 3}))
    assert isinstance(outcome, Rejected) and "cube update web/g --min N" in outcome.message


@virtual
async def test_new_leader_waits_a_whole_window_before_scaling_down() -> None:
    cluster = await at_six()
    await cluster.run(200, 0)
    assert reason(cluster) is ScaleReason.WINDOW
    cluster.change_leader()
    assert set(await cluster.run(299, 0)) == {6}
    assert (await cluster.run(20, 0))[-1] == 2


@virtual
async def test_silent_node_prevents_scaling_down_but_not_up() -> None:
    cluster = await at_six()
    cluster.is_n2_silent = True
    assert set(await cluster.run(400, 0)) == {6}
    assert reason(cluster) is ScaleReason.NO_FIGURES
    assert (await cluster.run(15, 7_800))[-1] == 8  # half of the load is seen


@virtual
async def test_node_cannot_report_for_tasks_of_other_nodes() -> None:
    cluster = AutoscaledCluster(spec())
    cluster.remote.samples["n2:7700"] = lambda: tuple(
        CpuSample(sample.task_id, 1, sample.at_ms, sample.at_ms * 9)
        for sample in cluster.samples("n1")
    )
    assert set(await cluster.run(60, 0)) == {2}


@virtual
async def test_stopped_job_is_not_measured_and_starts_with_its_count() -> None:
    cluster = await at_six()
    cluster.do(c.StopJob("web"))
    await cluster.run(1, 0)  # a round may be in progress
    cluster.remote.asked.clear()
    await cluster.run(400, 0)
    assert not cluster.remote.asked
    cluster.do(c.StartJob("web"))
    assert set(await cluster.run(290, 0)) == {6}


@virtual
async def test_full_cluster_neither_runs_away_nor_blocks_a_rollout() -> None:
    cluster = await at_six(cores=2)
    assert set(await cluster.run(100, 2_900)) == {6}
    assert (len(cluster.live("web")), reason(cluster)) == (4, ScaleReason.NOT_READY)
    cluster.submit(spec(command=("new",)))
    counts = await cluster.run(400, 2_900)
    assert (min(counts), counts[-1]) == (4, 6)
    assert (cluster.job.version, cluster.deployment().status) == (2, DeploymentStatus.SUCCESSFUL)


@virtual
async def test_dependent_group_starts_although_added_tasks_have_no_room() -> None:
    cluster = await at_six(cores=2)
    proxy = group(depends_on=("web/g",), resources=replace(group().resources, cpu_milli=0))
    cluster.submit(replace(spec(), name="front", groups={"g": proxy}))
    cluster.settle()
    assert cluster.live("front")


@virtual
async def test_unpromoted_rollout_grows_with_the_old_version_and_does_not_shrink() -> None:
    update = UpdatePolicy(canaries=1)
    cluster = await at_six(update=update)
    cluster.submit(spec(command=("new",), update=update))
    await cluster.run(60, 4_900)
    old = [task.slot for task in cluster.state.tasks.values() if task.live and task.version == 1]
    assert sorted(old) == list(range(9))
    assert set(await cluster.run(400, 0)) == {9}
    assert reason(cluster) is ScaleReason.ROLLOUT


@virtual
async def test_job_whose_grant_was_revoked_does_not_grow() -> None:
    cluster = AutoscaledCluster(spec())
    for action, name in (
        (AppAction.GRANT, "allow=process"),
        (AppAction.ASSIGN, "job=web"),
        (AppAction.REVOKE, "allow=process"),
    ):
        assert not isinstance(cluster.do(ChangeApp("web", action, (name,))), Rejected)
    assert set(await cluster.run(60, 2_900)) == {2}
    assert reason(cluster) is ScaleReason.REVOKED


def test_outdated_decision_is_rejected() -> None:
    cluster = AutoscaledCluster(spec())
    decision = ScaleDecision(reason=ScaleReason.ABOVE_TARGET, before=2, count=4)
    good = c.AutoscaleGroup(cluster.term, cluster.job.id, 1, "g", decision)
    for bad in (
        replace(good, term=cluster.term - 1),
        replace(good, version=2),
        replace(good, group="other"),
        replace(good, decision=replace(decision, before=3)),
        replace(good, decision=replace(decision, count=11)),
    ):
        assert isinstance(cluster.do(bad), Rejected)
    cluster.do(good)
    assert cluster.count == 4
