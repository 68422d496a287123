"""The digest of this node's state, and the leader's comparison of all nodes' digests.

For 100,000 tasks a digest takes 1.6 s of processor time, in small slices (`scripts/bench snapshot`). A new
node that got its state from a wrong one votes with it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection

from cube.cluster.state_feed import StateFeed
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.statemachine.content import content_digest
from cube.statemachine.divergence import Judged, StateDigest, Verdict, judge

# Between two slices: the Raft thread and the event loop wait for the interpreter.
PAUSE_S = 0.0005
# Between two digests, in the time that one took: with a million tasks and a busy log they would never end.
# A milestone that is passed over is one that this node tells nothing of.
REST_RATIO = 20


def pause() -> None:
    time.sleep(PAUSE_S)


class StateDigests:
    """ports.remote.ComparedState. `judged` is the leader's word on this node's state; `leader` its HTTP
    address, empty: this node."""

    def __init__(self, node_id: NodeId, feed: StateFeed, clock: Clock) -> None:
        self._node_id = node_id
        self._feed = feed
        self._clock = clock
        self._own: StateDigest | None = None
        self._next_ms = 0  # no digest is begun before
        self._restored = 0  # StateFeed.restored when the state was that of `_own`
        self._judged = Judged()
        self.leader = ""
        # While this node leads
        self._told: dict[NodeId, StateDigest] | None = None
        self._since_ms = 0  # it leads, and has its own newest digest
        self._verdicts: dict[NodeId, Judged] = {}

    async def look(self) -> None:
        """The digest is that of the newest milestone, some seconds later."""
        now_ms = self._clock.monotonic_ms()
        if not self._feed.milestones or now_ms < self._next_ms:
            return
        restored = self._feed.restored
        try:
            milestone = self._feed.milestones.pop()
        except IndexError:  # a snapshot was loaded just now
            return
        digest = await asyncio.to_thread(content_digest, milestone.state, pause)
        self._own, self._restored = StateDigest(milestone.at, digest), restored
        self._since_ms = self._clock.monotonic_ms()
        self._next_ms = self._since_ms + REST_RATIO * (self._since_ms - now_ms)

    def own_digest(self) -> StateDigest | None:
        """None: none yet, or the state has been replaced since."""
        return self._own if self._restored == self._feed.restored else None

    def tell(self, leader: str, judged: Judged) -> None:
        self.leader, self._judged = leader, judged

    @property
    def judged(self) -> Judged:
        own = self.own_digest()
        return self._judged if own is not None and own.index == self._judged.index else Judged()

    # On the leader

    def compare(self, voters: Collection[str]) -> None:
        """`voters`: their names in the log."""
        if self._told is None:
            self._told, self._verdicts = {}, {}
            self._since_ms = self._clock.monotonic_ms()
        own = self.own_digest()
        if own is None:
            return
        nodes = self._feed.state.nodes
        self._told = {id_: told for id_, told in self._told.items() if id_ in nodes}
        self._told[self._node_id] = own
        ids = [id_ for id_, node in nodes.items() if node.facts.member in voters]
        waited_ms = self._clock.monotonic_ms() - self._since_ms
        found = judge(self._node_id, ids, self._told, waited_ms)
        if len(nodes) == 1:  # the one that had another state was removed
            found = {self._node_id: Verdict.SAME}
        self._verdicts = {id_: Judged(own.index, verdict) for id_, verdict in found.items()}
        self.tell("", self._verdicts.get(self._node_id, Judged()))

    def hear(self, node_id: NodeId, told: StateDigest | None) -> Judged | None:
        """See ports.cluster.Peers.judge_state."""
        if self._told is None:
            return None
        if told is not None:
            self._told[node_id] = told
        return self._verdicts.get(node_id, Judged())

    def end(self) -> None:
        """Another node leads."""
        self._told = None
