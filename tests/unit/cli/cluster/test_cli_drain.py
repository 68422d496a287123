"""Tests that `cube node drain` reports whether each task has moved to another node."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cube.api.handlers.drains import HICCUP_MS, PLACEMENT_WAIT_MS, drain_view
from cube.api.render import explanation_view
from cube.cli.commands.nodes import drain
from cube.cli.commands.nodes.drain import DrainWatch
from cube.cli.commands.nodes.node import _volume_loss_warnings
from cube.cli.exits import CommandError
from cube.cli.job_state import rollout_summary
from cube.cli.waiting.progress import Lines
from cube.cluster.state_feed import until
from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.lifecycle import Health, NodeStatus
from cube.model.task import PULLING, Task
from cube.model.views.nodes import DrainView, NodeChanged
from cube.model.views.why import WhyView
from tests.fakes.client import FakeClient
from tests.fakes.clock import FakeTime
from tests.fakes.served import served
from tests.support.builders import World, job_spec
from tests.support.cli.deployments import JOB
from tests.support.command_line import cube

MOVING = DrainView(draining=True, done=False, moving=("j.g.0",))


def start_drain(world: World) -> dict[str, bool]:
    """Drain n1, and return the tasks that have to leave it."""
    world.do(c.SetDrain(world.state.node_names["n1"], 300_000))
    return progress(world, {}).seen


def progress(world: World, seen: dict[str, bool], later_ms: int = 0) -> DrainView:
    node = world.state.nodes[world.state.node_names["n1"]]
    return drain_view(world.state, node, seen, world.now_ms + later_ms)


def stop(world: World, task: Task) -> None:
    world.do(c.StopTask(task.id))
    world.report(task, "completed", released=True)


def watch(*polls: DrainView, **answers: Any) -> None:
    """Watch a drain for which the agent gives these responses, and then repeats the last."""
    responses = iter(polls)
    answers.setdefault("jobs", [])
    client = FakeClient(
        drain_progress=lambda *_: next(responses, polls[-1]), volume_operations=[], **answers
    )
    DrainWatch(client, "n1", Lines()).until_done(NodeChanged("a", "n1", True, 1), "5m", None)


async def test_api_and_command_line_report_the_same_result_of_a_drain() -> None:
    world = World()
    moved, unplaced = world.running(job_spec("shop", web={"count": 2}), "n1")
    [finished] = world.running(job_spec("old"), "n1")
    world.running(job_spec("report", "batch"), "n1")
    path = "/v1/nodes/n1/drain/progress"
    async with served(world) as api:
        before = await api.post(path, {})
        command = asyncio.create_task(cube(api, "node drain n1"))
        await until(world, lambda state: bool(state.nodes[moved.node_id].drain_deadline_ms))
        world.do(c.StopJob("old"))
        for task in (moved, unplaced, finished):
            stop(world, task)
        world.now_ms += PLACEMENT_WAIT_MS
        world.report(world.assign("shop", "web", [0], "n2")[0], "running")
        after = await api.post(path, {"seen": before["seen"]})
        done = await command
    assert before["moving"] == ["old.web.0", "shop.web.0", "shop.web.1"]
    assert after["done"] and not before["done"]
    assert done.code == 3
    assert after["moved"] == ["shop.web.0"] and "1 task moved from n1" in done.err
    assert after["unplaced"] == ["shop.web.1"] and "placed elsewhere: shop.web.1\n" in done.err
    assert after["finished"] == ["old.web.0"] and "1 task finished" in done.err
    assert after["staying"] == after["finishing"] == ["report.web.0"]
    assert "report.web.0 stays on n1" in done.err


def test_drain_does_not_leave_a_volume_behind_while_its_target_is_briefly_silent() -> None:
    mounts = [{"type": "volume", "source": "data", "target": "/data"}]
    world = World()
    world.running(job_spec(db={"driver": "docker", "image": "x", "ports": {}, "mounts": mounts}))
    seen = start_drain(world)
    world.do(c.SetNodeStatus(world.term, world.state.node_names["n2"], NodeStatus.SUSPECT))
    assert not progress(world, seen).done
    assert progress(world, seen, HICCUP_MS).done


def test_drain_gives_a_stopped_task_a_moment_to_be_placed() -> None:
    world = World()
    [task] = world.running(job_spec("shop"), "n1")
    seen = start_drain(world)
    stop(world, task)
    assert not progress(world, seen).done
    assert progress(world, seen, PLACEMENT_WAIT_MS).done


@pytest.mark.parametrize("state", ["running", "preparing"])
def test_drain_waits_for_a_replacement_only_if_the_task_was_healthy(state: str) -> None:
    world = World()
    world.submit(job_spec("shop"))
    task = world.report(world.assign("shop", "web", [0], "n1")[0], state)
    seen = start_drain(world)
    world.report(task, "running")
    stop(world, task)
    [replacement] = world.assign("shop", "web", [0], "n2")
    assert progress(world, seen, PLACEMENT_WAIT_MS).done == (state != "running")
    world.report(replacement, "running", health=Health.HEALTHY)
    assert progress(world, seen).done


@pytest.mark.parametrize(
    ("canaries", "rollout"),
    [
        (1, "canaries of v2 are healthy and awaiting promotion: 1 of 1"),
        (0, "rollout of v2 is paused: 1 of 1"),
    ],
)
def test_drain_reports_tasks_blocked_by_a_rollout_instead_of_waiting(
    canaries: int, rollout: str
) -> None:
    world = World()
    [old] = world.running(job_spec("shop"), "n1")
    world.submit(job_spec("shop", web={"env": {"A": "1"}, "update": {"canaries": canaries}}))
    beside = c.GroupPlacement(old.job_id, 2, "web", (0,), (0,), ((21_000,),), replaces=(old.id,))
    n2 = world.state.node_names["n2"]
    world.do(c.ApplyPlan(world.term, "seed", nodes=(n2,), placements=(beside,)))
    [new] = world.state.tasks_of_node(n2)
    world.report(new, "running", health=Health.HEALTHY)
    if not canaries:
        world.do(c.SteerDeployment("shop", 2, DeploymentAction.PAUSE))
    result = progress(world, start_drain(world))
    assert result.done and result.staying == ("shop.web.0",)
    assert [rollout_summary(deployment) for deployment in result.held_by] == [rollout]


@pytest.mark.parametrize(
    ("stuck", "error"),
    [
        (MOVING, "timed out: 1 task still on n1"),
        (DrainView(draining=True, done=False, starting=("j.g.0",)), "is not healthy yet"),
        (DrainView(draining=True, done=False, moving_volumes=("db",)), "volume db is still on n1"),
        (DrainView(draining=False, done=False), "was cancelled"),
    ],
)
def test_drain_command_fails_if_the_drain_does_not_finish(
    stuck: DrainView, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drain, "time", FakeTime())
    with pytest.raises(CommandError, match=error):
        watch(stuck, why=WhyView("j", "running", (), 1))


def test_drain_command_waits_for_the_grace_period_that_follows_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = FakeTime()
    monkeypatch.setattr(drain, "time", clock)
    slow = replace(JOB, spec={"groups": {"g": {"stop_timeout": 600}}})
    elsewhere = replace(JOB, name="other", spec={"groups": {"g": {"stop_timeout": 6_000}}})
    with pytest.raises(CommandError, match="timed out"):
        watch(MOVING, jobs=[slow, elsewhere], why=WhyView("j", "running", (), 1))
    assert 300 + 600 < clock.monotonic() < 6_000


async def test_drain_command_reports_tasks_that_cannot_be_placed_elsewhere_before_stopping_them() -> (
    None
):
    world = World()
    world.running(job_spec("shop", web={"count": 2, "placement": {"max_per_node": 1}}))
    async with served(world) as api:
        code, _, err = await cube(api, "node drain n1 --detach --yes")
        err_lines = err.splitlines()
        assert code == 3
        assert err_lines[0].startswith("1 task cannot be placed elsewhere: shop.web.")
        assert "per-node task limit reached" in err_lines[1]
        assert err_lines[-3] == f"error: {err_lines[0]}"
        assert err_lines[-1].strip() == "cube node undrain n1"


def test_drain_is_done_when_the_remaining_task_fits_nowhere_else() -> None:
    world = World()
    on_n1 = {"constraints": [{"attribute": "node.name", "value": "n1"}]}
    world.running(job_spec("shop", web={"placement": on_n1}), "n1")
    found = progress(world, start_drain(world))
    assert found.done
    assert found.staying == found.unplaced == ("shop.web.0",)


async def test_node_removal_lists_the_volumes_that_are_lost() -> None:
    mounts = [{"type": "volume", "source": "data", "target": "/data"}]
    world = World()
    world.running(
        job_spec("shop", db={"driver": "docker", "image": "x", "ports": {}, "mounts": mounts})
    )
    [node] = {task.node_id for task in world.state.tasks.values()}
    assert node is not None
    name = world.state.nodes[node].name
    world.do(c.SetNodeStatus(world.state.term, node, NodeStatus.DOWN, "gone"))
    async with served(world) as api:
        done = await cube(api, "node", "rm", name, "--yes")
        assert done.code == 0, done.err
        assert f"abandons 1 volume on {name}: " in done.err
        assert "of shop.db.0" in done.err


@pytest.mark.parametrize("unchanged", [False, True])
def test_node_removal_suggests_no_restore_of_a_projects_unchanged_files(unchanged: bool) -> None:
    node = Mock(id="a")
    volume = Mock(node_id="a", standby=None, backup=Mock(at=None), unchanged=unchanged)
    warnings = "\n".join(_volume_loss_warnings(Mock(volumes=lambda: [volume]), node))
    assert ("cube volume restore" in warnings) is not unchanged
    assert ("will wait" in warnings) is not unchanged


def test_drain_reports_once_that_a_pull_has_failed_after_its_first_explanation(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("POLL_S", "EXPLAIN_AFTER_S", "EXPLAIN_EVERY_S"):
        monkeypatch.setattr(drain, name, -1)
    summaries = ["pulling app on b", "cannot pull app", "cannot pull app"]

    def why(job: str) -> WhyView:
        summary = summaries.pop(0) if len(summaries) > 1 else summaries[0]
        found = Explanation(
            job, "g", (0,), ExplanationKind.WAITING, summary, (Reason(PULLING, ""),)
        )
        return WhyView(job, "running", (explanation_view(found),), 1)

    watch(*[MOVING] * 5, DrainView(draining=True, done=True), why=why)
    lines = [line for line in capsys.readouterr().err.splitlines() if "pull" in line]
    assert lines == ["  j.g: pulling app on b", "  j.g: cannot pull app"]
