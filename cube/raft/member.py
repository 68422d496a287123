"""A wrapper around PySyncObj's main object that uses the terminology of the Raft paper.

This is the only module that touches PySyncObj's private names. PySyncObj still drives each
iteration, holds elections, counts votes and makes a leader step down. replace_methods() substitutes
Cube's code for PySyncObj's other methods. If a new release of PySyncObj drops one of the private
names, a test reports the missing name.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.syncobj import _RAFT_STATE

from cube.raft.configuration import Configuration
from cube.raft.library import Message, Peer, Poller, Reason, monotonic
from cube.raft.settings import APPEND_BATCH_BYTES_MAX, LEADER_FALLBACK_MS, RaftSettings
from cube.raft.storage.journal import FileJournal
from cube.raft.transport.transport import PeerTransport


def _private(name: str) -> Any:
    """Return a property that exposes one of PySyncObj's private attributes."""
    mangled = f"_SyncObj__{name}"
    return property(
        attrgetter(f"_raft.{mangled}"),
        lambda member, value: setattr(member._raft, mangled, value),
    )


def library_conf(settings: RaftSettings) -> Any:
    return SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=False,
        commandsWaitLeader=False,
        dynamicMembershipChange=True,
        useFork=False,
        logCompactionSplit=False,
        appendEntriesPeriod=settings.heartbeat_ms / 1000,
        raftMinTimeout=settings.election_min_ms / 1000,
        raftMaxTimeout=settings.election_max_ms / 1000,
        leaderFallbackTimeout=LEADER_FALLBACK_MS / 1000,
        connectionTimeout=3.0,
        connectionRetryTime=0.5,
        appendEntriesBatchSizeBytes=APPEND_BATCH_BYTES_MAX,
    )


