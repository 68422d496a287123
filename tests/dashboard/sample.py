"""Sample clusters for dashboard tests, built on the real state machine and scheduler.

Simulated nodes run their tasks. A special task command makes a task fail instead. Time is advanced
manually.
"""

import random

from cube.jobfile.read import parse_tree
from cube.manager.dry_run import Foreseeable
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.dry_run import DryRun
from cube.model.diagnostics.explain import Explanation
from cube.model.launch import DriverInfo
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.resources import Resources
from cube.model.task import Task
from cube.scheduler.why import explain as why
from tests.fakes.cluster import FakeCluster
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import node_facts

GIB = 1 << 30
FAILS = "fails"  # A task with this command exits with code 1.
ATTEMPTS = 4
SLOW = "slow"  # A task with this command runs but is unhealthy.


class Sample(Cluster):
    """A simulated cluster with a given number of nodes in each zone."""

    def __init__(self, zones: dict[str, int], cores: int = 8, memory: int = 32 * GIB) -> None:
        super().__init__()
        at = 0
        for zone, count in zones.items():
            for number in range(1, count + 1):
                at += 1
                facts = node_facts(
                    f"{zone[:3]}-{number}",
                    at,
                    advertise=f"10.0.{at // 250}.{at % 250 + 1}",
                    capacity=Resources(cores * 1000, memory, 400 * GIB),
                    labels={"zone": zone},
                    drivers={"docker": DriverInfo("docker", True, "", {"version": "29.1"})},
                )
                self.do(c.RegisterNode(facts))

    def run(self, name: str, type_: str = "service", **groups: dict[str, object]) -> None:
        common: dict[str, object] = {"driver": "docker", "image": f"example/{name}:1.0"}
        trees = {group: common | tree for group, tree in groups.items()}
        self.submit(parse_tree({"name": name, "type": type_, "groups": trees}))

    def settle(self, seconds: float = 0) -> None:
        """Advance the clock and run the cluster until no work is left."""
        self.now_ms += round(seconds * 1000)
        super().settle()
        if seconds:  # Let the minimum healthy time elapse.
            self.now_ms += 60_000
            super().settle()

    def advance_task(self, task: Task) -> None:
        group = self.state.group_of(task)
        command = () if group is None else group.command
        if task.ended or self.state.nodes[task.node_id].status is NodeStatus.DOWN:
            return
        if task.desired is not Desired.RUN or command not in ((FAILS,), (SLOW,)):
            super().advance_task(task)
        elif command == (SLOW,):
            if task.health is not Health.UNHEALTHY:
                message = "GET :80/ answered 503"
                self.report(task, "running", health=Health.UNHEALTHY, message=message)
        elif task.attempt < ATTEMPTS:
            if task.state is TaskState.SCHEDULED:
                self.report(task, "running")
            cause = "exited with code 1"
            message = f"{cause}; restarting in 10s (attempt {task.attempt + 1})"
            self.report(
                task,
                "pending",
                task.attempt + 1,
                exit_code=1,
                reason="exited",
                message=message,
                cause=cause,
            )


class ExplainingCluster(FakeCluster):
    """A fake cluster that answers `cube why` queries as a real agent does.

    If the `injected_error` attribute is set to an error to simulate a failure, dry runs also raise
    that error.
    """

    async def dry_run(self, state: ClusterState, body: Foreseeable) -> DryRun:
        if self.injected_error is not None:
            raise self.injected_error
        return await super().dry_run(state, body)

    def explain(self, state: ClusterState, job: str) -> list[Explanation]:
        return why.explain(state, state.now_ms, job)


def web(count: int = 2, **more: object) -> dict[str, object]:
    """Return the spec of a group with an HTTP port and a health check."""
    return {
        "count": count,
        "resources": {"cpu": 0.25, "memory": 256 << 20},
        "ports": {"http": {"target": 80}},
        "checks": [{"name": "http", "type": "http", "port": "http", "path": "/healthz"}],
        **more,
    }


def calm() -> Sample:
    """Return a healthy, idle three-node cluster, which is what users typically see."""
    world = Sample({"office": 3})
    world.run("blog", web=web(2), db={"resources": {"memory": GIB}})
    world.run("shop", web=web(3), cache={})
    world.settle(60)
    return world


def busy() -> Sample:
    """Return a cluster with a crash loop, unhealthy tasks, a dead node and unplaceable tasks."""
    world = Sample({"frankfurt": 3, "amsterdam": 3})
    world.run("shop", web=web(6), worker={"count": 3})
    world.run("api", web=web(3))
    world.run("blog", web=web(2, command=[SLOW]))
    world.settle(3600)
    world.run("mail", relay={"command": [FAILS]})
    world.run("search", index={"count": 3, "resources": {"memory": 40 * GIB}})
    world.settle(60)
    world.down("ams-3")
    world.settle(10)
    return world


def large(nodes: int = 200, tasks: int = 5000) -> Sample:
    zones = ("frankfurt", "amsterdam", "paris", "warsaw")
    world = Sample({zone: nodes // len(zones) for zone in zones}, cores=32, memory=128 * GIB)
    jobs = 100
    for number in range(jobs):
        world.run(f"job-{number:02}", web=web(tasks // jobs))
    world.settle(600)
    return world


def flap_health(world: Sample, rng: random.Random, changes: int) -> None:
    """Make random tasks unhealthy, or healthy again."""
    for task in rng.sample(list(world.state.tasks.values()), changes):
        is_healthy = task.health is Health.HEALTHY
        health = Health.UNHEALTHY if is_healthy and rng.random() < 0.2 else Health.HEALTHY
        world.report(
            task, TaskState.RUNNING, health=health, message="" if is_healthy else "timed out"
        )
