"""The gossip state machine, which tracks which members are alive.

Inputs are method calls, outputs are effects, and the time is passed as an argument. The machine
knows nothing about sockets, clocks, keys or the contents of meta and stats. It is not thread-safe.
See DESIGN.md for the differences from the papers.

Sources: SWIM (Das et al. 2002), Lifeguard (Dadgar et al. 2017) and memberlist's state.go:pushPull.
"""

import math
from collections.abc import Iterable

from cube.gossip.effects import Effect
from cube.gossip.failure_detector import FailureDetector
from cube.gossip.health import LocalHealth
from cube.gossip.member import (
    ADDRESS_CHARS_MAX,
    META_BYTES_MAX,
    NODE_ID_CHARS_MAX,
    STATS_BYTES_MAX,
    Member,
    MemberState,
)
from cube.gossip.outbox import Outbox
from cube.gossip.packets import Ack, Gossip, Nack, Packet, Ping, PingRequest, Sync
from cube.gossip.randomness import RandomSource
from cube.gossip.roster import Roster
from cube.gossip.rumours import RumourQueue
from cube.gossip.settings import GossipSettings
from cube.model.ids import NodeId

# Maximum number of seed addresses to retry until they respond. Additional addresses are dropped.
SEEDS_MAX = 64
LEAVE_FANOUT = 10  # number of members that a leaving node notifies directly
# above this cluster size, full syncs become less frequent each time the cluster doubles
SYNC_SCALE_FROM = 32
# In a larger cluster, some member always has new statistics, so gossip rounds for them would never
# stop. There, statistics only fill the spare space of probes and their answers, and a member with
# poor health gossips less often.
SMALL_CLUSTER_MAX = 20
IDLE_MS = 60_000  # tick interval while the gossip state machine is idle


