"""A wrapper around PySyncObj's main object that uses the terminology of the Raft paper.

This is the only module that touches PySyncObj's private names. If a new release drops one of them,
a test reports the missing name. Only one method is replaced: the one that would unpickle an entry.
"""

import math
import random
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.syncobj import _RAFT_STATE
from pysyncobj.transport import Transport

from cube.raft.commands import KIND_MEMBERS, decode_members, kind_of
from cube.raft.configuration import Configuration
from cube.raft.library import Callback, Message, Peer, Poller, Reason, Waker, monotonic
from cube.raft.settings import APPEND_BATCH_BYTES_MAX, LEADER_FALLBACK_MS, RaftSettings
from cube.raft.storage.journal import FileJournal
from cube.raft.transport.transport import PeerTransport

# The peer that has forwarded a command, and the id of its request.
Requester = tuple[Peer, int]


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
        appendEntriesUseBatch=True,  # see Member.send_soon
        commandsWaitLeader=False,
        appendEntriesPeriod=settings.heartbeat_ms / 1000,
        raftMinTimeout=settings.election_min_ms / 1000,
        raftMaxTimeout=settings.election_max_ms / 1000,
        leaderFallbackTimeout=LEADER_FALLBACK_MS / 1000,
        connectionTimeout=3.0,
        connectionRetryTime=0.5,
        appendEntriesBatchSizeBytes=APPEND_BATCH_BYTES_MAX,
    )


class _Port(Transport):  # type: ignore[misc]
    """The transport that PySyncObj sees. Member.plug_in() provides `send`."""

    def __init__(self) -> None:
        super().__init__(None, None, None)


