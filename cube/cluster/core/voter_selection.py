"""Pure logic that decides which nodes should be voters, one safe membership change at a time.

See docs/architecture.md#who-votes. The leader runs this logic again after each committed change, so
a crash between two changes needs no special recovery.

The target is the largest odd number ≤ min(registered nodes, raft.voters). A node that is merely
down still counts, so a failure never lowers the target. The goal is to have that many voters, all
registered and live. The invariant is that live voters form a majority of all voters after every
change.

A voter is *live* if it has responded to this leader recently, and *dead* if it has been silent for
dead_voter_grace. In between, no action is taken. A learner is *ready* if it is registered, live and
caught up according to its heartbeats. The leader sends a ready learner the remaining entries, and
counts its vote only once it has received all of them.

A dead voter is removed in two cases: if a ready learner can replace it, or if three live voters
remain and the removal lets the cluster survive one more failure. The dead voter is removed before
its replacement is added. That way, the replacement can fail without harm until it is a voter, and
the same live voters form the quorum before and after the removal.

With three voters, the order is reversed. Removing the dead voter first would leave two, who are
both needed for every election. If one of them were lost, or had just been lost unnoticed, even the
return of the removed voter would not help. With the replacement added first, any three of the four
can elect a leader. The cost is that the replacement must not fail between the two changes.

If the number of voters is odd, voters are added only when two learners are ready. An even number
tolerates no more failures than the odd number below it, so it should be temporary.

Finally, a leader transfers leadership if its node is *resting*, meaning that it is draining or
cordoned, has a wrong clock, or cannot perform a leader's duties.
"""

from collections.abc import Mapping

import msgspec

from cube.model.cluster_warnings import WarningText
from cube.model.units import format_duration

