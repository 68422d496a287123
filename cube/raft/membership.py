"""Change the set of voters, one change at a time.

PySyncObj makes several changes at once. This module queues the changes instead, and appends each
only after the previous change and the leader's first entry are committed.

PySyncObj also adds voters that are down, which can cause a loss of quorum. This module makes a new
member catch up before it becomes a voter. Until then, the leader sends entries to the member but
does not count it towards the quorum.

A leader cannot remove itself and must transfer leadership first.
"""

from collections import deque

from cube.ports.log import Progress
from cube.raft.commands import MEMBERS_MAX, encode_members
from cube.raft.library import Callback, Peer, Reason, monotonic
from cube.raft.member import Member

CHANGES_WAITING_MAX = 64
# A prospective voter counts as caught up when it is this close to the end of the log, since the
# remaining entries fit in a message or two.
CATCH_UP_ENTRIES_MAX = 100
# Interval at which the Raft thread wakes while voter changes are queued.
STEP_S = 0.025


class Change:
    """A request to add or remove the voter `address`. `deadline` uses PySyncObj's clock."""

    __slots__ = ("_settle", "address", "deadline", "is_addition", "is_appended", "is_settled")

    def __init__(
        self, address: str, deadline: float, settle: Callback, *, is_addition: bool
    ) -> None:
        self.address = address
        self.deadline = deadline
        self.is_addition = is_addition
        self.is_appended = False
        self.is_settled = False
        self._settle = settle

    def settle(self, result: object, reason: int) -> None:
        if not self.is_settled:
            self.is_settled = True
            self._settle(result, reason)


class Membership:
    """A queue that carries out requested voter changes one at a time."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._changes: deque[Change] = deque()

    @property
    def is_changing(self) -> bool:
        return bool(self._changes)

    def request(self, change: Change) -> None:
        if len(self._changes) >= CHANGES_WAITING_MAX:
            change.settle(None, Reason.QUEUE_FULL)
        else:
            self._changes.append(change)

    def step(self) -> None:
        """Advance the first queued change, if possible."""
        member = self._member
        changes = self._changes
        now = monotonic()
        while changes:
            change = changes[0]
            if not change.is_settled and (not member.is_leader or now > change.deadline):
                reason = Reason.REQUEST_DENIED if member.is_leader else Reason.NOT_LEADER
                change.settle(None, Reason.UNKNOWN_OUTCOME if change.is_appended else reason)
            if not change.is_settled and not change.is_appended:
                self._step_change(change)
            if not change.is_settled:
                break
            changes.popleft()
        if member.newcomers:
            member.prune_newcomers(frozenset(c.address for c in changes if c.is_addition))

    def _step_change(self, change: Change) -> None:
        member = self._member
        if member.configuration.last_index > member.commit_index or not member.has_applied_own_term:
            return
        current = member.configuration.current
        if (change.address in current) == change.is_addition:
            change.settle(None, Reason.SUCCESS)
        elif (not change.is_addition and change.address == member.address) or (
            change.is_addition and len(current) >= MEMBERS_MAX
        ):
            change.settle(None, Reason.REQUEST_DENIED)
        elif not change.is_addition:
            self._append_voters(change, current - {change.address})
        elif self._has_caught_up(Peer(change.address)):
            self._append_voters(change, current | {change.address})

    def _has_caught_up(self, peer: Peer) -> bool:
        member = self._member
        if peer not in member.newcomers:
            member.add_newcomer(peer)
            return False
        matched = member.match_index[peer]
        is_close = matched + CATCH_UP_ENTRIES_MAX >= member.journal.last_index
        return member.transport.is_up(peer) and matched > 0 and is_close

    def _append_voters(self, change: Change, voters: frozenset[str]) -> None:
        change.is_appended = True
        self._member.submit([(encode_members(voters), change.settle)])
        self._member.read_voters_from(self._member.journal.last_index)

    def progress(self) -> tuple[Progress, ...]:
        """Return the other members' replication progress.

        The result is empty unless this member is the leader.
        """
        member = self._member
        now = monotonic()
        if not member.is_leader:
            return ()
        last_index = member.journal.last_index
        matched = member.match_index
        return tuple(
            Progress(
                peer.id,
                matched[peer],
                last_index - matched[peer],
                int((now - member.answered_at[peer]) * 1000),
            )
            for peer in sorted(member.peers | member.newcomers, key=lambda peer: peer.id)
        )
