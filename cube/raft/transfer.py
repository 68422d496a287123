"""Transfer Raft leadership to a follower.

New commands are delayed until the follower has caught up. The follower then starts an election
immediately.
"""

from typing import NamedTuple

from cube.raft.library import Callback, Peer, Reason, monotonic
from cube.raft.member import Member

TRANSFERS_WAITING_MAX = 16


class Transfer(NamedTuple):
    """A request to transfer leadership, optionally to the member `to`.

    `deadline` uses the Raft library's clock.
    """

    deadline: float
    settle: Callback
    to: str | None


class LeadershipTransfer:
    """A leadership transfer, shared by all requests that arrive before it completes."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._waiting: list[Transfer] = []
        # the time at which a follower was told to start an election
        self._campaign_requested_at = 0.0

    @property
    def is_under_way(self) -> bool:
        """Return True while a transfer is in progress.

        New commands wait during this time, because they would keep the next leader from catching
        up.
        """
        return bool(self._waiting)

    def request(self, transfer: Transfer) -> None:
        """Queue a transfer request. The first request determines the next leader."""
        if len(self._waiting) >= TRANSFERS_WAITING_MAX:
            transfer.settle(None, Reason.QUEUE_FULL)
        elif not self._member.is_leader:
            transfer.settle(None, Reason.NOT_LEADER)
        elif transfer.to == self._member.address:
            transfer.settle(None, Reason.SUCCESS)
        elif not self._transferees(transfer.to):
            transfer.settle(None, Reason.REQUEST_DENIED)
        else:
            self._waiting.append(transfer)

    def step(self) -> None:
        """Advance the transfer: find a follower that has caught up, then wait for a new leader."""
        if not self._waiting:
            return
        member = self._member
        now = monotonic()
        is_too_late = now > max(transfer.deadline for transfer in self._waiting)
        if not member.is_leader:
            # Finish only once the new leader is known, because the caller may need it immediately.
            if member.leader is not None:
                self._finish(Reason.SUCCESS)
            elif is_too_late:
                self._finish(Reason.MISSING_LEADER)
        elif is_too_late:
            self._finish(Reason.REQUEST_DENIED)
        elif now - self._campaign_requested_at > member.settings.election_min_ms / 1000:
            transferees = self._transferees(self._waiting[0].to)
            if transferees and member.transfer_to(
                max(transferees, key=member.match_index.__getitem__)
            ):
                self._campaign_requested_at = now

    def _transferees(self, to: str | None) -> list[Peer]:
        is_up = self._member.transport.is_up
        return [peer for peer in self._member.peers if to in (None, peer.id) and is_up(peer)]

    def _finish(self, reason: int) -> None:
        self._campaign_requested_at = 0.0
        waiting, self._waiting = self._waiting, []
        leader = self._member.leader.id if self._member.leader is not None else None
        for transfer in waiting:
            is_wrong_leader = reason == Reason.SUCCESS and transfer.to not in (None, leader)
            transfer.settle(None, Reason.REQUEST_DENIED if is_wrong_leader else reason)
