"""Replicate the log to a learner by polling a voter for new entries.

This is the loop around cube.cluster.core.following. It runs on every node, but voters normally get
their entries from the leader.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence

from cube.asyncutil.timeouts import within
from cube.cluster.core.following import PACE_MS, Result, Source, Sources, pace_ms_for
from cube.cluster.state_feed import StateFeed
from cube.model.cluster import nodes_by_member
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import GossipStatus
from cube.ports.clock import Clock
from cube.ports.cluster import LogRequest
from cube.ports.log import Log, LogPosition, RaftRole
from cube.ports.remote import NodeRemoved, Redirected, RemoteNodes
from cube.scheduler.liveness import heartbeat_stretch_of

# A voter answers a poll after this long even if it has no new entries, so that the polling node can
# detect a dead voter.
LONG_POLL_MS = 1_000
# In a large cluster, polls are stretched like heartbeats, up to the longest wait that voters grant.
STRETCH_MAX = 5
# how often to check whether this node should follow another node, and which one
POLL_INTERVAL_S = 0.25
# A voter that has a leader waits this many intervals, unless the log reports a change.
VOTER_INTERVALS = 20
# A voter that has had no leader for this long may have been removed from the cluster without being
# notified.
LEADERLESS_MS = 2_000

_log = logging.getLogger(__name__)


class LogFollower:
    """A loop that fetches log entries from another node.

    `source` is the HTTP address of the node being followed. It is None if no node responds, or if
    this node gets its entries directly from a leader.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        log: Log,
        feed: StateFeed,
        clock: Clock,
        remote: RemoteNodes,
        gossip_states: Callable[[], Mapping[NodeId, GossipStatus]],
        known_addresses: Callable[[], Sequence[str]],
        on_obstacle: Callable[[str], None] = lambda _: None,
        on_removed: Callable[[], None] = lambda: None,
        wants_lease: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the follower.

        `known_addresses` returns HTTP addresses to try in addition to those in the state. `on_obstacle`
        receives a message explaining why no node can be followed. `on_removed` is called, possibly
        more than once, when this node has been removed from the cluster. While `wants_lease`
        returns True, requests are not slowed down in a large cluster, because a lease counts only
        once its entry has arrived.
        """
        self._wants_lease = wants_lease
        self._stretch = 1  # of the next poll; the log has been told to expect it
        self._node_id = node_id
        self._log = log
        self._feed = feed
        self._clock = clock
        self._remote = remote
        self._gossip_states = gossip_states
        self._extra_addresses = known_addresses
        self._on_obstacle = on_obstacle
        self._on_removed = on_removed
        self._sources = Sources(node_id)
        self._next: LogPosition | None = None  # next log position to request from the source node
        self._has_more = False
        self._is_source_current = False
        self._cached_candidates: list[Source] = []
        self._candidates_expire_ms = 0
        self._leaderless_since_ms: int | None = None
        # The most recently logged cause of failure for each source node. Cleared when a source
        # responds.
        self._causes: dict[str, str] = {}
        # True if the latest report from another node says that this node was removed from the
        # cluster
        self._is_removed = False
        self.source: str | None = None
        self._status_changed = asyncio.Event()
        log.watch(lambda _status: self._status_changed.set())

    async def run(self) -> None:
        while True:
            choice = None
            if self._must_follow():
                is_awaited = self._has_more or self._log.is_awaited()
                now_ms = self._clock.monotonic_ms()
                is_fetching_snapshot = self._next is not None and self._next.snapshot > 0
                choice = self._sources.choose(
                    self._candidates(now_ms),
                    now_ms,
                    is_awaited=is_awaited,
                    keep=self.source if is_fetching_snapshot else None,
                    pace_ms=self._pace_ms(),
                )
            if choice is None:
                self.source = self._next = None
                await self._rest()
            elif choice.at_ms > self._clock.monotonic_ms():
                await self._pause(choice.at_ms)
            else:
                await self._fetch_from(choice.address)

    def _pace_ms(self) -> int:
        return PACE_MS if self._wants_lease() else pace_ms_for(len(self._feed.state.nodes))

    def _next_stretch(self) -> int:
        if self._wants_lease():
            return 1
        return min(heartbeat_stretch_of(self._feed.state, self._node_id), STRETCH_MAX)

    async def _rest(self) -> None:
        """Wait until this node may have a reason to follow another node."""
        self._status_changed.clear()
        status = self._log.status()
        if status.role is not RaftRole.LEARNER and status.leader is not None and not status.fault:
            await within(VOTER_INTERVALS * POLL_INTERVAL_S, self._status_changed.wait())
        else:
            await asyncio.sleep(POLL_INTERVAL_S)

    def _must_follow(self) -> bool:
        status = self._log.status()
        if status.fault or status.role is RaftRole.LEADER:
            return False
        if status.role is RaftRole.LEARNER:
            return True
        now_ms = self._clock.monotonic_ms()
        if status.leader is not None:
            self._leaderless_since_ms = None
        elif self._leaderless_since_ms is None:
            self._leaderless_since_ms = now_ms
        since_ms = self._leaderless_since_ms
        return since_ms is not None and now_ms - since_ms >= LEADERLESS_MS

    def _candidates(self, now_ms: int) -> list[Source]:
        """Return the nodes that this node could fetch log entries from.

        The result is cached briefly to avoid scanning all nodes on every call. While a voter is
        responding, only voters are returned, because they rank before all other nodes.
        """
        if now_ms < self._candidates_expire_ms:
            return self._cached_candidates
        self._candidates_expire_ms = now_ms + round(POLL_INTERVAL_S * 1000)
        status = self._log.status()
        voters = {voter.address for voter in status.voters}
        states = self._gossip_states()
        sources: dict[str, Source] = {}
        nodes = self._feed.state.nodes
        by_member = nodes_by_member(nodes)
        voter_nodes = [node for voter in sorted(voters) for node in by_member.get(voter, ())]
        follows_voter = self._is_source_current and any(
            node.facts.http_address == self.source for node in voter_nodes
        )
        for node in voter_nodes if follows_voter else nodes.values():
            if node.id != self._node_id:
                sources[node.facts.http_address] = Source(
                    node.facts.http_address,
                    is_alive=states.get(node.id, GossipStatus.ALIVE) is GossipStatus.ALIVE,
                    is_leader=node.facts.member == status.leader,
                    is_voter=node.facts.member in voters,
                )
        for address in () if follows_voter else self._extra_addresses():
            sources.setdefault(address, Source(address, is_voter=False))
        self._cached_candidates = list(sources.values())
        return self._cached_candidates

    async def _pause(self, until_ms: int) -> None:
        """Sleep until `until_ms`, or until there may be a reason to choose a source again."""
        pause_s = min((until_ms - self._clock.monotonic_ms()) / 1000, POLL_INTERVAL_S)
        if self._log.is_awaited():
            await asyncio.sleep(pause_s)
        else:
            await within(pause_s, self._log.until_awaited())

    async def _poll(self, address: str, position: LogPosition) -> bytes:
        """Return a source's answer. May raise Unavailable or Redirected.

        A stretched poll would hide a dead source for longer than a write may take. It is therefore
        replaced by a short poll if it leaves a local caller waiting.
        """

        async def ask(stretch: int) -> bytes:
            request = LogRequest(
                node_id=self._node_id,
                was_member=self._node_id in self._feed.state.nodes,
                position=position,
                wait_ms=stretch * LONG_POLL_MS,
            )
            return await self._remote.log(address, request)

        async def lose_patience() -> None:
            await self._log.until_awaited()
            await asyncio.sleep(LONG_POLL_MS / 1000)

        if self._stretch > 1 and not self._log.is_awaited():
            poll = asyncio.create_task(ask(self._stretch))
            patience = asyncio.create_task(lose_patience())
            try:
                await asyncio.wait((poll, patience), return_when=asyncio.FIRST_COMPLETED)
            finally:
                patience.cancel()
                is_abandoned = poll.cancel()
            if not is_abandoned:
                return poll.result()
        return await ask(1)

    async def _fetch_from(self, address: str) -> None:
        position = self._log.position()
        next_position = self._next
        if (
            address == self.source
            and next_position is not None
            and next_position.index == position.index
        ):
            position = next_position
        self._has_more = False
        try:
            answer = await self._poll(address, position)
            self._stretch = self._next_stretch()
            taken = await self._log.take(address, answer, self._stretch)
        except Redirected as redirect:
            self._sources.on_redirect(address, redirect.leader, self._clock.monotonic_ms())
            self._drop_source(address, "")
        except (Unavailable, BadPacket) as error:
            self._sources.on_result(address, Result.FAILED, self._clock.monotonic_ms())
            is_removed = isinstance(error, NodeRemoved)
            self._drop_source(address, "" if is_removed and self._is_removed else str(error))
            # The removal is reported in every response from every node, so log it only once.
            if is_removed:
                self._is_removed = True
                self._on_removed()
        else:
            result = Result.FINE if taken.is_current else Result.STALE
            self._sources.on_result(address, result, self._clock.monotonic_ms())
            self._next = taken.next
            self._has_more = taken.is_more
            self._is_source_current = taken.is_current
            self._is_removed = False
            if self.source != address:
                _log.info("following source=%s index=%d", address, taken.next.index)
                self.source = address
                self._causes.clear()

    def _drop_source(self, address: str, cause: str) -> None:
        if self.source == address:
            self.source = self._next = None
        if cause and cause != self._causes.get(address):
            _log.warning("follow_failed source=%s cause=%s", address, cause)
            self._causes[address] = cause
            self._on_obstacle(f"following the log: {cause}")
