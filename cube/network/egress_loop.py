"""Apply the egress rules to containers outside the cluster's network, and report refusals.

Containers inside that network are covered by the rules that network_loop applies.
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence

from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.job import DriverName
from cube.model.network.egress import Refused
from cube.model.task import Task
from cube.network.core.host_interface import Egress
from cube.network.core.plan import agent_ports

_BRIDGE_MODES = ("", "bridge", "default")

_log = logging.getLogger(__name__)


def is_on_bridge(state: ClusterState, task: Task) -> bool:
    """Return True if the task is a container that joins a bridge unless it gets an address."""
    group = state.group_of(task) if task.driver == DriverName.DOCKER else None
    return group is not None and group.docker.network_mode in _BRIDGE_MODES


class EgressLoop:
    """The loop that keeps the rules for the engine's bridges current, while a task is on one."""

    def __init__(self, node_id: NodeId, states: States, egress: Egress) -> None:
        self._node_id = node_id
        self._states = states
        self._egress = egress
        self._applied: object = None
        self._is_disturbed = False
        self._has_failed = False
        self._applying = asyncio.Lock()
        self._reading = asyncio.Lock()  # requests must not start any number of programs

    async def admit(self, task_id: TaskId) -> str:
        """Apply the rules before a container starts on a bridge, and return its MAC address."""
        await self._reconcile()
        try:
            return self._egress.mac_address(task_id)
        except Unavailable:  # the disk is full, which the start reports
            return ""

    async def run(self) -> None:
        """Follow the cluster's state, and restore the rules if another program removes them."""
        disturbed = asyncio.Event()

        async def repair() -> None:
            with self._egress.watch(disturbed.set):
                while await disturbed.wait():
                    disturbed.clear()
                    self._is_disturbed = True
                    await self._reconcile()

        async with asyncio.TaskGroup() as group:
            is_watching = False
            while True:
                state = self._states.state
                await self._reconcile()
                if self._applied is not None and not is_watching:
                    is_watching = True
                    _ = group.create_task(repair())
                await self._states.changed(state.index)

    async def _reconcile(self) -> None:
        """Apply the rules if they are needed. A host whose kernel rejects them still runs tasks."""
        async with self._applying:
            state = self._states.state
            on_bridges = {
                task.id: group.docker.metadata
                for task in state.tasks_of_node(self._node_id)
                if not (task.number or task.released)
                and is_on_bridge(state, task)
                and (group := state.group_of(task)) is not None
            }
            if not on_bridges:
                return
            users = frozenset(id_ for id_, is_allowed in on_bridges.items() if is_allowed)
            wanted = (agent_ports(state, self._node_id), users)
            is_in_doubt, self._is_disturbed = self._is_disturbed, False
            try:
                if wanted != self._applied or (is_in_doubt and not await self._egress.is_applied()):
                    self._applied = None
                    await self._egress.apply(*wanted)
                    self._applied = wanted
                    self._has_failed = False
            except Unavailable as error:
                if not self._has_failed:
                    _log.warning("egress_not_filtered cause=%s", error)
                self._applied = None
                self._has_failed = True

    async def refusals(self, tasks: Sequence[TaskId]) -> set[tuple[TaskId, Refused]]:
        """Return the refusals of these tasks in the last hour."""
        node = self._states.state.nodes.get(self._node_id)
        async with self._reading:
            with contextlib.suppress(Unavailable):
                return await self._egress.refusals(0 if node is None else node.number, tasks)
        return set()
