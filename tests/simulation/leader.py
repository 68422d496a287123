"""The simulated Raft leader's handling of proposals and read barriers from other members."""

from collections.abc import Callable

from tests.simulation.raft import Member


def serve(
    member: Member, request_kind: str, data: bytes, reply: Callable[[int, int], None]
) -> None:
    """Handle a request sent to the leader.

    Reply with (0, 0) if this member is not the leader.
    """
    if not member.leads:
        reply(0, 0)
    elif request_kind == "append":
        reply(member.append(data, member.voters), member.disk.term)
    else:
        confirm(member, reply)


def confirm(member: Member, reply: Callable[[int, int], None]) -> None:
    """Reply with the current commit index once a majority confirms this member's leadership."""
    term, me = member.disk.term, member.address
    index = max(member.disk.committed, member.first_own)
    confirmations = {me}

    def on_confirmed(voter: str) -> Callable[[Member], None]:
        def act(leader: Member) -> None:
            if leader.leads and leader.disk.term == term and voter not in confirmations:
                confirmations.add(voter)
                reply_if_confirmed()

        return act

    def ask(voter: Member) -> None:
        if voter.disk.term == term:
            voter.wire.send(voter.address, me, on_confirmed(voter.address))

    def reply_if_confirmed() -> None:
        if len(confirmations) == len(member.voters) // 2 + 1:
            reply(index, term)

    reply_if_confirmed()
    for address in member.voters:
        if address != me:
            member.wire.send(me, address, ask)
