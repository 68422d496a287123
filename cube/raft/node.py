"""RaftNode, which assembles a member's components, runs its loop and dispatches its messages."""

import functools
import logging
import os
from collections.abc import Callable
from pathlib import Path

from cube.ports.log import LogStatus, RaftRole, Replica, Voter
from cube.raft.allowed import Roles, accepts_message
from cube.raft.applying import Applier, Compaction
from cube.raft.directory import (
    JOURNAL,
    MEMBER,
    MemberFile,
    lock,
    open_configuration,
    open_journal,
    open_member,
    write_member,
)
from cube.raft.election import Election
from cube.raft.feeding import Office, View
from cube.raft.learner import Learner
from cube.raft.library import Message, Peer, monotonic
from cube.raft.member import Member
from cube.raft.membership import STEP_S, Membership
from cube.raft.offline import apply_recovery_order
from cube.raft.proposing import Proposals
from cube.raft.replication import Replication
from cube.raft.safeguards import Safeguards
from cube.raft.settings import LEADER_FALLBACK_MS, RaftSettings
from cube.raft.storage.snapshots import SnapshotStore
from cube.raft.transfer import LeadershipTransfer
from cube.raft.transport.peer_tls import PeerTls
from cube.raft.transport.sockets import AddressFinder
from cube.raft.transport.transport import PeerTransport

logger = logging.getLogger(__name__)

# Maximum interval between runs of two periodic actions: saving the commit index and checking for
# overdue replies.
POLL_S_MAX = 1.0
# A voter that is missing more than this many committed entries is still catching up, so learners
# should not fetch the log from it.
BEHIND_ENTRIES_MAX = 10_000
# Delay between attempts to use a failed disk again.
DISK_RETRY_S = 1.0