class Member:
    """One Raft member's state, owned by the Raft thread. Only wake() is thread-safe.

    `peers` are the other voters. `newcomers` are about to become voters, so the leader sends them
    the log but does not count them towards the quorum yet. The Replication class maintains
    `next_index`, `match_index` and `answered_at` for both peers and newcomers. All other state is
    changed by this class's methods.
    """

    term: int = _private("raftCurrentTerm")
    leader: Peer | None = _private("raftLeader")
    # Index of the first entry in the leader's term. Once that entry is committed, so are all
    # earlier entries.
    no_op_index: int | None = _private("noopIDx")
    heartbeat_due: float = _private("newAppendEntriesTime")
    # The time at which this member will campaign, unless it hears from a leader first.
    election_deadline: float = _private("raftElectionDeadline")
    # True if the leader has asked this member to campaign immediately.
    is_transferee: bool = _private("transferInProgress")
    _role: int = _private("raftState")

    def __init__(
        self,
        address: str,
        journal: FileJournal,
        configuration: Configuration,
        transport: PeerTransport,
        settings: RaftSettings,
    ) -> None:
        self.address = address
        self.journal = journal
        self.transport = transport
        self.settings = settings
        self.configuration = configuration
        self._conf = library_conf(settings)
        self._raft: Any = SyncObj(
            Peer(address), [], self._conf, nodeClass=Peer, transport=transport
        )
        self._raft._SyncObj__raftLog = journal
        self._raft._SyncObj__votedForNodeId = journal.getVotedForNodeId()
        self.term = max(journal.getCurrentTerm(), journal[-1][2])
        self.applied_index = journal.first_index
        self.commit_index = 0
        self.commit_to(journal.getRaftCommitIndex())
        self.peers: set[Peer] = self._raft._SyncObj__otherNodes
        self.newcomers: set[Peer] = self._raft._SyncObj__readonlyNodes
        self.next_index: dict[Peer, int] = self._raft._SyncObj__raftNextIndex
        self.match_index: dict[Peer, int] = self._raft._SyncObj__raftMatchIndex
        self.answered_at: dict[Peer, float] = self._raft._SyncObj__lastResponseTime
        self.heard_at = 0.0  # when this member last heard from a leader
        self._is_woken = False
        journal.on_fault = transport.mute
        if journal.fault:
            transport.mute()

    def replace_methods(
        self,
        *,
        may_campaign: Callable[[], bool],
        on_leader_changed: Callable[[], None],
        apply_committed: Callable[[], bool],
        send_entries: Callable[[], None],
        take_proposals: Callable[[], None],
        compact: Callable[[], None],
    ) -> None:
        """Install the callbacks for run_turn(), which calls them in the order listed here."""
        raft = self._raft
        raft._SyncObj__connectedToAnyone = may_campaign
        raft._SyncObj__onLeaderChanged = on_leader_changed
        # PySyncObj's commit rule would count entries that are not yet on the leader's disk.
        raft._SyncObj__getEntries = lambda *_: []
        raft._SyncObj__applyLogEntries = apply_committed
        raft._SyncObj__sendAppendEntries = send_entries
        raft._checkCommandsToApply = take_proposals
        raft._SyncObj__tryLogCompaction = compact

    # --- the thread

    @property
    def poller(self) -> Poller:
        poller: Poller = self._raft._poller
        return poller

    def before_poll(self, callback: Callable[[], None]) -> None:
        """Call `callback` in every iteration, after the work and before the wait."""
        self._raft.addOnTickCallback(callback)

    def run_turn(self, wait_s: float, quorum_s: float) -> None:
        """Run one iteration of the Raft loop.

        Campaign if an election is due, run the replace_methods() callbacks, and wait up to
        `wait_s`. A leader steps down if no majority has responded for `quorum_s`.
        """
        if self.is_leader:
            self.heard_at = monotonic()
        self._conf.leaderFallbackTimeout = quorum_s
        self._raft._onTick(wait_s)
        # reset the flag before checking for work that arrived in the meantime
        self._is_woken = False

    def wake(self) -> None:
        """Interrupt the Raft thread's current or next wait. Any thread may call this."""
        if not self._is_woken:  # write at most one byte per iteration, so that the pipe never fills
            self._is_woken = True
            self._raft._SyncObj__pipeNotifier.notify()

    def close_pipe(self) -> None:
        """Close the wake-up pipe.

        Call this last, since a later wake() could write to a reused file descriptor.
        """
        pipe = self._raft._SyncObj__pipeNotifier
        os.close(pipe._PipeNotifier__pipeR)
        os.close(pipe._PipeNotifier__pipeW)

    # -- role --------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self._role == _RAFT_STATE.LEADER  # type: ignore[no-any-return]

    @property
    def is_candidate(self) -> bool:
        return self._role == _RAFT_STATE.CANDIDATE  # type: ignore[no-any-return]

    @property
    def is_voter(self) -> bool:
        return self.address in self.configuration.current

    @property
    def quorum_size(self) -> int:
        return len(self.configuration.current) // 2 + 1

    def step(self, peer: Peer, message: Message) -> None:
        """Pass a `request_vote`, `response_vote` or `timeout_now` message to PySyncObj."""
        had_leader = self.leader is not None
        self._raft._SyncObj__onMessageReceived(peer, message)
        if had_leader and self.leader is None:
            # PySyncObj does not report the leader change when a message causes it to forget the
            # leader.
            self._raft._SyncObj__onLeaderChanged()

    def become_follower(self, term: int, leader: Peer | None) -> None:
        """Become a follower of `leader`, which has just sent a message.

        If `leader` is None, become a follower and wait for a leader.
        """
        if term > self.term:
            self.is_transferee = False
            self._raft._SyncObj__setCurrentTerm(term, None)
        if not self.is_transferee:
            self.campaign_at(monotonic() + self._raft._SyncObj__generateRaftTimeout())
        self.set_leader(leader, is_in_contact=leader is not None)
        self._raft._SyncObj__setState(_RAFT_STATE.FOLLOWER)

    def observe_term(self, term: int) -> None:
        """Become a follower if another member is in a later term."""
        if term > self.term:
            self.become_follower(term, None)

    def set_leader(self, leader: Peer | None, *, is_in_contact: bool = False) -> None:
        if self.leader != leader:
            self.leader = leader
            self._raft._SyncObj__onLeaderChanged()
        if is_in_contact:
            self.heard_at = monotonic()

    def campaign_at(self, deadline: float) -> None:
        self.election_deadline = deadline

    def campaign_above(self, term: int) -> None:
        """Make the next election use a term above `term`."""
        self.term = max(self.term, term)

    def transfer_to(self, peer: Peer) -> bool:
        """Ask `peer` to campaign immediately. Return False if the peer lacks part of the log."""
        reasons: list[int] = []
        self._raft.transferLeadership(peer, lambda _result, reason: reasons.append(reason))
        return reasons == [Reason.SUCCESS]

    # --- the log

    def commit_to(self, index: int) -> None:
        self.commit_index = self._raft._SyncObj__raftCommitIndex = index
        self.journal.setRaftCommitIndex(index)

    def applied_to(self, index: int) -> None:
        self.applied_index = index

    # -- other members -----------------------------------------------------------------------------

    def set_configuration(self, configuration: Configuration) -> None:
        """Change the voters and update the connections to them."""
        was_voter = self.is_voter
        self.configuration = configuration
        wanted = configuration.current - {self.address}
        known = {peer.id: peer for peer in self.peers | self.newcomers}
        for peer in [peer for peer in self.peers if peer.id not in wanted]:
            self.peers.discard(peer)
            self._forget(peer)
        for address in sorted(wanted - {peer.id for peer in self.peers}):
            peer = known.get(address) or Peer(address)
            self.newcomers.discard(peer)
            self.peers.add(peer)
            self._track(peer)
        if self.is_voter != was_voter:
            for peer in self.peers:
                if self.is_voter:
                    self.transport.add(peer)
                else:
                    self.transport.part(peer)

    def add_newcomer(self, peer: Peer) -> None:
        self.newcomers.add(peer)
        self._track(peer)

    def prune_newcomers(self, addresses: frozenset[str]) -> None:
        """Forget the nodes that are waiting to become voters, unless they are in `addresses`."""
        for peer in [peer for peer in self.newcomers if peer.id not in addresses]:
            self.newcomers.discard(peer)
            self._forget(peer)

    def _track(self, peer: Peer) -> None:
        """Start tracking the peer's replication progress, keeping any progress already known."""
        self.next_index.setdefault(peer, self.journal.last_index + 1)
        self.match_index.setdefault(peer, 0)
        self.answered_at[peer] = monotonic()
        if self.is_voter:
            self.transport.add(peer)

    def _forget(self, peer: Peer) -> None:
        self.next_index.pop(peer, None)
        self.match_index.pop(peer, None)
        self.answered_at.pop(peer, None)
        self.transport.drop(peer)
