"""Probe the tasks of the nodes whose agents are silent. See cube.scheduler.signs_of_life."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from cube.data.protection.failovers import is_gone
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.lifecycle import GossipStatus
from cube.ports.clock import Clock
from cube.scheduler.liveness import heartbeat_stretch
from cube.scheduler.signs_of_life import Probe, SignOfLife, next_sign, probes_of

ROUND_S = 1.0  # also how long a task has to answer
NODES_MAX = 8  # in each round; if more are silent, the cause is unlikely to be their agents

# Returns True if the probe is answered within the given number of seconds.
SendProbe = Callable[[Probe, float], Awaitable[bool]]


class TaskProbes:
    """A loop that runs on every node, and sends nothing while gossip hears from all agents.

    `signs` has the silent nodes whose tasks have answered since their agents were last heard.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        state: Callable[[], ClusterState],
        gossip_states: Callable[[], Mapping[NodeId, GossipStatus]],
        is_leader: Callable[[], bool],
        clock: Clock,
        send: SendProbe,
    ) -> None:
        self._node_id = node_id
        self._state = state
        self._gossip_states = gossip_states
        self._is_leader = is_leader
        self._clock = clock
        self._send = send
        self.signs: Mapping[NodeId, SignOfLife] = {}

    def serving_states(self) -> Mapping[NodeId, GossipStatus]:
        """Return the gossip states, but with each node alive whose tasks all answer."""
        answering = [node_id for node_id, sign in self.signs.items() if sign.is_complete]
        states = self._gossip_states()
        return {**states, **dict.fromkeys(answering, GossipStatus.ALIVE)} if answering else states

    async def run(self) -> None:
        now_s = asyncio.get_running_loop().time
        while True:
            state = self._state()
            began_s = now_s()
            silent = self._silent_nodes(state)
            signs = await asyncio.gather(*(self._probe(state, node_id) for node_id in silent))
            self.signs = {id_: sign for id_, sign in zip(silent, signs, strict=True) if sign}
            # In a large cluster, the silent host would otherwise be flooded.
            stretch = 1 if self._is_leader() else heartbeat_stretch(state)
            await asyncio.sleep(began_s + stretch * ROUND_S - now_s())

    def _silent_nodes(self, state: ClusterState) -> list[NodeId]:
        if self._node_id not in state.nodes:
            return []
        silent = (
            node_id
            for node_id, status in self._gossip_states().items()
            if status is not GossipStatus.ALIVE and not is_gone(state, node_id)
        )
        return sorted(silent)[:NODES_MAX]

    async def _probe(self, state: ClusterState, node_id: NodeId) -> SignOfLife | None:
        probes = probes_of(state, state.nodes[self._node_id], state.nodes[node_id])
        sent_ms = self._clock.monotonic_ms()
        answers = await asyncio.gather(*(self._send(probe, ROUND_S) for probe in probes))
        return next_sign(self.signs.get(node_id), list(zip(probes, answers, strict=True)), sent_ms)
