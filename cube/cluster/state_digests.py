"""Compute the digest of this node's state and, on the leader, compare all nodes' digests.

With 100,000 tasks, a digest takes 1.6 s of CPU time, split into short time slices (see
`scripts/bench snapshot`). A new node that copies its state from a diverged node reports the same
digest, and therefore counts as another node that agrees with the diverged state.
"""

import asyncio
import time
from collections.abc import Collection

from cube.cluster.state_feed import StateFeed
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.statemachine.content import content_digest
from cube.statemachine.divergence import Judged, StateDigest, Verdict, compare_digests

# Pause between slices so that the Raft thread and the event loop can get the GIL.
PAUSE_S = 0.0005
# Idle time between digests, as a multiple of the previous digest's duration. Without this pause, a
# busy cluster with a million tasks would be hashing constantly. This node reports no digest for
# milestones that it skips.
REST_RATIO = 20


def pause() -> None:
    time.sleep(PAUSE_S)


class StateDigests:
    """A tracker of state digests that detects diverged replicas (ports.remote.ComparedState).

    `finding` is the leader's verdict on whether this node's state matches that of most voters.
    `leader` is the leader's HTTP address, or empty if this node is the leader.
    """

    def __init__(self, node_id: NodeId, feed: StateFeed, clock: Clock) -> None:
        self._node_id = node_id
        self._feed = feed
        self._clock = clock
        self._own: StateDigest | None = None
        self._next_ms = 0  # earliest time at which the next digest computation may start
        self._restored = 0  # value of StateFeed.restored when `_own` was computed
        self._finding = Judged()
        self.leader = ""
        # The following attributes are used only while this node is the leader.
        self._reported: dict[NodeId, StateDigest] | None = None
        self._since_ms = 0  # when this node became leader or last computed its own digest
        self._verdicts: dict[NodeId, Judged] = {}

    async def hash_if_due(self) -> None:
        """Hash the newest Milestone (a state saved for comparison) if a new digest is due.

        This may take several seconds.
        """
        now_ms = self._clock.monotonic_ms()
        if not self._feed.milestones or now_ms < self._next_ms:
            return
        restored = self._feed.restored
        try:
            milestone = self._feed.milestones.pop()
        except IndexError:  # loading a snapshot has just cleared the milestones
            return
        digest = await asyncio.to_thread(content_digest, milestone.state, pause)
        self._own = StateDigest(milestone.at, digest)
        self._restored = restored
        self._since_ms = self._clock.monotonic_ms()
        self._next_ms = self._since_ms + REST_RATIO * (self._since_ms - now_ms)

    def own_digest(self) -> StateDigest | None:
        """Return the digest of this node's current state, or None if it is not computed yet."""
        return self._own if self._restored == self._feed.restored else None

    def record_verdict(self, leader: str, finding: Judged) -> None:
        self.leader = leader
        self._finding = finding

    @property
    def finding(self) -> Judged:
        own = self.own_digest()
        return self._finding if own is not None and own.index == self._finding.index else Judged()

    # Methods used on the leader

    def compare(self, voters: Collection[str]) -> None:
        """Compare the nodes' digests and record which nodes' states have diverged.

        `voters` holds Raft member names.
        """
        if self._reported is None:
            self._reported = {}
            self._verdicts = {}
            self._since_ms = self._clock.monotonic_ms()
        own = self.own_digest()
        if own is None:
            return
        nodes = self._feed.state.nodes
        self._reported = {id_: digest for id_, digest in self._reported.items() if id_ in nodes}
        self._reported[self._node_id] = own
        ids = [id_ for id_, node in nodes.items() if node.facts.member in voters]
        waited_ms = self._clock.monotonic_ms() - self._since_ms
        verdicts = compare_digests(self._node_id, ids, self._reported, waited_ms)
        # a single node cannot diverge, and any node with a different state has left the cluster
        if len(nodes) == 1:
            verdicts = {self._node_id: Verdict.SAME}
        self._verdicts = {id_: Judged(own.index, verdict) for id_, verdict in verdicts.items()}
        self.record_verdict("", self._verdicts.get(self._node_id, Judged()))

    def record_digest(self, node_id: NodeId, digest: StateDigest | None) -> Judged | None:
        """Record a node's digest and return the latest verdict on whether its state has diverged.

        Return None if this node is not the leader. See ports.cluster.Peers.check_state_digest.
        """
        if self._reported is None:
            return None
        if digest is not None:
            self._reported[node_id] = digest
        return self._verdicts.get(node_id, Judged())

    def end(self) -> None:
        """Stop comparing state digests. Called when another node is the leader."""
        self._reported = None
