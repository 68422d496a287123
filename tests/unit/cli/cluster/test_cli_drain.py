"""Tests that `cube node drain` reports whether each task has moved to another node."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from cube.api.render import explanation_view
from cube.cli.commands.nodes import drain
from cube.cli.commands.nodes.drain import DrainOutcome, DrainWatch
from cube.cli.commands.nodes.node import _volume_loss_warnings
from cube.cli.exits import CommandError
from cube.model import commands as c
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.lifecycle import NodeStatus
from cube.model.task import PULLING
from cube.model.views.jobs import DeploymentGroupView, DeploymentView, GroupCounts, JobView
from cube.model.views.tasks import TaskView
from cube.model.views.why import WhyView
from tests.fakes.client import FakeClient
from tests.fakes.served import served
from tests.support.builders import World, job_spec
from tests.support.command_line import cube
from tests.unit.cli.jobs.test_cli_progress_output import TASK

JOB = JobView(
    name="j",
    type="service",
    version=1,
    status="running",
    spec={},
    created_at=None,
    groups={"g": GroupCounts(1)},
    modified_index=1,
)


def task_on(node: str | None, slot: int = 0, **changes: Any) -> TaskView:
    return msgspec.structs.replace(
        TASK, id=f"{node}{slot}", name=f"j.g.{slot}", slot=slot, node_id=node, **changes
    )


def cluster(*polls: list[TaskView], **answers: Any) -> FakeClient:
    """Return a fake client that serves the given task lists in order, repeating the last list."""
    left = list(polls)

    def tasks(job: str = "", node: str = "") -> list[TaskView]:
        found = left.pop(0) if len(left) > 1 else left[0]
        return [task for task in found if node in ("", task.node_id)]

    return FakeClient(job=JOB, task=polls[0][0], tasks=tasks, **answers)


@pytest.mark.parametrize(
    ("then", "left"),
    [
        ([[task_on("b")]], DrainOutcome(("j.g.0",), (), ())),
        ([[task_on("a", state="completed", desired="stop")]], DrainOutcome((), (), ("j.g.0",))),
        ([[task_on(None, state="pending")]], DrainOutcome((), ("j.g.0",), ())),
        ([[task_on(None, state="pending")], [task_on(None, state="pending")], [task_on("b")]],
         DrainOutcome(("j.g.0",), (), ())),
    ],
    ids=["moved", "over", "no place", "placed a moment later"],
)  # fmt: skip
def test_drain_command_counts_a_task_as_moved_only_after_it_is_placed_on_another_node(
    then: list[list[TaskView]], left: DrainOutcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drain, "POLL_S", 0)
    monkeypatch.setattr(drain, "PLACEMENT_WAIT_S", 0.2)
    watch = DrainWatch(cluster([task_on("a")], *then), "a", "n1", None)
    assert watch.until_empty() == left


def test_drain_command_waits_until_the_replacement_of_a_serving_task_serves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(drain, "POLL_S", 0)
    old = [task_on("a", state="running", health="healthy")]
    starting = [task_on("b", state="running", health="starting")]
    client = cluster(old, old, *[starting] * 6, [task_on("b", state="running", health="healthy")])
    assert DrainWatch(client, "a", "n1", None).until_empty().moved == ("j.g.0",)
    assert client.tasks("j")[0].health == "healthy"
    with pytest.raises(CommandError, match="timed out"):
        DrainWatch(cluster(old, old, starting), "a", "n1", 0.05).until_empty()


@pytest.mark.parametrize(
    ("status", "rollout"),
    [
        ("running", "canaries of v2 are healthy and awaiting promotion: 1 of 3"),
        ("paused", "rollout of v2 is paused: 1 of 3"),
    ],
)
def test_drain_command_reports_tasks_blocked_by_a_rollout_instead_of_waiting(
    status: str, rollout: str
) -> None:
    here, canary = task_on("a"), task_on("b", version=2)
    deployment = DeploymentView(
        id="j.v2",
        job="j",
        from_version=1,
        version=2,
        status=status,
        deadline_at=None,
        message="",
        groups={"g": DeploymentGroupView(desired=3, healthy=1, canaries=1, promoted=False)},
        created_at=None,
        replaces=True,
        awaits_promotion=status == "running",
    )
    polls = [here, canary, task_on("a", 1)], [here, canary, task_on("b", 1)]
    watch = DrainWatch(cluster(*polls, deployment=deployment), "a", "n1", None)
    assert watch.until_empty() == DrainOutcome(("j.g.1",), (), ())
    assert (watch.staying, watch.held) == (("j.g.0",), {"j": rollout})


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
        assert err_lines[-3] == f"error: {err_lines[0]}"
        assert err_lines[-1].strip() == "cube node undrain n1"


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

    client = cluster(*[[task_on("a")]] * 8, [task_on("b")], why=why)
    DrainWatch(client, "a", "a", None).until_empty()
    lines = [line for line in capsys.readouterr().err.splitlines() if "pull" in line]
    assert lines == ["  j.g: pulling app on b", "  j.g: cannot pull app"]
