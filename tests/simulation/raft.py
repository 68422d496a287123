"""A textbook Raft implementation for the simulated cluster, with terms, votes and log truncation.

Heartbeats are not simulated. A member considers its leader alive as long as the link between them
is up, and rechecks the link only when `Wire.changed` is called. Elections, appends and replies use
messages that take time and can be lost. A member persists its state before it sends a message.

Source: Ongaro, Consensus: Bridging Theory and Practice (2014), chapters 3, 4, 6 and 9.6 (pre-vote).
"""

import asyncio
import random
from collections.abc import Callable

from cube.ports.log import Replica
from tests.simulation.journal import Append, Entry, Stored

ELECTION_S = (0.6, 1.2)  # election timeout range, as in RaftSettings
FALLBACK_S = 1.5  # a leader steps down if it has no contact with a majority for this long
SNAPSHOT_TAIL = 50  # number of log entries that are kept even though a snapshot covers them


class Wire:
    """The transport between Raft members. It delivers every message; subclasses add faults."""

    def __init__(self) -> None:
        self.members: dict[str, Member] = {}
        self.on_stamp: Callable[[int], None] = lambda _: None  # receives each new entry's time

    def joins(self, source: str, target: str) -> bool:
        """Return True if messages from `source` can currently reach `target`."""
        return self.speaks(source) and self.speaks(target)

    def speaks(self, address: str) -> bool:
        """Return True if the member is running and its disk is writable."""
        member = self.members.get(address)
        return member is not None and not member.disk.is_full

    def send(self, source: str, target: str, act: Callable[[Member], None]) -> None:
        """Call `act` with the target member after a short delay, unless the message is lost."""
        asyncio.get_running_loop().call_later(0.0005, self.deliver, source, target, act)

    def forward(self, source: str, leader: str, act: Callable[[Member], None]) -> None:
        """Send a proposal to the leader."""
        self.send(source, leader, act)

    def deliver(self, source: str, target: str, act: Callable[[Member], None]) -> None:
        if self.joins(source, target):
            act(self.members[target])

    def changed(self) -> None:
        """Notify all members that membership, leadership or connectivity has changed."""
        for member in list(self.members.values()):
            member.loop.call_soon(member.reevaluate)


