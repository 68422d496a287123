"""Helpers for unit/trust/test_ca_rotation_loops.py, which other tests use too."""

import asyncio
from collections import Counter

from cube.model import commands as c
from cube.model.cluster import Node
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import Proposed
from cube.trust.joining.keyring import rotation_step
from tests.fakes.rotation_world import Member, World
from tests.support.virtual_time import VirtualClock


class Loops:
    """The running CA rotation loops of every node in a World.

    `handed` records a (sender, receiver) pair for each key transfer.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.handed: list[tuple[str, str]] = []
        self.proposed: Counter[str] = Counter()
        self.fails = 0  # number of upcoming proposals that fail with OutcomeUnknown
        self.tasks = [
            asyncio.create_task(run(node))
            for node in world.nodes.values()
            for run in (self._live, self._lead)
        ]

    async def _live(self, node: Member) -> None:
        while True:
            await asyncio.sleep(0.2)
            if node.name != self.world.down:
                node.catch_up()
                node.follow()
                node.register()
                self.world.check()

    async def _lead(self, node: Member) -> None:
        node.rotations._clock = VirtualClock()

        async def hand(to: Node, key: bytes) -> None:
            if self.world.down in (node.name, to.name):
                raise Unavailable("no answer")
            self.world.nodes[to.name].rotations.take(key)
            self.handed.append((node.name, to.name))

        async def propose(body: c.Body) -> Proposed:
            self.proposed[type(body).__name__] += 1
            if self.fails:
                self.fails -= 1
                raise OutcomeUnknown("no answer")
            return Proposed(self.world.commit(body), len(self.world.states))

        await node.rotations.lead(lambda: NodeId(f"id-{self.world.leader}"), hand, propose)

    async def gossip(self) -> None:
        """Advance the gossip key rotation until the newest key is in use and no other key remains."""
        while True:
            await asyncio.sleep(1)
            step = rotation_step(self.world.state.trust, [len(self.world.states)])
            if step is not None:
                self.world.commit(step)

    async def until_done(self, seconds: float) -> None:
        gossip = asyncio.create_task(self.gossip())
        async with asyncio.timeout(seconds):
            while self.world.state.trust.rotation is not None:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.1)
        gossip.cancel()


def begin_rotation(world: World, name: str) -> None:
    node = world.nodes[name]
    node.catch_up()
    world.commit(node.tokens.new_ca("theft"))
