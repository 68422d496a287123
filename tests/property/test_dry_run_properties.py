"""Property tests that a dry run predicts the real run if nothing else happens in between.

Both the clusters' histories and the commands are random. The real run uses its own scheduling loop,
with different ids and seeds.
"""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest

from cube.manager.dry_run import dry_run
from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.diagnostics.dry_run import DryRun
from cube.model.diagnostics.forecast import Surroundings
from cube.model.ids import JobId
from cube.model.job import (
    Affinity,
    CheckSpec,
    CheckType,
    Constraint,
    GroupSpec,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    OnPartition,
    Operator,
    Placement,
    PlacementPolicy,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.launch import DriverInfo
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.next_images import wanted_pull
from cube.model.outcome import Done, JobAccepted, PlanApplied
from cube.model.resources import Resources
from cube.model.storage.operations import AdvanceVolumeOperation, OperationStep
from cube.model.task import Task
from cube.scheduler.plan import Scheduler
from cube.scheduler.precheck import draining_nodes
from cube.scheduler.restart import completed_by_itself
from cube.scheduler.volume_drains import next_move
from cube.scheduler.why.explain import explain
from tests.support.builders import Machine, facts, group, job
from tests.support.examples import examples
from tests.support.invariants import violations

MIB = 1 << 20
PORTS: list[dict[str, PortSpec]] = [
    {},
    {},
    {},
    {"p": PortSpec()},
    {"p": PortSpec(host=80)},
    {"p": PortSpec(publish=81)},
    {"b": PortSpec(), "a": PortSpec(host=20001)},
    {"a": PortSpec(host=20003)},
]
CHECK = CheckSpec("up", CheckType.EXEC, command=("true",))
VOLUME = MountSpec(MountType.VOLUME, "/data", "data")
DAY_MS = 24 * 3_600_000


class World(Machine):
    """A simulated cluster with a leader and workers. `seed` determines task ids and ports."""

    def __init__(self, seed: str, state: ClusterState | None = None, now_ms: int = 0) -> None:
        super().__init__(state=state)
        self.seed = seed
        self.now_ms = now_ms or self.now_ms
        self.scheduler = Scheduler()
        self.plans = 0

    def plan(self) -> int | None:
        """Run the scheduler, apply its plan and return the scheduler's next wake-up time.

        The scheduler's decisions about failing deployments are discarded, so no deployment is
        rolled back or paused.
        """
        self.plans += 1
        seed = f"{self.seed}-{self.plans}"
        plan = self.scheduler.plan(self.state, self.now_ms, self.term, seed)
        if plan.command is not None:
            good = [v for v in plan.command.deployments if v.status is DeploymentStatus.SUCCESSFUL]
            outcome = self.do(msgspec.structs.replace(plan.command, deployments=tuple(good)))
            assert isinstance(outcome, PlanApplied) and outcome.refused == (), outcome
        return plan.wake_at_ms

    def work(self) -> None:
        """Simulate each live node bringing all of its tasks to their desired state."""
        for task in sorted(self.state.tasks.values(), key=lambda task: task.id):
            status = self.state.nodes[task.node_id].status
            if task.released or status in (NodeStatus.DOWN, NodeStatus.LEFT):
                continue
            if task.state is TaskState.LOST and task.desired is Desired.RUN:
                self.report_state(task, "running")
            elif task.ended:
                self.report_state(task, task.state.value, released=True, exit_code=task.exit_code)
            elif task.desired is not Desired.RUN:
                self.report_state(task, "stopping")
                self.report_state(task, "completed", released=True, exit_code=143)
            elif task.state is TaskState.PENDING and task.attempt > 1:
                pass  # a crash-looping task is not expected to recover
            elif task.state is not TaskState.RUNNING or task.health is Health.UNKNOWN:
                self.report_state(task, "running")
        for task in list(self.state.tasks.values()):
            if pull := wanted_pull(self.state, task):
                self.do(c.ReportImage(*pull))

    def move_volumes(self) -> bool:
        """Complete the next volume move off a draining node. Return False if there is none."""
        for node_id in sorted(draining_nodes(self.state)):
            if request := next_move(self.state, node_id, self.now_ms, str(self.state.index)):
                self.do(request)
                for step in (OperationStep.HOLDING, OperationStep.DONE):
                    self.do(AdvanceVolumeOperation(request.id, step))
                return True
        return False

    def report_state(self, task: Task, state: str, **changes: Any) -> None:
        self.report(task.id, state, task.attempt, health=Health.HEALTHY, **changes)

    def settle(self, ms: int = 0) -> None:
        """Run the scheduler and workers until no work is due within the next `ms` milliseconds."""
        ends_at_ms = self.now_ms + ms
        for _ in range(3_000):
            before = self.state
            wake_at_ms = self.plan()
            self.work()
            is_changed = (self.state.tasks, self.state.jobs) != (before.tasks, before.jobs)
            if is_changed or self.move_volumes():
                continue
            if wake_at_ms is None or wake_at_ms > ends_at_ms:
                return
            self.now_ms = wake_at_ms
        raise AssertionError("the cluster does not come to rest")


def random_node(rng: random.Random, number: int, hosts: int) -> c.RegisterNode:
    return c.RegisterNode(
        facts(
            f"n{number:02}",
            advertise=f"host-{number % hosts}",
            capacity=Resources(
                rng.choice((2000, 4000, 8000)), rng.choice((512, 1000, 4000)) * MIB, 1 << 33
            ),
            labels={"zone": rng.choice("abc"), "rack": rng.choice("12")},
            drivers={"process": DriverInfo("process", rng.random() > 0.1)},
            port_first=20000,
            port_last=20012,
        )
    )


def random_group(rng: random.Random, depends_on: tuple[str, ...] = ()) -> GroupSpec:
    zone, rack = "node.labels.zone", "node.labels.rack"
    count = rng.choice((0, 1, 1, 2, 3, 5, 9))
    return group(
        count=count,
        command=(rng.choice(("one", "two", "three")),),
        ports=rng.choice(PORTS),
        checks=rng.choice(((), (CHECK,))),
        mounts=rng.choice(((), (), (), (VOLUME,))),
        depends_on=depends_on,
        at_most_one=count <= 1 and rng.random() > 0.6,
        on_partition=rng.choice((OnPartition.KEEP, OnPartition.KEEP, OnPartition.STOP)),
        resources=Resources(
            rng.choice((0, 10, 100, 333, 1500)), rng.choice((1, 8, 64, 300)) * MIB, 0
        ),
        update=UpdatePolicy(
            parallelism=rng.choice((1, 2, 5)),
            min_healthy_ms=rng.choice((0, 9, 10_000)),
            order=rng.choice(list(UpdateOrder)),
            canaries=rng.choice((0, 0, 1, 2)),
        ),
        placement=Placement(
            policy=rng.choice([None, *PlacementPolicy]),
            spread_over=rng.choice(((), (), (zone,), (zone, rack))),
            max_per_node=rng.choice((0, 0, 0, 1, 2)),
            constraints=rng.choice(((), (), (Constraint(zone, Operator.NE, "a"),))),
            affinities=rng.choice(((), (Affinity(rack, Operator.EQ, "1", 50),))),
        ),
    )


def random_job(rng: random.Random) -> JobSpec:
    kind = rng.choice([JobType.SERVICE] * 5 + [JobType.BATCH, JobType.SYSTEM])
    groups = {"a": random_group(rng)}
    if rng.random() > 0.6:
        groups["b"] = random_group(rng, rng.choice(((), ("a",))))
    if kind is JobType.SERVICE and rng.random() > 0.7:
        name = rng.choice(sorted(groups))
        groups[name] = msgspec.structs.replace(groups[name], everywhere=True)
    number = rng.randrange(5)
    return job(f"{kind.value}-{number}", groups, type=kind, priority=rng.choice((10, 50, 90)))


def random_cluster(rng: random.Random) -> World:
    world = World("past")
    world.do(c.ChangeSettings(preemption=rng.random() > 0.5))
    nodes = rng.choice((2, 4, 9))
    hosts = rng.choice((nodes, nodes, nodes // 2))
    for number in range(nodes):
        world.do(random_node(rng, number, hosts))
    for _ in range(rng.randrange(14)):
        world.now_ms += rng.choice((10, 5_000, 60_000))
        node_id = rng.choice(sorted(world.state.nodes))
        match rng.randrange(12):
            case 0:
                status = rng.choice((NodeStatus.READY, NodeStatus.DOWN, NodeStatus.SUSPECT))
                world.do(c.SetNodeStatus(1, node_id, status))
            case 1:
                world.do(c.SetEligibility(node_id, rng.random() > 0.4))
            case 2:
                world.do(c.SetDrain(node_id, rng.choice((None, 0, 5_000))))
            case 3:
                running = [t for t in world.state.tasks.values() if t.state is TaskState.RUNNING]
                for task in sorted(running, key=lambda task: (task.name, task.created_at_ms)):
                    if rng.random() > 0.7:
                        state = rng.choice(("failed", "completed"))
                        world.report(task.id, state, task.attempt, exit_code=1, released=True)
            case 4:
                placed = [t for t in world.state.tasks.values() if t.state is TaskState.SCHEDULED]
                for task in sorted(placed, key=lambda task: (task.name, task.created_at_ms)):
                    world.report(task.id, "rejected", reason="image", released=True)
            case _:
                world.submit(random_job(rng))
        if rng.random() > 0.3:
            world.plan()
        if rng.random() > 0.3:
            world.work()
    if rng.random() > 0.3:
        world.settle()
    assert violations(world.state) == []
    return world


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