class Member:
    """One Raft member's state, owned by the Raft thread. Only wake() is thread-safe.

    `peers` are the other voters. `newcomers` are about to become voters, so the leader sends them
    the log but does not count them towards the quorum yet. The library maintains `next_index`,
    `match_index` and `answered_at` for both.
    """

    term: int = _private("raftCurrentTerm")
    leader: Peer | None = _private("raftLeader")
    applied_index: int = _private("raftLastApplied")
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
        self._port = _Port()
        self._raft: Any = SyncObj(
            Peer(address), [], self._conf, nodeClass=Peer, transport=self._port
        )
        self._raft._SyncObj__raftLog = journal
        self._raft._SyncObj__votedForNodeId = journal.getVotedForNodeId()
        # Start at a random request id, because the leader may still reply to an earlier process.
        self._raft._SyncObj__commandsLocalCounter = random.getrandbits(60)
        self.term = max(journal.getCurrentTerm(), journal[-1][2])
        self.applied_index = journal.first_index
        self.commit_index = 0
        self.commit_to(journal.getRaftCommitIndex())
        self.peers: set[Peer] = self._raft._SyncObj__otherNodes
        self.newcomers: set[Peer] = set()
        self.next_index: dict[Peer, int] = self._raft._SyncObj__raftNextIndex
        self.match_index: dict[Peer, int] = self._raft._SyncObj__raftMatchIndex
        self.answered_at: dict[Peer, float] = self._raft._SyncObj__lastResponseTime
        self.heard_at = 0.0  # when this member last heard from a leader
        self.is_loading = False  # True while a snapshot loads, so that no entry can be applied
        self.poller: Poller = self._raft._poller
        self._waker = Waker(self.poller)
        self._is_woken = False
        self._hidden_deadline = math.inf
        self._before_poll: list[Callable[[], None]] = []
        self._raft.addOnTickCallback(self._finish_work)
        journal.on_fault = transport.mute
        if journal.fault:
            transport.mute()

    def plug_in(
        self,
        *,
        send: Callable[[Peer, Message], None],
        serializer: object,
        on_commit: Callable[[int], None],
        apply: Callable[[bytes], object],
    ) -> None:
        """Give PySyncObj its means to send messages and snapshots, and to apply an entry."""
        self._port.send = send
        self.journal.on_commit = on_commit
        self._raft._SyncObj__serializer = serializer
        self._raft._SyncObj__doApplyCommand = apply

    # --- the thread

    def before_poll(self, callback: Callable[[], None]) -> None:
        """Call `callback` in every iteration, after the work and before the wait."""
        self._before_poll.append(callback)

    def run_turn(self, wait_s: float, quorum_s: float, *, may_campaign: bool) -> None:
        """Let PySyncObj campaign, commit, apply and send, and then wait up to `wait_s`.

        A leader steps down if no majority has responded for `quorum_s`.
        """
        if self.is_leader:
            self.heard_at = monotonic()
        if not may_campaign:
            self._hidden_deadline, self.election_deadline = self.election_deadline, math.inf
        self._conf.leaderFallbackTimeout = quorum_s
        if self.is_loading:
            self._finish_work()
            self.poller.poll(wait_s)
        else:
            self._raft.doTick(wait_s)
        # reset the flag before checking for work that arrived in the meantime
        self._is_woken = False

    def _finish_work(self) -> None:
        if self.election_deadline == math.inf:
            self.election_deadline = self._hidden_deadline
        for callback in self._before_poll:
            callback()

    def wake(self) -> None:
        """Interrupt the Raft thread's current or next wait. Any thread may call this."""
        if not self._is_woken:
            self._is_woken = True
            self._waker.notify()

    def close_waker(self) -> None:
        """Call this last, since a later wake() could write to a reused file descriptor."""
        self._waker.close()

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

    @property
    def has_applied_own_term(self) -> bool:
        """Return True once a leader has applied its first entry, and so all earlier entries."""
        return not self.is_loading and self.journal.term_at(self.applied_index) == self.term

    def deliver(self, peer: Peer, message: Message) -> None:
        """Pass a message to PySyncObj."""
        had_leader = self.leader is not None
        self._port._onMessageReceived(peer, message)
        if message["type"] == "append_entries":
            self.heard_at = monotonic()
        elif had_leader and self.leader is None:
            self.fail_forwarded()  # the library omits this when a candidate deposes the leader

    def become_follower(self, term: int) -> None:
        """Become a follower, and wait for a leader."""
        if term > self.term:
            self.is_transferee = False
            self.term = term
            self._raft._SyncObj__votedForNodeId = None
            self.journal.setCurrentTerm(term, None)
        timeout_ms = random.uniform(self.settings.election_min_ms, self.settings.election_max_ms)
        self.campaign_at(monotonic() + timeout_ms / 1000)
        self.set_leader(None)
        self._role = _RAFT_STATE.FOLLOWER

    def observe_term(self, term: int) -> None:
        """Become a follower if another member is in a later term."""
        if term > self.term:
            self.become_follower(term)

    def set_leader(self, leader: Peer | None, *, is_in_contact: bool = False) -> None:
        if self.leader != leader:
            self.leader = leader
            self.fail_forwarded()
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

    def submit(self, commands: list[tuple[bytes, Callback | Requester]]) -> None:
        """Let PySyncObj append the commands, or forward them if this member is not the leader."""
        for command, caller in commands:
            self._raft._applyCommand(command, caller)
        # The library stops after this period. It must take them all before the role can change.
        period_s, self._conf.appendEntriesPeriod = self._conf.appendEntriesPeriod, math.inf
        self._raft._checkCommandsToApply()
        self._conf.appendEntriesPeriod = period_s
        self.send_soon()

    def fail_forwarded(self) -> None:
        """Fail the commands that the leader has not confirmed yet, with LEADER_CHANGED."""
        self._raft._SyncObj__onLeaderChanged()

    def send_soon(self) -> None:
        """Make a leader send each peer one message with all that is new, in this or the next turn."""
        self.heartbeat_due = -math.inf

    def commit_to(self, index: int) -> None:
        self.commit_index = self._raft._SyncObj__raftCommitIndex = index
        self.journal.set_commit_index(index)

    def skip_to(self, index: int) -> None:
        """Commit up to a snapshot, which does not show the outcomes of the commands in it."""
        self.commit_to(index)
        waiting = self._raft._SyncObj__commandsWaitingCommit
        for covered in [other for other in waiting if other <= index]:
            for _, settle in waiting.pop(covered):
                settle(None, Reason.UNKNOWN_OUTCOME)

    # -- other members -----------------------------------------------------------------------------

    def read_voters_from(self, index: int) -> None:
        """Update the voters after the entries from `index` on have been added or replaced."""
        configuration = self.configuration.cut_from(index)
        for command, entry_index, _ in self.journal.entries()[index - self.journal.first_index :]:
            if kind_of(command) == KIND_MEMBERS:
                configuration = configuration.appended(entry_index, decode_members(command))
        if configuration != self.configuration:
            self.set_configuration(configuration)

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

    def set_connected(self, peer: Peer, *, is_connected: bool) -> None:
        """Tell PySyncObj whether it may send entries to the peer."""
        if is_connected:
            self._port._onNodeConnected(peer)
        else:
            self._port._onNodeDisconnected(peer)

    def reset_progress(self, peer: Peer) -> None:
        """Make PySyncObj probe the peer's log from the end. Only `peers` count towards a majority."""
        self._port._onReadonlyNodeConnected(peer)

    def _track(self, peer: Peer) -> None:
        """Start tracking the peer's replication progress, keeping any progress already known."""
        if peer not in self.match_index:
            self.reset_progress(peer)
        self.answered_at[peer] = monotonic()
        if self.is_voter:
            self.transport.add(peer)

    def _forget(self, peer: Peer) -> None:
        self._port._onReadonlyNodeDisconnected(peer)
        self.answered_at.pop(peer, None)
        self.transport.drop(peer)
