"""One member of the cluster: PySyncObj's object in the words of Raft's paper.

This is the only module that touches private names of the library. The library keeps the rhythm of a turn,
holds elections, counts votes and makes a leader step down. replace_methods() puts ours in the place of its
other methods. If a new release drops one of the names, a test says which.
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
    """The library's private attribute, under a name of ours."""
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
    """Belongs to the Raft thread, except wake().

    `peers` are the other voters. `newcomers` are about to become voters: the leader sends them the log, and
    does not count them yet. For both, Replication keeps `next_index`, `match_index` and `answered_at`. All
    else is changed by methods of this class.
    """

    term: int = _private("raftCurrentTerm")
    leader: Peer | None = _private("raftLeader")
    # The first entry of a leader. Once it is committed, so is everything before it.
    no_op_index: int | None = _private("noopIDx")
    heartbeat_due: float = _private("newAppendEntriesTime")
    # When it campaigns, unless it hears a leader before.
    election_deadline: float = _private("raftElectionDeadline")
    # The leader has told it to campaign at once.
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
        self.heard_at = 0.0  # when a leader was heard last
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
        """run_turn() calls these, in this order."""
        raft = self._raft
        raft._SyncObj__connectedToAnyone = may_campaign
        raft._SyncObj__onLeaderChanged = on_leader_changed
        # The library's own commit rule would count entries that are not on the leader's disk.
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
        """Calls `callback` in every turn, after the work and before the wait."""
        self._raft.addOnTickCallback(callback)

    def run_turn(self, wait_s: float, quorum_s: float) -> None:
        """Campaigns if it is time, does the work of replace_methods(), and waits up to `wait_s`. A leader
        steps down if no majority has answered for `quorum_s`."""
        if self.is_leader:
            self.heard_at = monotonic()
        self._conf.leaderFallbackTimeout = quorum_s
        self._raft._onTick(wait_s)
        self._is_woken = False  # before anybody looks for work that was left meanwhile

    def wake(self) -> None:
        """Ends the present wait, or the next one. From any thread."""
        if not self._is_woken:  # one byte a turn: the pipe never fills
            self._is_woken = True
            self._raft._SyncObj__pipeNotifier.notify()

    def close_pipe(self) -> None:
        """Call it last: after it, wake() might write to another file."""
        pipe = self._raft._SyncObj__pipeNotifier
        os.close(pipe._PipeNotifier__pipeR)
        os.close(pipe._PipeNotifier__pipeW)

    # --- its role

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
        """Handles `request_vote`, `response_vote` and `timeout_now`."""
        had_leader = self.leader is not None
        self._raft._SyncObj__onMessageReceived(peer, message)
        if had_leader and self.leader is None:
            self._raft._SyncObj__onLeaderChanged()  # the library tells nobody

    def become_follower(self, term: int, leader: Peer | None) -> None:
        """Follows `leader`, which has just spoken, or waits for one."""
        if term > self.term:
            self.is_transferee = False
            self._raft._SyncObj__setCurrentTerm(term, None)
        if not self.is_transferee:
            self.campaign_at(monotonic() + self._raft._SyncObj__generateRaftTimeout())
        self.set_leader(leader, is_heard=leader is not None)
        self._raft._SyncObj__setState(_RAFT_STATE.FOLLOWER)

    def observe_term(self, term: int) -> None:
        """Another member is in `term`: an older term ends here."""
        if term > self.term:
            self.become_follower(term, None)

    def set_leader(self, leader: Peer | None, *, is_heard: bool = False) -> None:
        if self.leader != leader:
            self.leader = leader
            self._raft._SyncObj__onLeaderChanged()
        if is_heard:
            self.heard_at = monotonic()

    def campaign_at(self, deadline: float) -> None:
        self.election_deadline = deadline

    def campaign_above(self, term: int) -> None:
        """The next election is for a term above `term`."""
        self.term = max(self.term, term)

    def transfer_to(self, peer: Peer) -> bool:
        """Tells `peer` to campaign at once. False if it lacks a part of the log."""
        reasons: list[int] = []
        self._raft.transferLeadership(peer, lambda _result, reason: reasons.append(reason))
        return reasons == [Reason.SUCCESS]

    # --- the log

    def commit_to(self, index: int) -> None:
        self.commit_index = self._raft._SyncObj__raftCommitIndex = index
        self.journal.setRaftCommitIndex(index)

    def applied_to(self, index: int) -> None:
        self.applied_index = index

    # --- the others

    def set_configuration(self, configuration: Configuration) -> None:
        """Changes the voters, and the connections to them."""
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
            self._follow_up(peer)
        if self.is_voter != was_voter:
            for peer in self.peers:
                if self.is_voter:
                    self.transport.add(peer)
                else:
                    self.transport.part(peer)

    def add_newcomer(self, peer: Peer) -> None:
        self.newcomers.add(peer)
        self._follow_up(peer)

    def keep_newcomers(self, addresses: frozenset[str]) -> None:
        """Stops adding all others."""
        for peer in [peer for peer in self.newcomers if peer.id not in addresses]:
            self.newcomers.discard(peer)
            self._forget(peer)

    def _follow_up(self, peer: Peer) -> None:
        """Keeps what is known of its log, or starts at nothing."""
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