class Member:
    """A Raft voter or learner. `on_change` is called whenever its status may have changed."""

    def __init__(
        self,
        address: str,
        disk: Stored,
        wire: Wire,
        replica: Replica,
        stamp: Callable[[], int],
        rng: random.Random,
        on_change: Callable[[], None],
    ) -> None:
        self.address = address
        self.disk = disk
        self.wire = wire
        self.replica = replica
        self.stamp = stamp
        self.rng = rng
        self.on_change = on_change
        self.on_applied: Callable[[int, int, object], None] = lambda *_: None
        self.loop = asyncio.get_running_loop()
        self.leader: str | None = None
        self.applied = 0
        self.first_own = 0  # index of this leader's first entry
        self.match: dict[str, int] = {}
        self.heard_s: dict[str, float] = {}
        self.adding: str | None = None
        # for each follower, the index of the entry that precedes the next batch to send
        self._next: dict[str, int] = {}
        self._in_flight: set[str] = set()
        # for each follower, the last commit index that was sent to it
        self._sent_commit_index: dict[str, int] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._votes: set[str] = set()

    # Status

    @property
    def voters(self) -> tuple[str, ...]:
        return self.disk.newest_voters

    @property
    def leads(self) -> bool:
        return self.leader == self.address

    @property
    def is_ready(self) -> bool:
        """Return False if this member is the leader but has not applied its first entry yet."""
        return self.applied >= (self.first_own if self.leads else 0)

    def is_joined(self, other: str) -> bool:
        """Return True if this member and `other` can reach each other in both directions."""
        return self.wire.joins(self.address, other) and self.wire.joins(other, self.address)

    def has_leader_contact(self) -> bool:
        if self.leader is None or self.leads:
            return self.leads
        leader = self.wire.members.get(self.leader)
        return (
            leader is not None
            and leader.leads
            and leader.disk.term == self.disk.term
            and self.address in leader.followers()
            and self.is_joined(self.leader)
        )

    def has_majority(self) -> bool:
        reachable = sum(node == self.address or self.is_joined(node) for node in self.voters)
        return reachable > len(self.voters) // 2

    def followers(self) -> list[str]:
        others = [node for node in self.voters if node != self.address]
        return [*others, self.adding] if self.adding is not None else others

    # Timers and elections

    def start(self) -> None:
        disk = self.disk
        if disk.snapshot is not None:
            self.replica.load(disk.snapshot, disk.snapshot_at)
            self.applied = disk.snapshot_at
        self._apply()
        self.wire.members[self.address] = self
        if self.voters == (self.address,):
            self.stand(is_asked=False)
        self.wire.changed()

    def stop(self) -> None:
        """Disconnect the member from the transport, on shutdown or to simulate a crash."""
        if self.wire.members.get(self.address) is self:
            del self.wire.members[self.address]
            self.wire.changed()

    def reevaluate(self) -> None:
        """Re-evaluate timers and replication after a change in connectivity or leadership."""
        if self.wire.members.get(self.address) is not self:
            return
        if self.disk.is_full:
            if self.leads:
                self.step_down()
            self.on_change()
            return
        is_healthy = self.has_majority() if self.leads else self.has_leader_contact()
        if self.leads:
            now_s = self.loop.time()
            for node in filter(self.is_joined, self.followers()):
                self.heard_s[node] = now_s
                peer = self.wire.members[node]
                if (peer.leader, peer.disk.term) != (self.address, self.disk.term):
                    # force a new message to be sent, so that the peer learns who the leader is
                    self._sent_commit_index.pop(node, None)
            self._in_flight.clear()
            self._send_all()
        if is_healthy and self._timer is not None:
            self._timer.cancel()
            self._timer = None
        elif not is_healthy and self._timer is None and self.address in self.voters:
            wait_s = FALLBACK_S if self.leads else self.rng.uniform(*ELECTION_S)
            if self.leader is not None and not self.wire.speaks(self.leader):
                # the leader's connection was closed, so the failure is noticed quickly
                wait_s = self.rng.uniform(0.02, 0.15)
            self._timer = self.loop.call_later(wait_s, self._on_timeout)
        self.on_change()

    def _on_timeout(self) -> None:
        self._timer = None
        if self.wire.members.get(self.address) is not self or self.disk.is_full:
            return
        if self.leads:
            if not self.has_majority():
                self.step_down()
        elif not self.has_leader_contact():
            self.leader = None
            if self._may_win():
                self.stand(is_asked=False)
        self.reevaluate()

    def step_down(self) -> None:
        self.leader = None
        self.match.clear()
        self.adding = None
        self.wire.changed()

    def _may_win(self) -> bool:
        """Return True if this member would win a pre-vote."""
        others = (self.wire.members[node] for node in self.voters if self.is_joined(node))
        grants = [
            node
            for node in others
            if not node.has_leader_contact() and node.grants_log(self._log_end())
        ]
        return len({self.address, *[node.address for node in grants]}) > len(self.voters) // 2

    def _log_end(self) -> tuple[int, int]:
        return self.disk.term_at(self.disk.last), self.disk.last

    def grants_log(self, end: tuple[int, int]) -> bool:
        return end >= self._log_end()

    def stand(self, *, is_asked: bool) -> None:
        """Start an election.

        `is_asked` is True if the leader asked this member to take over leadership.
        """
        if self.address not in self.voters or self.disk.is_full:
            return
        disk = self.disk
        disk.term, disk.voted_for = disk.term + 1, self.address
        self.leader, self._votes = None, {self.address}
        term, end, me = disk.term, self._log_end(), self.address
        for node in self.voters:
            if node != me:
                self.wire.send(me, node, lambda peer: peer.on_vote(term, me, end, is_asked))
        self._count(term)

    def on_vote(self, term: int, candidate: str, end: tuple[int, int], is_asked: bool) -> None:
        if term < self.disk.term or (self.has_leader_contact() and not is_asked):
            return
        self._observe_term(term)
        if self.disk.voted_for in (None, candidate) and self.grants_log(end):
            self.disk.voted_for = candidate
            me = self.address
            self.wire.send(me, candidate, lambda peer: peer.on_grant(term, me))

    def on_grant(self, term: int, voter: str) -> None:
        if term == self.disk.term and self.leader is None:
            self._votes.add(voter)
            self._count(term)

    def _count(self, term: int) -> None:
        votes = sum(node in self._votes for node in self.voters)
        if self.disk.term == term and votes > len(self.voters) // 2:
            self._become_leader()

    def _observe_term(self, term: int) -> None:
        if term > self.disk.term:
            self.disk.term, self.disk.voted_for = term, None
            if self.leader is not None:
                self.step_down()

    def _become_leader(self) -> None:
        self._votes = set()
        self.leader = self.address
        self.match, self._next, self._sent_commit_index = {}, {}, {}
        self._in_flight.clear()
        self.heard_s = dict.fromkeys(self.voters, self.loop.time())
        self.first_own = self.append(None, self.voters)
        self.wire.changed()

    # Log replication

    def append(self, data: bytes | None, voters: tuple[str, ...]) -> int:
        """Append an entry on the leader and return its index."""
        assert self.leads
        if voters != self.voters:
            self.wire.changed()  # a removed voter stops receiving heartbeats
        self.disk.entries.append(Entry(self.disk.term, self.stamp(), data, voters))
        self.wire.on_stamp(self.disk.entries[-1].at_ms)
        index = self.disk.last
        self._commit()
        self._send_all()
        return index

    def _send_all(self) -> None:
        for node in self.followers():
            self._send(node)

    def _send(self, peer: str) -> None:
        """Send the peer the entries that it is missing, keeping at most one message in flight."""
        disk = self.disk
        before = self._next.get(peer, disk.last)
        has_all = self.match.get(peer) == disk.last
        if peer in self._in_flight or not self.is_joined(peer):
            return
        if has_all and self._sent_commit_index.get(peer) == disk.committed:
            return
        self._in_flight.add(peer)
        self._sent_commit_index[peer] = disk.committed
        snapshot = None
        if before < disk.base:
            snapshot, before = disk.snapshot, disk.snapshot_at
        message = Append(
            disk.term,
            self.address,
            before,
            disk.term_at(before),
            disk.after(before),
            disk.committed,
            snapshot,
            disk.voters if before == disk.base else disk.entry(before).voters,
        )
        self.wire.send(self.address, peer, lambda member: member.on_append(message))

    def on_append(self, message: Append) -> None:
        me, disk = self.address, self.disk
        if message.term < disk.term:
            term = disk.term
            self.wire.send(me, message.leader, lambda peer: peer.on_answer(me, term, 0, False))
            return
        self._observe_term(message.term)
        is_new = self.leader != message.leader
        self.leader = message.leader
        if message.snapshot is not None and message.before > disk.committed:
            self.take_snapshot(
                message.snapshot, message.before, message.before_term, message.voters
            )
        matches = (
            disk.base <= message.before <= disk.last
            and disk.term_at(message.before) == message.before_term
        )
        if matches:
            self.store(message.before, message.entries)
            have = message.before + len(message.entries)
            disk.committed = max(disk.committed, min(message.committed, have))
            self._apply()
        else:
            have = max(disk.committed, min(disk.last, message.before - 1))
        self.wire.send(
            me, message.leader, lambda peer: peer.on_answer(me, message.term, have, matches)
        )
        if is_new:
            self.wire.changed()
        self.on_change()

    def store(self, before: int, entries: list[Entry]) -> None:
        """Store `entries` after index `before`, truncating any conflicting uncommitted entries."""
        disk = self.disk
        for index, entry in enumerate(entries, before + 1):
            if index <= disk.base:
                continue
            if index <= disk.last:
                if disk.term_at(index) == entry.term:
                    continue
                assert index > disk.committed, "a committed entry would be lost"
                disk.cut(index - 1)
            disk.entries.append(entry)

    def take_snapshot(self, data: bytes, index: int, term: int, voters: tuple[str, ...]) -> None:
        disk = self.disk
        disk.entries.clear()
        disk.base = disk.snapshot_at = disk.committed = index
        disk.base_term, disk.voters, disk.snapshot = term, voters, data
        self.replica.load(data, index)
        self.applied = index

    def on_answer(self, peer: str, term: int, have: int, matches: bool) -> None:
        self._observe_term(term)
        if not self.leads or term != self.disk.term:
            return
        self.heard_s[peer] = self.loop.time()
        self._in_flight.discard(peer)
        self._next[peer] = have
        if matches:
            self.match[peer] = max(self.match.get(peer, 0), have)
            self._commit()
        else:
            self._sent_commit_index.pop(peer, None)
        self._send(peer)

    def _commit(self) -> None:
        """Commit the newest entry that is from the current term and is stored on a majority."""
        disk = self.disk
        have = sorted(
            (
                disk.last if node == self.address else self.match.get(node, 0)
                for node in self.voters
            ),
            reverse=True,
        )
        index = have[len(have) // 2] if have else 0
        if index > disk.committed and disk.term_at(index) == disk.term:
            disk.committed = index
            self._apply()
            self._send_all()
            self.on_change()

    def _apply(self) -> None:
        disk = self.disk
        while self.applied < disk.committed:
            index = self.applied + 1
            entry = disk.entry(index)
            self.applied = index
            result: object = None
            if entry.data is not None:
                result = self.replica.apply(index, entry.term, entry.at_ms, entry.data)
            self.on_applied(index, entry.term, result)

    def catch_up(self, committed: int) -> None:
        """Commit and apply the stored entries up to index `committed`.

        The index is one that another member reported as committed.
        """
        self.disk.committed = max(self.disk.committed, min(committed, self.disk.last))
        self._apply()
        self.on_change()

    def compact(self) -> None:
        disk = self.disk
        if self.applied <= disk.base or disk.is_full:
            return
        disk.snapshot, disk.snapshot_at = b"".join(self.replica.dump()()), self.applied
        if self.applied - SNAPSHOT_TAIL > disk.base:
            disk.trim(self.applied - SNAPSHOT_TAIL)
