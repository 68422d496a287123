"""Transferring leadership: commands wait until a follower has caught up; then it campaigns at once."""

from __future__ import annotations

from typing import NamedTuple

from cube.raft.library import Callback, Peer, Reason, monotonic
from cube.raft.member import Member

TRANSFERS_WAITING_MAX = 16


class Transfer(NamedTuple):
    """A request for another leader; `to` may name it. `deadline` is on the library's clock."""

    deadline: float
    settle: Callback
    to: str | None


class LeadershipTransfer:
    """One transfer answers all requests that came until its end."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._waiting: list[Transfer] = []
        self._told_at = 0.0  # when a follower was told to campaign

    @property
    def is_under_way(self) -> bool:
        """New commands wait until the next leader is known: they would keep it from catching up."""
        return bool(self._waiting)

    def request(self, transfer: Transfer) -> None:
        """The first request chooses the next leader."""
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
        """The leader looks for a follower that has caught up, then waits to hear of the new leader."""
        if not self._waiting:
            return
        member, now = self._member, monotonic()
        is_too_late = now > max(transfer.deadline for transfer in self._waiting)
        if not member.is_leader:
            # Not before the new leader is known: the caller may need it at once.
            if member.leader is not None:
                self._end(Reason.SUCCESS)
            elif is_too_late:
                self._end(Reason.MISSING_LEADER)
        elif is_too_late:
            self._end(Reason.REQUEST_DENIED)
        elif now - self._told_at > member.settings.election_min_ms / 1000:
            transferees = self._transferees(self._waiting[0].to)
            if transferees and member.transfer_to(
                max(transferees, key=member.match_index.__getitem__)
            ):
                self._told_at = now

    def _transferees(self, to: str | None) -> list[Peer]:
        is_up = self._member.transport.is_up
        return [peer for peer in self._member.peers if to in (None, peer.id) and is_up(peer)]

    def _end(self, reason: int) -> None:
        self._told_at = 0.0
        waiting, self._waiting = self._waiting, []
        leader = self._member.leader.id if self._member.leader is not None else None
        for transfer in waiting:
            is_another = reason == Reason.SUCCESS and transfer.to not in (None, leader)
            transfer.settle(None, Reason.REQUEST_DENIED if is_another else reason)