class RaftNode:
    """A complete Raft member, owned by the Raft thread.

    Other threads may use only `proposals.queue` and `member.wake()`.
    """

    def __init__(
        self,
        address: str,
        *,
        members: tuple[str, ...],
        directory: Path,
        replica: Replica,
        stamp: Callable[[], int],
        settings: RaftSettings,
        joining: bool,
        cluster: str,
        tls: PeerTls | None = None,
        listen_at: str | None = None,
        lineage: str = "",
        at: str | None = None,
        find: AddressFinder = lambda _member: (),
    ) -> None:
        """Open the log and apply the committed entries. Call listen() next.

        Raise Unavailable if the directory is in use, BadConfig if it belongs to another address,
        BadPacket if it is damaged, and OSError for I/O errors.
        """
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._lock_fd = lock(directory)
        try:
            apply_recovery_order(directory, settings)
            self._member_path = directory / MEMBER
            file = open_member(
                self._member_path, address, members, joining=joining, lineage=lineage
            )
            self.lineage = file.lineage
            self.snapshots = SnapshotStore(directory)
            data = self.snapshots.load()
            header = self.snapshots.header
            self.journal = open_journal(directory / JOURNAL, header, settings)
            voters = open_configuration(self.journal, header, frozenset(file.founders))
            # Adding the lineage (the id of the log's history) to the cluster id shuts out members
            # that were not part of a cluster recovery.
            cluster = f"{cluster}/{file.lineage}" if file.lineage else cluster
            self.transport = PeerTransport(address, cluster, tls, listen_at, at=at, find=find)
            self.member = Member(address, self.journal, voters, self.transport, settings)
            # True until this member's addition as a voter is committed
            self._is_joining = file.joining
            self._create_components(replica, stamp)
            self.applier.recover(data)
            self.member.before_poll(self._finish_work)
        except BaseException:
            os.close(self._lock_fd)
            raise
        if address in self.member.configuration.at(self.member.applied_index):
            self._is_joining = False  # the snapshot or the log may be newer than the `member` file

    def _create_components(self, replica: Replica, stamp: Callable[[], int]) -> None:
        member = self.member
        snapshots = self.snapshots
        self._recovered_index = member.commit_index
        self._listened_at = 0.0  # when peers' messages were last read
        self._disk_retry_at = 0.0
        self.applier = Applier(member, snapshots, replica, self._on_voters_committed)
        self.compaction = Compaction(member, snapshots, replica)
        self.safeguards = Safeguards(member)
        self.replication = Replication(
            member, self.safeguards, snapshots, self.applier.install_snapshot
        )
        self.election = Election(member, is_restarted=self._recovered_index > 1)
        self.proposals = Proposals(member, stamp)
        self.membership = Membership(member)
        self.transfer = LeadershipTransfer(member)
        self.learner = Learner(
            member=member, snapshots=snapshots, applier=self.applier, election=self.election
        )
        member.plug_in(
            send=self.replication.send,
            serializer=self.replication,
            on_commit=self.safeguards.on_commit,
            apply=self.applier.apply,
        )
        self.transport.on_peer_message = self.on_message
        self.transport.on_peer_up = self.replication.on_peer_up
        self.transport.on_peer_down = self.proposals.on_peer_down
        self.transport.on_peer_silent = self.election.on_peer_silent

    def _on_voters_committed(self) -> None:
        member = self.member
        voters = member.configuration.at(member.applied_index)
        logger.info(
            "raft_voters index=%d voters=%s", member.applied_index, ",".join(sorted(voters))
        )
        if self._is_joining and member.address in voters:
            self._is_joining = False
            founders = tuple(sorted(member.configuration.current))
            file = MemberFile(member.address, founders, joining=False, lineage=self.lineage)
            try:
                write_member(self._member_path, file)
            except OSError as error:
                # On its next start, this member will learn from the log that it has joined.
                self.journal.fail(error)

    def listen(self) -> None:
        """Accept connections and dial the peers. Raise BadConfig or Unavailable on failure."""
        self.transport.listen(self.member.poller)
        self.member.set_configuration(self.member.configuration)

    # -- one iteration -----------------------------------------------------------------------------

    def turn(self) -> None:
        """Do all work that is due, then wait for a message, a command or the next deadline.

        The order of operations prevents data loss. A vote is written to disk before it is sent. A
        follower syncs its new entries once per iteration and then acknowledges them. The leader
        sends its entries first and syncs them in parallel with the followers. Only then does it
        count itself towards the majority.
        """
        now = monotonic()
        late_s = now - self._listened_at if self._listened_at else 0.0
        self.transport.on_tick(now)
        self.journal.sync()
        if self.journal.fault:
            self._step_fault(now)
        self.membership.step()
        self.transfer.step()
        self.learner.step(self.proposals.needed_leader)
        self.tick(POLL_S_MAX, late_s)
        self._listened_at = monotonic()
        self.safeguards.flush_acks()
        self.transport.flush()

    def tick(self, wait_s_max: float, late_s: float = 0.0) -> None:
        """Run PySyncObj's part of a loop iteration.

        `late_s` is how long this thread was paused. Messages that peers sent during the pause are
        still unread, so the pause does not count towards the peers' timeouts.
        """
        member = self.member
        is_late = late_s > member.settings.heartbeat_ms / 1000
        self.election.step(is_late=is_late)
        may_campaign = self.election.may_campaign()
        if self.proposals.queue and self._may_take_proposals and not may_campaign:
            self.proposals.take_waiting()
        self.replication.resume_peers()
        self.transport.is_transfer = member.is_transferee
        quorum_s = LEADER_FALLBACK_MS / 1000 + (late_s if is_late else 0.0)
        member.run_turn(min(wait_s_max, self._wait_s()), quorum_s, may_campaign=may_campaign)
        if member.is_candidate:
            self.election.retry_soon()

    def _finish_work(self) -> None:
        self.transport.flush()  # send first, so that followers sync in parallel with this member
        self.journal.sync()
        self.applier.step()
        self.compaction.step()
        self.transport.flush()
        if self.member.commit_index > self.member.applied_index and not self.member.is_loading:
            self.member.wake()

    @property
    def _may_take_proposals(self) -> bool:
        """Return False during a leadership transfer or while connecting to a new leader."""
        member = self.member
        return not self.transfer.is_under_way and (
            member.is_leader
            or member.leader is None
            or not self.transport.is_dialling(member.leader)
        )

    def _wait_s(self) -> float:
        """Return how long the thread can sleep after this turn before any work is due."""
        member = self.member
        now = monotonic()
        if self.proposals.queue and self._may_take_proposals:
            return 0.0
        if not member.is_leader:
            wake_at = member.election_deadline
        elif member.heartbeat_due < now:  # it is sent in this turn
            wake_at = now + member.settings.heartbeat_ms / 1000
        else:
            wake_at = member.heartbeat_due
        wake_at = min(wake_at, self.transport.next_wake())
        if self.journal.fault:
            wake_at = min(wake_at, self._disk_retry_at)
        if self.membership.is_changing or self.transfer.is_under_way:
            wake_at = min(wake_at, now + STEP_S)
        return max(0.0, wake_at - now)

    def _step_fault(self, now: float) -> None:
        """Step down after a disk failure, and stay silent until the disk works again.

        The member can still answer queries about its state.
        """
        member = self.member
        if member.is_leader:
            # The next leader's log decides the outcome of uncommitted entries, unless their callers
            # time out first.
            logger.warning("raft_stepped_down term=%d reason=%s", member.term, self.journal.fault)
            member.become_follower(member.term)
            # disconnect, so that the other members hold an election immediately
            self.transport.hang_up()
            self._disk_retry_at = now + DISK_RETRY_S
        elif now >= self._disk_retry_at:
            self._disk_retry_at = now + DISK_RETRY_S
            if self.journal.retry():
                self.transport.unmute()

    # --- messages

    def on_message(self, peer: Peer, message: Message) -> None:
        """Dispatch a message, or drop it if `peer` is not allowed to send it."""
        member = self.member
        election = self.election
        kind = message["type"]
        roles = 0
        if peer in member.peers:
            roles |= Roles.VOTER
        if peer in member.newcomers:
            roles |= Roles.LEARNER
        if peer == member.leader:
            roles |= Roles.LEADER
        if not accepts_message(
            kind, roles, heard_from_leader=election.heard_from_leader_recently()
        ):
            return
        match kind:
            case "append_entries":
                election.end_pre_vote()
                self.replication.on_append_entries(peer, message)
            case "next_node_idx":
                self.replication.on_ack(peer, message)
            case "apply_command":
                self.proposals.on_forwarded(peer, message)
            case "term_hint":
                member.observe_term(message["term"])
            case "pre_vote":
                election.on_pre_vote(peer, message)
            case "pre_vote_ok":
                election.on_pre_vote_ok(peer, message)
            case "request_vote":
                election.on_request_vote(peer, message, is_voter=bool(roles & Roles.VOTER))
            case "response_vote":
                self.safeguards.on_vote(peer, message)
            case _:  # timeout_now or apply_command_response
                member.deliver(peer, message)

    # --- status

    def _has_quorum(self) -> bool:
        """Return True if this member is in contact with a quorum.

        A follower must have heard from the leader recently, and a leader from a majority.
        """
        member = self.member
        now = monotonic()
        window = member.settings.election_max_ms / 1000
        if self.journal.fault:
            return False
        if not member.is_leader:
            window = window if member.is_voter else self.learner.confirmation_timeout_s
            return member.leader is not None and now - member.heard_at < window
        responding = sum(now - member.answered_at[peer] < window for peer in member.peers)
        return responding + 1 >= member.quorum_size

    def status(self) -> LogStatus:
        member = self.member
        if member.is_leader:
            role = RaftRole.LEADER
        else:
            role = RaftRole.VOTER if member.is_voter else RaftRole.LEARNER
        return LogStatus(
            role=role,
            term=member.term,
            leader=member.leader.id if member.leader is not None else None,
            commit_index=member.commit_index,
            applied_index=member.applied_index,
            voters=_voters(member.configuration.current),
            quorum=self._has_quorum(),
            ready=self._is_ready(),
            fault=self.journal.fault,
            lineage=self.lineage,
        )

    def _is_ready(self) -> bool:
        member = self.member
        if member.applied_index < self._recovered_index:
            return False
        return not member.is_leader or member.has_applied_own_term

    def view(self, status: LogStatus) -> View:
        """Return the current view of the log, from which LogFeed serves entries to other members."""
        known = 0 if self.member.is_leader else self.replication.leader_commit_index
        is_behind = known - status.commit_index > BEHIND_ENTRIES_MAX
        office = Office(
            status.term,
            status.leader or "",
            status.quorum and not is_behind,
            self.transport.cluster,
        )
        return View(office, status.commit_index, self.journal.entries(), status.fault)

    # -- shutdown ----------------------------------------------------------------------------------

    def close(self) -> None:
        """Close all sockets and files, so that the directory can be opened again."""
        self.transport.destroy()
        self.snapshots.close()
        try:
            self.applier.end_loading()
        except Exception as error:  # noqa: BLE001 - there is no caller to report it to
            logger.error("raft_load_failed error=%r", error)
        self.journal._destroy()
        os.close(self._lock_fd)


@functools.lru_cache(maxsize=8)
def _voters(addresses: frozenset[str]) -> tuple[Voter, ...]:
    """Return the sorted voters, cached because every iteration needs them."""
    return tuple(Voter(address) for address in sorted(addresses))