class Swim:
    """One node's view of the cluster.

    `boot_incarnation` must be positive and higher than in earlier runs of the same node. The
    wall-clock time in ms is a suitable value. If the value is too low, the node increases it when
    it hears about its earlier incarnation.
    """

    def __init__(
        self,
        *,
        settings: GossipSettings,
        self_id: NodeId,
        address: str,
        meta: bytes,
        boot_incarnation: int,
        rng: RandomSource,
    ) -> None:
        assert 0 < len(self_id) <= NODE_ID_CHARS_MAX
        assert 0 < len(address) <= ADDRESS_CHARS_MAX
        assert len(meta) <= META_BYTES_MAX
        assert boot_incarnation > 0
        me = Member(
            self_id,
            address,
            boot_incarnation,
            meta_version=boot_incarnation,
            meta=meta,
            stats_version=boot_incarnation,
        )
        self.settings = settings
        self._rng = rng
        self._health = LocalHealth(settings.health_max)
        self._rumours = RumourQueue(settings)
        self._roster = Roster(settings, me, self._rumours, self._health)
        self._outbox = Outbox(self._roster, self._rumours)
        self._prober = FailureDetector(
            settings=settings,
            roster=self._roster,
            outbox=self._outbox,
            health=self._health,
            rng=rng,
        )
        self._seeds: list[str] = []
        self._attempts = 0
        self._last_tick_ms: int | None = None
        self._planned_ms = 0  # next_tick_ms as it was at the end of the last tick
        self._gossip_ms = 0
        self._sync_ms = 0
        self._reconnect_ms = 0
        self._unknown_sender_sync_ms = 0

    @property
    def next_tick_ms(self) -> int:
        """Return the next time at which on_tick() has work to do, or 0 before the first tick.

        Any input can change this time. Ticking early or more often is harmless.
        """
        if self._last_tick_ms is None:
            return 0
        times = [self._last_tick_ms + IDLE_MS]
        if self.has_pending_rumours:
            times.append(self._gossip_ms)
        if not self.has_left:
            others = (self._prober.next_tick_ms(), self._roster.next_expiry_ms())
            times += [time_ms for time_ms in others if time_ms is not None]
            if self._roster.live_count() > 1:
                times.append(self._sync_ms)
            # This runs for every packet, so it must not scan all members as _unreached() does.
            if self._seeds or self._roster.dead():
                times.append(self._reconnect_ms)
        return max(min(times), self._last_tick_ms + self.settings.tick_ms)

    @property
    def has_left(self) -> bool:
        return self._roster.me.state is MemberState.LEFT

    @property
    def has_pending_rumours(self) -> bool:
        """Return True if rumours are waiting to be sent in a gossip round.

        A node that is leaving should wait until they have been sent.
        """
        if self.live_count > SMALL_CLUSTER_MAX:
            return self._rumours.has_life
        return bool(self._rumours)

    @property
    def live_count(self) -> int:
        """Return the number of alive and suspect members, including this node."""
        return self._roster.live_count()

    @property
    def health_score(self) -> int:
        """Return the local health score, from 0 (healthy) to settings.health_max."""
        return self._health.score

    @property
    def me(self) -> Member:
        return self._roster.me

    def members(self) -> tuple[Member, ...]:
        """Return all known members sorted by id, including this node and dead or departed ones."""
        return tuple(sorted(self._roster.members.values(), key=lambda member: member.node_id))

    def states(self) -> dict[NodeId, MemberState]:
        """Return the state of each known member, in no particular order."""
        return {node_id: member.state for node_id, member in self._roster.members.items()}

    def member(self, node_id: NodeId) -> Member | None:
        return self._roster.members.get(node_id)

    def on_tick(self, now_ms: int) -> list[Effect]:
        """Run all timers that are due."""
        # An input can make a timer due in the past, which does not mean that this tick is late.
        late_ms = now_ms - max(self._planned_ms, self.next_tick_ms)
        if self._last_tick_ms is None:
            self._start_timers(now_ms)
        elif late_ms >= self.settings.pause_ms:
            # This node was paused (e.g. by SIGSTOP or suspend), so its peers' silence means
            # nothing.
            self._roster.postpone(late_ms)
            self._prober.restart(now_ms)
            self._health.worsen()
        if not self.has_left:
            self._roster.expire(now_ms)
            self._prober.on_tick(now_ms)
            self._sync_if_due(now_ms)
            self._reconnect_if_due(now_ms)
        self._gossip_if_due(now_ms)
        self._last_tick_ms = now_ms
        self._planned_ms = self.next_tick_ms
        return self._outbox.drain()

    def on_packet(self, now_ms: int, sender: str, packet: Packet) -> list[Effect]:
        """Handle a datagram from the socket address `sender`."""
        self._prober.on_heard(now_ms, packet.source)
        if not isinstance(packet, Sync):
            self._roster.apply_rumours(now_ms, packet.rumours)
        match packet:
            case Ping():
                self._prober.on_ping(sender, packet)
            case Ack():
                self._prober.on_ack(packet)
            case PingRequest():
                self._prober.on_ping_request(now_ms, sender, packet)
            case Nack():
                self._prober.on_nack(packet)
            case Gossip() | Sync():
                pass  # rumours were handled above, and Sync is not valid in a datagram
        self._sync_with_unknown_sender(now_ms, sender, packet.source)
        return self._outbox.drain()

    def on_exchange(
        self, now_ms: int, sender: str, request: Packet
    ) -> tuple[Packet | None, list[Effect]]:
        """Handle a peer's request over the reliable transport.

        Return the response, or None if there is none, together with the effects.
        """
        answer: Packet | None = None
        match request:
            case Sync():
                self._roster.compare(now_ms, request.source, request.members)
                answer = self._table()
            case Ping():
                self._roster.apply_rumours(now_ms, request.rumours)
                if request.target == self._roster.self_id:
                    answer = Ack(self._roster.self_id, request.sequence)
            case Ack() | PingRequest() | Nack() | Gossip():
                pass
        return answer, self._outbox.drain()

    def on_answer(self, now_ms: int, address: str, answer: Packet) -> list[Effect]:
        """Handle the response to an Exchange request.

        Missing responses are handled by the timers.
        """
        match answer:
            case Sync():
                if address in self._seeds:
                    # the seed is now a known member, or has turned out to be this node
                    self._seeds.remove(address)
                self._attempts = 0
                self._roster.compare(now_ms, answer.source, answer.members)
                reached = self._reached()
                self._seeds = [seed for seed in self._seeds if seed not in reached]
            case Ack():
                self._roster.apply_rumours(now_ms, answer.rumours)
                self._prober.on_ack(answer)
            case Ping() | PingRequest() | Nack() | Gossip():
                pass
        return self._outbox.drain()

    def on_join(self, now_ms: int, seeds: Iterable[str]) -> list[Effect]:
        """Request the member list from each seed address, retrying until the node there responds."""
        for seed in seeds:
            is_wanted = seed not in self._seeds and seed != self._roster.me.address
            if is_wanted and len(self._seeds) < SEEDS_MAX:
                self._seeds.append(seed)
                self._request_sync(seed)
        self._attempts = 0
        self._reconnect_ms = now_ms + self.settings.probe_ms
        return self._outbox.drain()

    def set_meta(self, now_ms: int, meta: bytes) -> list[Effect]:
        """Update this node's metadata and spread it to all members."""
        assert len(meta) <= META_BYTES_MAX
        self._roster.update_self(meta=meta)
        return self._outbox.drain()

    def set_stats(self, now_ms: int, stats: bytes) -> list[Effect]:
        """Spread new statistics on a best-effort basis. A lost update is superseded by the next one."""
        assert len(stats) <= STATS_BYTES_MAX
        self._roster.update_self(stats=stats)
        return self._outbox.drain()

    def probe_next(self, node_id: NodeId) -> list[Effect]:
        """Probe this member in the next period, because there is other evidence of its failure."""
        self._prober.probe_next(node_id)
        return self._outbox.drain()

    def leave(self, now_ms: int) -> list[Effect]:
        """Announce that this node is leaving. The node stops probing but still responds and gossips."""
        if self.has_left:
            return []
        self._roster.update_self(state=MemberState.LEFT)
        for member in self._sample(self._roster.live_ids(), LEAVE_FANOUT):
            self._outbox.send_rumours(member.address, member.node_id)
        return self._outbox.drain()

    def _start_timers(self, now_ms: int) -> None:
        self._prober.restart(now_ms)
        self._gossip_ms = now_ms
        self._sync_ms = now_ms + self._rng.randrange(self.settings.sync_ms)
        self._reconnect_ms = max(self._reconnect_ms, now_ms)

    def _gossip_if_due(self, now_ms: int) -> None:
        if now_ms < self._gossip_ms or not self.has_pending_rumours:
            return
        # Missed probes may mean overload, which more packets would make worse.
        is_large = self.live_count > SMALL_CLUSTER_MAX
        interval_ms = self.settings.gossip_ms
        self._gossip_ms = now_ms + (self._health.scale(interval_ms) if is_large else interval_ms)
        audience = self._roster.live_ids() + self._roster.newly_dead_ids(now_ms)
        if not audience:
            # There is no member to gossip to, and new members get the full member list anyway.
            self._rumours.clear()
            return
        for member in self._sample(audience, self.settings.gossip_fanout):
            self._outbox.send_rumours(member.address, member.node_id, with_stats=not is_large)

    def _sample(self, ids: list[NodeId], count_max: int) -> list[Member]:
        """Return up to `count_max` random members with the given ids."""
        return [self._roster.members[i] for i in self._rng.sample(ids, min(count_max, len(ids)))]

    def _sync_if_due(self, now_ms: int) -> None:
        if now_ms < self._sync_ms:
            return
        others = self._roster.live_ids()
        doublings = math.ceil(math.log2(max(1.0, (len(others) + 1) / SYNC_SCALE_FROM)))
        self._sync_ms = now_ms + self.settings.sync_ms * (1 + doublings)
        if others:
            self._request_sync(self._sample(others, 1)[0].address)

    def _reconnect_if_due(self, now_ms: int) -> None:
        """Try to contact one dead member or unresponsive seed node, to recover from partitions."""
        if now_ms < self._reconnect_ms:
            return
        period_ms = self.settings.reconnect_ms
        if self._roster.live_count() == 1:
            # A node without peers has probably just started, so it retries more often at first.
            period_ms = min(period_ms, self.settings.probe_ms << min(self._attempts, 16))
        self._reconnect_ms = now_ms + period_ms
        unreached = self._unreached()
        if unreached:
            self._attempts += 1
            self._request_sync(self._rng.sample(unreached, 1)[0])

    def _unreached(self) -> list[str]:
        """Return the addresses of dead members and of seed nodes that have not responded yet.

        Addresses that a live member uses are excluded.
        """
        missing = [member.address for member in self._roster.dead()] + self._seeds
        if not missing:
            return missing
        reached = self._reached()
        return [address for address in missing if address not in reached]

    def _reached(self) -> set[str]:
        """Return the addresses of this node and of all live members."""
        roster = self._roster
        return {roster.members[i].address for i in (roster.self_id, *roster.live_ids())}

    def _sync_with_unknown_sender(self, now_ms: int, sender: str, source: NodeId) -> None:
        """Request a full state sync from an unknown sender.

        An unknown sender must have learned about this node before this node restarted.
        """
        if source in self._roster.members or now_ms < self._unknown_sender_sync_ms or self.has_left:
            return
        self._unknown_sender_sync_ms = now_ms + self.settings.probe_ms
        self._request_sync(sender)

    def _request_sync(self, address: str) -> None:
        self._outbox.exchange(address, self._table(), self.settings.exchange_timeout_ms)

    def _table(self) -> Sync:
        return Sync(self._roster.self_id, tuple(self._roster.members.values()))
