"""Detect unresponsive members by probing one per period, first directly and then via helpers.

A helper is another member that pings the target on this node's behalf.

Sources: SWIM §3.1 and Lifeguard §III-A (nack). See DESIGN.md for the probe order of SWIM §4.3.

When a member becomes suspect, about four other nodes make it their next probe target. This confirms
the suspicion within one period instead of many.
"""

from cube.gossip.health import LocalHealth
from cube.gossip.member import Member
from cube.gossip.outbox import Outbox
from cube.gossip.packets import Ack, Nack, Ping, PingRequest
from cube.gossip.randomness import RandomSource
from cube.gossip.roster import Roster
from cube.gossip.settings import GossipSettings
from cube.model.ids import NodeId

# Maximum number of pings relayed at once. Dropping a request is safe, because the requester also
# asks other members.
RELAYS_MAX = 256
SEQUENCE_BITS = 63  # sequence numbers are random, so an ack cannot be forged by guessing
# average number of nodes that probe a newly suspected member, including a safety margin
WITNESSES_WANTED = 4
# A member that relays a ping sends a nack after this fraction of the probe timeout, so that the
# nack arrives before the requester's probe period ends.
NACK_AFTER = 0.8


class _Probe:
    """The state of the probe for the current probe period."""

    __slots__ = (
        "asked",
        "ends_ms",
        "incarnation",
        "indirect_ms",
        "is_answered",
        "nacks",
        "sequence",
        "target",
    )

    def __init__(self, target: Member, sequence: int, indirect_ms: int, ends_ms: int) -> None:
        self.target = target.node_id
        self.incarnation = target.incarnation
        self.sequence = sequence
        self.indirect_ms = indirect_ms
        self.ends_ms = ends_ms
        self.is_answered = False
        # members that were asked to ping the target, or None if none have been asked yet
        self.asked: set[NodeId] | None = None
        self.nacks: set[NodeId] = set()


class _Relay:
    """A ping sent on behalf of another node."""

    __slots__ = ("address", "ends_ms", "is_nacked", "nack_ms", "requester", "sequence")

    def __init__(
        self, requester: NodeId, address: str, sequence: int, nack_ms: int, ends_ms: int
    ) -> None:
        self.requester = requester
        self.address = address
        self.sequence = sequence
        self.nack_ms = nack_ms
        self.ends_ms = ends_ms
        self.is_nacked = False


