"""Property tests that a dry run predicts the real run if nothing else happens in between.

Both the clusters' histories and the commands are random. The real run uses its own scheduling loop,
with different ids and seeds.
"""

import random

import pytest

from cube.manager.dry_run import dry_run
from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.deployment import DeploymentAction
from cube.model.diagnostics.dry_run import DryRun
from cube.model.diagnostics.forecast import Surroundings
from cube.model.ids import JobId
from cube.model.job import (
    JobType,
)
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, JobAccepted
from cube.model.task import Task
from cube.scheduler.completions import completed_by_itself
from cube.scheduler.why.explain import explain
from tests.support.examples import examples
from tests.support.properties.dry_run import (
    World,
    random_cluster,
    random_job,
)

DAY_MS = 24 * 3_600_000


Moves = dict[tuple[str, int], tuple[str, str]]


def predicted_moves(prediction: DryRun, name: str) -> Moves:
    """Return a mapping from (group, slot) to the predicted kind of move and its node.

    In-place updates are excluded.
    """
    [effect] = [item for item in prediction.jobs if item.job == name]
    found: Moves = {}
    for move in effect.moves:
        kind = "unplaced or stopped"
        if move.node:
            kind = "replace" if move.came_from else "create"
        found[move.group, move.slot] = (kind, move.node)
    return found


def actual_moves(before: ClusterState, after: ClusterState, job_id: JobId) -> tuple[Moves, int]:
    """Return the job's slot changes between two states and the number of in-place updates.

    The slot changes are a mapping from (group, slot) to (kind of change, node name). The kind of
    change is "create", "replace" or "unplaced or stopped".
    """
    slots: dict[tuple[str, int], list[Task]] = {}
    for task in after.tasks_of_job(job_id):
        slots.setdefault((task.group, task.slot), []).append(task)
    found: Moves = {}
    in_place = 0
    old_live = {(t.group, t.slot): t for t in before.tasks_of_job(job_id) if t.live}
    for key in sorted({*slots, *old_live}):
        slot_tasks = sorted(slots.get(key, []), key=lambda task: task.fence)
        stays = [
            t for t in slot_tasks if t.live or (t is slot_tasks[-1] and completed_by_itself(t))
        ]
        old, new = old_live.get(key), stays[-1] if stays else None
        if new is None:
            if old is not None:
                found[key] = ("unplaced or stopped", "")
        elif new.id not in before.tasks:
            kind = "create" if old is None else "replace"
            found[key] = (kind, after.nodes[new.node_id].name)
        elif old is not None and new.id == old.id and new.version != old.version:
            in_place += 1
    return found, in_place


def waits_only_for_itself(world: World, name: str) -> bool:
    """Return True if every task is placed but some group is waiting for its dependencies."""
    found = explain(world.state, world.now_ms, name)
    codes = {reason.code for item in found for reason in item.reasons}
    return "depends_on" in codes and all(item.kind != "unplaced" for item in found)


def check(prediction: DryRun, name: str, before: ClusterState, world: World) -> None:
    found = world.state.job_named(name)
    assert found is not None
    actual, in_place = actual_moves(before, world.state, found.id)
    predicted = predicted_moves(prediction, name)
    [effect] = [item for item in prediction.jobs if item.job == name]
    assert {key: value for key, value in predicted.items() if key in actual or value[1]} == actual
    counts = effect.groups.values()
    assert sum(item.update_in_place for item in counts) == in_place
    kinds = [kind for kind, _ in actual.values()]
    assert sum(item.create for item in counts) == kinds.count("create")
    assert sum(item.replace for item in counts) == kinds.count("replace")
    assert sum(item.stop + item.unplaced for item in counts) >= kinds.count("unplaced or stopped")
    if found.spec.type is JobType.SERVICE:
        for group_name, spec in found.spec.groups.items():
            if spec.everywhere:
                continue
            live = [
                task
                for task in world.state.tasks_of_job(found.id)
                if task.live and task.group == group_name and task.slot < spec.count
            ]
            unplaced = effect.groups[group_name].unplaced if group_name in effect.groups else 0
            filled = {task.slot for task in live}
            newest = {task.slot for task in live if task.version == found.version}
            # In a start-first rollout, the old task keeps running if its replacement cannot be
            # placed.
            assert spec.count - len(filled) <= unplaced <= spec.count - len(newest)


@pytest.mark.parametrize("seed", range(examples(120)))
def test_submitted_job_is_placed_as_its_dry_run_predicted(seed: int) -> None:
    rng = random.Random(seed)
    past = random_cluster(rng)
    before, spec = past.state, random_job(rng)
    submit = c.SubmitJob(spec, JobId("whatever"))
    prediction = dry_run(before, past.now_ms, submit)
    assert prediction == dry_run(before, past.now_ms, submit)
    assert prediction.cut == ""
    run = World(f"run-{seed}", before, past.now_ms)
    outcome = run.do(c.SubmitJob(spec, JobId(f"id-{seed}")))
    if not isinstance(outcome, JobAccepted):
        assert prediction.outcome == outcome
        return
    assert isinstance(prediction.outcome, JobAccepted)
    assert (prediction.outcome.version, prediction.outcome.changed) == (
        outcome.version,
        outcome.changed,
    )
    # A dry run cannot know how long a batch task runs, so it assumes that no time passes.
    run.settle(0 if spec.type is JobType.BATCH and len(spec.groups) > 1 else DAY_MS)
    while run.do(c.SteerDeployment(spec.name, outcome.version, DeploymentAction.PROMOTE)) == Done():
        run.settle(DAY_MS)
    while spec.type is JobType.BATCH and waits_only_for_itself(run, spec.name):
        for task in sorted(run.state.tasks.values(), key=lambda task: task.id):
            if task.job == spec.name and task.live and task.serving:
                run.report_state(task, "completed", released=True, exit_code=0)
        run.settle(DAY_MS)
    check(prediction, spec.name, before, run)


@pytest.mark.parametrize("seed", range(examples(80)))
def test_draining_or_losing_a_node_moves_tasks_as_dry_run_predicted(seed: int) -> None:
    rng = random.Random(seed)
    past = random_cluster(rng)
    past.settle()
    before = past.state
    node_id = rng.choice(sorted(before.nodes))
    run = World(f"run-{seed}", before, past.now_ms)
    drain, loss = c.SetDrain(node_id, 600_000), c.SetNodeStatus(1, node_id, NodeStatus.DOWN)
    command: c.SetDrain | c.SetNodeStatus = drain if seed % 2 else loss
    if isinstance(command, c.SetDrain):
        prediction = dry_run(before, past.now_ms, command)
    else:
        found = forecast(before, past.now_ms, Surroundings(voters=frozenset({"other"})), node_id)
        prediction = DryRun(Done(), before.index, found.effects, ",".join(found.unchecked))
    run.do(command)
    assert prediction.cut == ""
    run.settle(DAY_MS)
    names = {task.job for task in before.tasks_of_node(node_id) if not task.ended}
    assert names <= {effect.job for effect in prediction.jobs}
    for name in sorted(names):
        check(prediction, name, before, run)
