"""A manually driven state machine whose nodes belong to the overlay network for tasks."""

from typing import Any

from cube.model import commands as c
from cube.model.cluster import NodeFacts
from cube.model.ids import NodeId
from cube.model.job import DriverName, GroupSpec, PortSpec
from cube.model.network.addressing import RANGES, Mesh, MeshKind, NetworkSettings
from cube.model.resources import Resources
from cube.model.task import Task
from cube.network.core.plan import plan
from cube.network.core.values import NodeNetwork, Service
from tests.support.builders import GIB, Machine, facts, group

RANGE = RANGES[0]
ON = NetworkSettings(enabled=True, range=RANGE)
SQL = PortSpec(target=5432)


def mesh_facts(name: str, **changes: Any) -> NodeFacts:
    mesh = Mesh(MeshKind.KERNEL, f"key-{name}", 7703, 1420)
    capacity = Resources(1_000_000, 1000 * GIB, 1000 * GIB)
    return facts(name, **({"mesh": mesh, "capacity": capacity} | changes))


def container(**changes: Any) -> GroupSpec:
    values = {"driver": DriverName.DOCKER, "image": "image", "command": ()}
    return group(**(values | changes))


class MeshCluster(Machine):
    """A Machine with the task network enabled. Nodes are numbered in the order given."""

    def __init__(self, *nodes: str | NodeFacts, settings: NetworkSettings = ON) -> None:
        super().__init__()
        self.do(c.ChangeSettings(network=settings))
        for node in nodes:
            self.do(c.RegisterNode(mesh_facts(node) if isinstance(node, str) else node))

    def run(self, job: str, group_name: str, *nodes: str, state: str = "running") -> list[Task]:
        """Place one task on each of the nodes, with slots numbered from 0, and return the tasks."""
        placed = self.assign(job, group_name, range(len(nodes)), *nodes)
        return placed if state == "scheduled" else [self.report(task, state) for task in placed]

    def plan(self, node: str, *suspects: str) -> NodeNetwork:
        """Return the network configuration computed for a node, which must be in the task network."""
        found = self.maybe_plan(node, *suspects)
        assert found is not None
        return found

    def maybe_plan(self, node: str, *suspects: str) -> NodeNetwork | None:
        return plan(
            self.state, NodeId(f"id-{node}"), frozenset(NodeId(f"id-{n}") for n in suspects)
        )

    def service(self, node: str, job: str, group_name: str, *suspects: str) -> Service:
        found = [
            service
            for service in self.plan(node, *suspects).services
            if (service.job, service.group) == (job, group_name)
        ]
        return found[0]


def address(task: Task, node_number: int) -> str:
    return f"10.212.{node_number}.{task.number}"