# Voters respond to every heartbeat, so this timeout can be short. It is also how long a leader
# waits for responses before it steps down.
LIVE_MS = 1_500
# Learners send a heartbeat every second, so this tolerates one lost heartbeat.
LEARNER_LIVE_MS = 3_000
# A voter that is at most this many log entries behind (one or two messages' worth) still counts as
# caught up.
LAG_ENTRIES_MAX = 100
# maximum lag for learners, which is higher than for voters because learners report their log
# position only once a second
LEARNER_LAG_MAX = 1_000
ONE_VOTER = WarningText(
    "only one voter: the cluster cannot survive its loss", "run at least three nodes"
)
# A dead voter may be removed without a replacement if this many live voters remain.
LIVE_KEPT_MIN = 3


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is a voter, is registered, or both.

    `is_registered` is False if the node was removed or has left. `silent_ms` is the time since this
    leader last heard from the node, or since the leader was elected. `lag` is the number of log
    entries that the node lacks, or None if the node has not responded yet.
    """

    address: str
    name: str = ""
    is_registered: bool = True
    joined_at_ms: int = 0
    silent_ms: int = 0
    lag: int | None = None
    # True if the node should not be the leader, because it is draining or cordoned and may go away
    # soon, its clock is wrong, part of its agent keeps failing, or a database cannot reach it.
    is_unfit_to_lead: bool = False


class LeaderView(msgspec.Struct, frozen=True, kw_only=True):
    """The leader's view of the cluster.

    `members` is keyed by address and contains every voter, including the leader.
    `has_tried_handover` is True if this node should give up leadership (see
    `Member.is_unfit_to_lead`) and has already tried to transfer it in the current term.
    """

    leader: str
    voters: frozenset[str]
    members: Mapping[str, Member]
    voters_max: int = 5
    dead_voter_grace_ms: int = 10_000
    has_tried_handover: bool = False

    def is_live(self, address: str) -> bool:
        member = self.members[address]
        live_ms = LIVE_MS if address in self.voters else LEARNER_LIVE_MS
        return address == self.leader or (member.lag is not None and member.silent_ms < live_ms)

    def is_dead(self, address: str) -> bool:
        silent_ms = self.members[address].silent_ms
        return address != self.leader and silent_ms >= max(self.dead_voter_grace_ms, LIVE_MS)

    def live(self, voters: frozenset[str]) -> int:
        return sum(self.is_live(address) for address in voters)


class AddVoter(msgspec.Struct, frozen=True):
    address: str
    why: str


class RemoveVoter(msgspec.Struct, frozen=True):
    """A membership change that removes a voter other than the leader."""

    address: str
    why: str


class TransferLeadership(msgspec.Struct, frozen=True):
    address: str
    why: str


Step = AddVoter | RemoveVoter | TransferLeadership


class Decision(msgspec.Struct, frozen=True):
    """A decision about the next membership change.

    The change is None if no change is needed or possible. `why` is an explanation for users, and is
    None if the voters are healthy.
    """

    step: Step | None
    why: WarningText | None


def target(registered: int, voters_max: int) -> int:
    """Return the desired number of voters.

    This is the largest odd number that exceeds neither `registered` nor `voters_max`, and is at
    least 1.
    """
    limit = max(1, min(registered, voters_max))
    return limit if limit % 2 else limit - 1


def has_quorum(view: LeaderView, voters: frozenset[str]) -> bool:
    return view.live(voters) > len(voters) // 2


def _is_quorum_lost(view: LeaderView) -> bool:
    """Return True if at least half of the voters have failed to respond in time.

    Voters are given time to respond because a newly elected leader has not heard from any of them
    yet.
    """
    lagging = sum(
        address != view.leader and view.members[address].silent_ms >= LIVE_MS
        for address in view.voters
    )
    return 2 * lagging >= len(view.voters)


def decide(view: LeaderView) -> Decision:
    """Return the next membership change.

    `seen.voters` must be committed, since only one change may be in progress at a time.
    """
    if not has_quorum(view, view.voters):
        why = WarningText("no quorum: voters cannot be added or removed")
        return Decision(None, why if _is_quorum_lost(view) else None)
    wanted = target(sum(m.is_registered for m in view.members.values()), view.voters_max)
    ready = _ready_learners(view)
    step = (
        _replace_departed_leader(view, ready)
        or _add_before_removing(view, wanted, ready)
        or _remove_gone_or_dead(view, wanted, is_replaceable=bool(ready))
        or _remove_surplus(view, wanted)
        or _add(view, wanted, ready)
        or _replace_resting_leader(view)
    )
    return Decision(step, WarningText(step.why) if step is not None else _why_not(view, wanted))


def may_remove(view: LeaderView, address: str) -> str | None:
    """Return the reason why this voter cannot be removed now, or None if removal is allowed."""
    if address not in view.voters:
        return None
    name = view.members[address].name
    if address == view.leader:
        return f"{name} is the leader; transfer leadership first"
    if not has_quorum(view, view.voters - {address}):
        return f"without {name} there would be no quorum"
    return None


def may_transfer(view: LeaderView, address: str | None) -> str | None:
    """Return the reason why leadership cannot be transferred to `address`, or None if it can.

    If `address` is None, the target is chosen by `choose_successor`.
    """
    if address is None:
        return None if choose_successor(view) else "no other voter is responding and up to date"
    if address == view.leader:
        return None
    if address not in view.voters:
        name = view.members[address].name if address in view.members else address
        return f"{name} is not a voter, so it cannot become leader"
    member = view.members[address]
    if not view.is_live(address) or member.lag is None:
        return f"{member.name} is not responding"
    if member.lag > LAG_ENTRIES_MAX:
        return f"{member.name} has not caught up: it is {member.lag} log entries behind"
    return None


def choose_successor(view: LeaderView) -> str | None:
    """Return the voter that should succeed this leader, or None if no voter is caught up.

    Prefer voters that are fit to lead (see `Member.is_unfit_to_lead`), and among those, the voter
    with the least replication lag.
    """
    successors = _successors(view)
    return successors[0].address if successors else None


def _successors(view: LeaderView) -> list[Member]:
    candidates = [
        view.members[address]
        for address in view.voters - {view.leader}
        if view.members[address].is_registered and may_transfer(view, address) is None
    ]
    return sorted(
        candidates, key=lambda member: (member.is_unfit_to_lead, member.lag or 0, member.address)
    )


def _ready_learners(view: LeaderView) -> list[Member]:
    """Return the learners that are ready to become voters, longest-standing first."""
    learners = [
        member
        for address, member in view.members.items()
        if address not in view.voters
        and member.is_registered
        and view.is_live(address)
        and member.lag is not None
        and member.lag <= LEARNER_LAG_MAX
    ]
    return sorted(learners, key=lambda member: (member.joined_at_ms, member.address))


def _replace_departed_leader(view: LeaderView, ready: list[Member]) -> Step | None:
    """Return the membership change that replaces a leader whose node has left the cluster.

    This is a special case because a leader never removes itself.
    """
    if view.members[view.leader].is_registered:
        return None
    why = f"{view.members[view.leader].name} is leaving the cluster"
    to = choose_successor(view)
    if to is not None:
        return TransferLeadership(to, why)
    is_alone = not any(
        view.is_live(address) and view.members[address].is_registered
        for address in view.voters - {view.leader}
    )
    return AddVoter(ready[0].address, why) if ready and is_alone else None


def _replace_resting_leader(view: LeaderView) -> Step | None:
    """Return a step that transfers leadership away from a node that should no longer lead.

    See `Member.is_unfit_to_lead` for the criteria. The successor must be fit to lead, which
    prevents endless transfers. A transfer is tried only once per term, because it blocks commands.
    """
    if not view.members[view.leader].is_unfit_to_lead or view.has_tried_handover:
        return None
    successors = [member.address for member in _successors(view) if not member.is_unfit_to_lead]
    why = f"{view.members[view.leader].name} is draining, cordoned or faulty"
    return TransferLeadership(successors[0], why) if successors else None


def _add_before_removing(view: LeaderView, wanted: int, ready: list[Member]) -> Step | None:
    """Return a step that adds the replacement for a dead voter, if there are only three voters."""
    voters = [view.members[address] for address in sorted(view.voters)]
    if len(voters) != 3 or wanted < 3 or not all(voter.is_registered for voter in voters):
        return None
    dead = [voter.address for voter in voters if view.is_dead(voter.address)]
    if not dead or not ready:
        return None
    return AddVoter(ready[0].address, _why_removed(view, dead[0], is_gone=False))


def _remove_gone_or_dead(view: LeaderView, wanted: int, *, is_replaceable: bool) -> Step | None:
    others = sorted(view.voters - {view.leader})
    gone = [address for address in others if not view.members[address].is_registered]
    dead = [address for address in others if address not in gone and view.is_dead(address)]
    is_surplus = len(view.voters) > wanted
    # If the number of voters is odd, removing a single dead voter does not improve fault tolerance,
    # so keep that voter in case it comes back.
    is_gain = len(view.voters) % 2 == 0 or len(dead) > 1
    for address in [*gone, *dead]:
        rest = view.voters - {address}
        is_spare = is_gain and view.live(rest) >= LIVE_KEPT_MIN
        can_remove = address in gone or is_surplus or is_replaceable or is_spare
        if can_remove and has_quorum(view, rest):
            return RemoveVoter(address, _why_removed(view, address, is_gone=address in gone))
    return None


def _why_removed(view: LeaderView, address: str, *, is_gone: bool) -> str:
    member = view.members[address]
    if is_gone:
        return f"{member.name or address} is no longer a member of the cluster"
    return f"voter {member.name} has not responded for {format_duration(member.silent_ms)}"


def _remove_surplus(view: LeaderView, wanted: int) -> Step | None:
    """Return a step that removes a surplus voter.

    Unresponsive voters are removed first, followed by the newest voters.
    """
    if len(view.voters) <= wanted:
        return None
    others = [view.members[address] for address in view.voters - {view.leader}]
    others.sort(key=lambda m: (view.is_live(m.address), -m.joined_at_ms, m.address))
    for member in others:
        if has_quorum(view, view.voters - {member.address}):
            return RemoveVoter(
                member.address, f"{wanted} voters are enough for this number of nodes"
            )
    return None


def _add(view: LeaderView, wanted: int, ready: list[Member]) -> Step | None:
    count = len(view.voters)
    if count >= wanted:
        return None
    if count % 2 and (len(ready) < 2 or view.live(view.voters) < count):
        return None
    return AddVoter(ready[0].address, f"{count} of {wanted} voters") if ready else None


def _why_not(view: LeaderView, wanted: int) -> WarningText | None:
    silent = sorted(
        view.members[address].name or address
        for address in view.voters
        if not view.is_live(address)
    )
    if silent:
        return WarningText(
            f"voters not responding, and no node can replace them yet: {', '.join(silent)}"
        )
    if len(view.voters) < wanted:
        return WarningText(
            f"{len(view.voters)} of {wanted} voters", "waiting for another node to catch up"
        )
    return ONE_VOTER if wanted == 1 else None
