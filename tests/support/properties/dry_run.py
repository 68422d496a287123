"""Helpers for property/test_dry_run_properties.py, which other tests use too."""

import random
from typing import Any

import msgspec

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.deployment import DeploymentStatus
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
from cube.model.outcome import PlanApplied
from cube.model.resources import Resources
from cube.model.storage.operations import AdvanceVolumeOperation, OperationStep
from cube.model.task import Task
from cube.scheduler.plan import Scheduler
from cube.scheduler.precheck import draining_nodes
from cube.scheduler.volume_drains import next_move
from tests.support.builders import Machine, facts, group, job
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