class FailureDetector:
    """The SWIM failure detector.

    At most one probe is in flight at a time, and no probe outlasts its period.
    """

    def __init__(
        self,
        *,
        settings: GossipSettings,
        roster: Roster,
        outbox: Outbox,
        health: LocalHealth,
        rng: RandomSource,
    ) -> None:
        self._settings = settings
        self._roster = roster
        self._outbox = outbox
        self._health = health
        self._rng = rng
        self._probe: _Probe | None = None
        self._relays: dict[int, _Relay] = {}
        self._heard_ms: dict[NodeId, int] = {}
        self._candidates: list[NodeId] = []  # the roster's list of the keys of _heard_ms
        self._next_ms = 0

    def restart(self, now_ms: int) -> None:
        """Abandon the current probe, and schedule the next probe at a random time within a period.

        The random delay prevents nodes that start together from probing in lockstep.
        """
        self._probe = None
        self._next_ms = now_ms + self._rng.randrange(self._settings.probe_ms)

    def next_tick_ms(self) -> int | None:
        """Return the next time at which on_tick() has work to do."""
        times = [relay.nack_ms for relay in self._relays.values() if not relay.is_nacked]
        probe = self._probe
        if probe is not None and not probe.is_answered and probe.asked is None:
            times.append(probe.indirect_ms)
        if self._roster.live_count() > 1 or probe is not None:
            times.append(self._next_ms)
        return min(times, default=None)

    def on_tick(self, now_ms: int) -> None:
        self._check_relay_timeouts(now_ms)
        probe = self._probe
        if probe is not None:
            if not probe.is_answered and probe.asked is None and now_ms >= probe.indirect_ms:
                self._probe_indirectly(now_ms, probe)
            if now_ms >= probe.ends_ms:
                self._conclude(now_ms, probe)
        if self._probe is None and now_ms >= self._next_ms:
            self._start_probe(now_ms)

    def on_heard(self, now_ms: int, source: NodeId) -> None:
        """Record that a packet arrived directly from `source`, proving that the member is alive."""
        if source in self._heard_ms:
            self._heard_ms[source] = now_ms

    def probe_next(self, node_id: NodeId) -> None:
        """Move a live member to the front of the probe order."""
        if node_id in self._heard_ms:
            self._heard_ms[node_id] = min(self._heard_ms.values()) - 1

    def on_ping(self, sender: str, ping: Ping) -> None:
        # Answer only pings addressed to this node's id, because the address may once have belonged
        # to another node.
        if ping.target == self._roster.self_id:
            ack = Ack(self._roster.self_id, ping.sequence)
            self._outbox.send(sender, ack, ping.source)

    def on_ack(self, ack: Ack) -> None:
        probe = self._probe
        if probe is not None and ack.sequence == probe.sequence and not probe.is_answered:
            probe.is_answered = True
            self._health.improve()
        relay = self._relays.pop(ack.sequence, None)
        if relay is not None:
            answer = Ack(self._roster.self_id, relay.sequence)
            self._outbox.send(relay.address, answer, relay.requester)

    def on_nack(self, nack: Nack) -> None:
        probe = self._probe
        if probe is not None and nack.sequence == probe.sequence and probe.asked is not None:
            probe.nacks |= {nack.source} & probe.asked

    def on_ping_request(self, now_ms: int, sender: str, request: PingRequest) -> None:
        if len(self._relays) >= RELAYS_MAX:
            return
        known = self._roster.members.get(request.target)
        address = request.address if known is None else known.address
        sequence = self._rng.getrandbits(SEQUENCE_BITS)
        self._relays[sequence] = _Relay(
            request.source,
            sender,
            request.sequence,
            now_ms + round(self._settings.probe_timeout_ms * NACK_AFTER),
            now_ms + self._settings.probe_ms,
        )
        ping = Ping(self._roster.self_id, request.target, sequence)
        self._outbox.send(address, ping, request.target)

    def _start_probe(self, now_ms: int) -> None:
        target = self._next_target(now_ms)
        if target is None:
            return
        sequence = self._rng.getrandbits(SEQUENCE_BITS)
        indirect_ms = now_ms + self._health.scale(self._settings.probe_timeout_ms)
        self._next_ms = now_ms + self._health.scale(self._settings.probe_ms)
        self._probe = _Probe(self._roster.members[target], sequence, indirect_ms, self._next_ms)
        ping = Ping(self._roster.self_id, target, sequence)
        self._outbox.send(self._roster.members[target].address, ping, target)

    def _probe_indirectly(self, now_ms: int, probe: _Probe) -> None:
        self_id = self._roster.self_id
        others = [node_id for node_id in self._roster.live_ids() if node_id != probe.target]
        count = min(self._settings.indirect_probes, len(others))
        helpers = [self._roster.members[node_id] for node_id in self._rng.sample(others, count)]
        probe.asked = {helper.node_id for helper in helpers}
        target = self._roster.members.get(probe.target)
        if target is None:
            return
        for helper in helpers:
            request = PingRequest(self_id, probe.target, target.address, probe.sequence)
            self._outbox.send(helper.address, request, helper.node_id)
        # Also try TCP, which may reach a live node when UDP is dropped or blocked.
        ping = Ping(self_id, probe.target, probe.sequence)
        self._outbox.exchange(target.address, ping, max(1, probe.ends_ms - now_ms))

    def _conclude(self, now_ms: int, probe: _Probe) -> None:
        self._probe = None
        if probe.is_answered:
            return
        # If the members asked to relay the ping did not respond either, this node may be at fault.
        asked = probe.asked or set()
        self._health.worsen(len(asked - probe.nacks) if asked else 1)
        self._roster.suspect(now_ms, probe.target, probe.incarnation)

    def _check_relay_timeouts(self, now_ms: int) -> None:
        for sequence, relay in list(self._relays.items()):
            if now_ms >= relay.nack_ms and not relay.is_nacked:
                relay.is_nacked = True
                nack = Nack(self._roster.self_id, relay.sequence)
                self._outbox.send(relay.address, nack, relay.requester)
            if now_ms >= relay.ends_ms:
                del self._relays[sequence]

    def _next_target(self, now_ms: int) -> NodeId | None:
        """Return the live member that has gone longest without being heard from or probed.

        With N members, each is probed at least once every N periods. In a small cluster, all nodes
        hear from each other regularly, so a member that falls silent becomes every node's next
        target.
        """
        others = self._roster.live_ids()
        # Give a new member a random position in the probe order, so that the nodes do not all probe
        # it in the same period.
        round_ms = len(others) * self._settings.probe_ms
        if others is not self._candidates:
            self._candidates = others
            known = self._heard_ms
            self._heard_ms = {
                i: known[i] if i in known else now_ms - self._rng.randrange(round_ms)
                for i in others
            }
        # number of nodes that could probe the suspect, which excludes the suspect and its accuser
        witnesses = len(others) - 1
        for node_id in self._roster.accused:
            is_witness = self._rng.random() * witnesses < WITNESSES_WANTED
            if node_id in self._heard_ms and is_witness:
                self._heard_ms[node_id] = now_ms - round_ms
        self._roster.accused.clear()
        target = min(self._heard_ms, key=self._heard_ms.__getitem__, default=None)
        if target is not None:
            self._heard_ms[target] = now_ms
        return target
