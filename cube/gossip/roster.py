"""One node's view of the cluster membership, and the rules for updating it.

The roster knows nothing about sockets, probes or scheduling. It takes claims about members, adds
rumours to the queue and appends events to `changes`.
"""

from collections.abc import Iterable

import msgspec

from cube.gossip.effects import MemberChanged
from cube.gossip.health import LocalHealth
from cube.gossip.member import (
    VERSION_MAX,
    Member,
    MemberState,
    liveness_of,
    merge,
    without_stats,
)
from cube.gossip.packets import MEMBERS_MAX, NO_NODE, Rumour
from cube.gossip.rumours import RumourQueue
from cube.gossip.settings import GossipSettings
from cube.gossip.suspicion import Suspicion
from cube.model.ids import NodeId


class Roster:
    """The gossip membership table.

    `members` includes this node and has at most MEMBERS_MAX entries. A member has a suspicion timer
    if and only if it is suspect, and a departure time if and only if it is dead or has left.
    """

    def __init__(
        self, settings: GossipSettings, me: Member, rumours: RumourQueue, health: LocalHealth
    ) -> None:
        self._settings = settings
        self._rumours = rumours
        self._health = health
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._gone_ms: dict[NodeId, int] = {}
        self._live_ids: list[NodeId] | None = None  # the cached result of live_ids()
        self.self_id = me.node_id
        self.members: dict[NodeId, Member] = {me.node_id: me}
        self.changes: list[MemberChanged] = []  # membership changes, which the outbox consumes
        # members that other nodes have newly suspected; the failure detector consumes this list
        self.accused: list[NodeId] = []

    @property
    def me(self) -> Member:
        return self.members[self.self_id]

    def live_ids(self) -> list[NodeId]:
        """Return the ids of all live members except this node. The caller must not modify them."""
        if self._live_ids is None:
            gone = self._gone_ms
            self._live_ids = [i for i in self.members if i not in gone and i != self.self_id]
        return self._live_ids

    def dead(self) -> list[Member]:
        """Return the members that were declared dead and may still recover."""
        return [
            self.members[node_id]
            for node_id in self._gone_ms
            if self.members[node_id].state is MemberState.DEAD
        ]

    def newly_dead_ids(self, now_ms: int) -> list[NodeId]:
        """Return the ids of the members that were recently declared dead.

        Gossip is still sent to these members, in case they are actually alive.
        """
        since_ms = now_ms - self._settings.dead_gossip_ms
        return [m.node_id for m in self.dead() if self._gone_ms[m.node_id] > since_ms]

    def live_count(self) -> int:
        return len(self.members) - len(self._gone_ms)

    def apply_rumours(self, now_ms: int, rumours: Iterable[Rumour]) -> None:
        """Apply any new information in the rumours."""
        for rumour in rumours:
            self._learn(now_ms, rumour.member, rumour.accuser)

    def compare(self, now_ms: int, source: NodeId, theirs: Iterable[Member]) -> None:
        """Merge another node's full member list into this node's list.

        If the other node lists a member as dead but this node considers it live, the member is only
        marked as suspect. After a partition, each side wrongly considers the other side dead.
        """
        is_first_contact = len(self.members) == 1
        for claim in theirs:
            accuser = NO_NODE
            known = self.members.get(claim.node_id)
            is_live_locally = known is not None and known.is_live and known is not self.me
            if claim.state is MemberState.DEAD and is_live_locally:
                claim = msgspec.structs.replace(claim, state=MemberState.SUSPECT)
                accuser = source
            self._learn(now_ms, claim, accuser)
            if is_first_contact and claim.node_id not in (self.self_id, source):
                # The list is news only to this node. Passing it on would cost hundreds of packets
                # for each node that joins a large cluster.
                self._rumours.forget(claim.node_id)

    def suspect(self, now_ms: int, node_id: NodeId, incarnation: int) -> None:
        """Mark a member as suspect because it failed this node's own probe.

        `incarnation` is the one that was probed. A member with a later one may have restarted since,
        and cannot answer a ping that was sent while it was down.
        """
        known = self.members.get(node_id)
        if known is not None and known.is_live and known.incarnation == incarnation:
            claim = msgspec.structs.replace(liveness_of(known), state=MemberState.SUSPECT)
            self._learn(now_ms, claim, self.self_id)

    def expire(self, now_ms: int) -> None:
        """Mark members as dead if their suspicion has timed out, and forget long-departed members."""
        expired = [i for i, s in self._suspicions.items() if s.deadline_ms <= now_ms]
        for node_id in expired:
            dead = msgspec.structs.replace(self.members[node_id], state=MemberState.DEAD)
            self._apply_update(now_ms, self.members[node_id], dead, NO_NODE)
        until_ms = now_ms - self._settings.reap_ms
        for node_id in [i for i, at_ms in self._gone_ms.items() if at_ms <= until_ms]:
            self._forget(node_id)

    def next_expiry_ms(self) -> int | None:
        """Return the next time at which expire() has work to do."""
        times = [suspicion.deadline_ms for suspicion in self._suspicions.values()]
        if self._gone_ms:
            times.append(min(self._gone_ms.values()) + self._settings.reap_ms)
        return min(times, default=None)

    def postpone(self, by_ms: int) -> None:
        """Extend all suspicion deadlines by the length of time that this node was paused."""
        for suspicion in self._suspicions.values():
            suspicion.postpone(by_ms)

    def update_self(
        self,
        *,
        state: MemberState | None = None,
        meta: bytes | None = None,
        stats: bytes | None = None,
    ) -> None:
        """Update this node's own record and announce the change."""
        before = self.me
        after = before
        if state is not None:
            after = msgspec.structs.replace(after, state=state)
        if meta is not None and meta != before.meta:
            version = _next_version(before.meta_version)
            after = msgspec.structs.replace(after, meta=meta, meta_version=version)
        if stats is not None and stats != before.stats:
            version = _next_version(before.stats_version)
            after = msgspec.structs.replace(after, stats=stats, stats_version=version)
        self._announce(before, after)

    def _learn(self, now_ms: int, claim: Member, accuser: NodeId) -> None:
        if claim.node_id == self.self_id:
            self._refute(claim)
            return
        known = self.members.get(claim.node_id)
        if known is None:
            # Add an unknown member only if the rumour says that it is alive. A dead member is
            # unknown because it has already been forgotten. Adding it again would keep the rumour
            # circulating forever.
            if claim.incarnation > 0 and claim.is_live and self._make_space():
                self._apply_update(now_ms, None, claim, accuser)
            return
        after = merge(known, claim)
        if after != known:
            self._apply_update(now_ms, known, after, accuser)
        suspicion = self._suspicions.get(claim.node_id)
        is_accused = claim.state is MemberState.SUSPECT and claim.incarnation == after.incarnation
        if suspicion is not None and is_accused and accuser and suspicion.confirm(accuser):
            self._rumours.add_accuser(after, accuser)

    def _refute(self, claim: Member) -> None:
        """Refute a claim about this node by announcing a higher version of its member record."""
        before = self.me
        merged = merge(before, claim)
        after = before
        if liveness_of(merged) != liveness_of(before):
            # An accusation against an earlier incarnation is merely stale. An accusation against
            # the current incarnation means that this node's packets are not getting through.
            if claim.incarnation == before.incarnation and claim.state in _FAILED:
                self._health.worsen()
            after = msgspec.structs.replace(after, incarnation=_next_version(claim.incarnation))
        elif claim.incarnation < before.incarnation and claim.state is not MemberState.ALIVE:
            # The sender has not heard this node refute the accusation, so spread the refutation
            # again.
            self._rumours.add_life(before, with_meta=True)
        if merged.meta_version != before.meta_version or merged.meta != before.meta:
            after = msgspec.structs.replace(after, meta_version=_next_version(claim.meta_version))
        if merged.stats_version != before.stats_version or merged.stats != before.stats:
            after = msgspec.structs.replace(after, stats_version=_next_version(claim.stats_version))
        self._announce(before, after)

    def _announce(self, before: Member, after: Member) -> None:
        self.members[self.self_id] = after
        if without_stats(after) != without_stats(before):
            self._rumours.add_life(after, with_meta=True)
            self.changes.append(MemberChanged(before, after))
        if after.stats_version != before.stats_version:
            self._rumours.add_stats(after)

    def _apply_update(
        self, now_ms: int, before: Member | None, after: Member, accuser: NodeId
    ) -> None:
        node_id = after.node_id
        self.members[node_id] = after
        has_new_life = before is None or liveness_of(before) != liveness_of(after)
        has_new_meta = before is None or before.meta_version != after.meta_version
        has_new_stats = before is None or before.stats_version != after.stats_version
        if before is None or before.is_live != after.is_live:
            self._live_ids = None
        if has_new_life:
            self._suspicions.pop(node_id, None)
            if after.is_live:
                self._gone_ms.pop(node_id, None)
            else:
                self._gone_ms.setdefault(node_id, now_ms)
            if after.state is MemberState.SUSPECT:
                self._suspicions[node_id] = Suspicion(
                    self._settings, now_ms, self.live_count(), accuser
                )
                if accuser != self.self_id:
                    self.accused.append(node_id)
        if has_new_life or has_new_meta:
            with_meta = has_new_meta or after.state is MemberState.ALIVE
            reporter = accuser if after.state is MemberState.SUSPECT else NO_NODE
            self._rumours.add_life(after, reporter, with_meta=with_meta)
        if has_new_stats and after.stats_version > 0:
            self._rumours.add_stats(after)
        if before is None or without_stats(before) != without_stats(after):
            self.changes.append(MemberChanged(before, after))

    def _make_space(self) -> bool:
        """Return True if there is space for another member.

        If the table is full, evict the member that departed longest ago.
        """
        if len(self.members) >= MEMBERS_MAX and self._gone_ms:
            self._forget(min(self._gone_ms, key=lambda node_id: self._gone_ms[node_id]))
        return len(self.members) < MEMBERS_MAX

    def _forget(self, node_id: NodeId) -> None:
        before = self.members.pop(node_id)
        del self._gone_ms[node_id]
        self._rumours.forget(node_id)
        self.changes.append(MemberChanged(before, None))


_FAILED = (MemberState.SUSPECT, MemberState.DEAD)


def _next_version(version: int) -> int:
    return min(version + 1, VERSION_MAX)
