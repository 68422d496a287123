"""Maintain the set of Raft voters, as decided by cube.cluster.core.voter_selection.

The loop runs on every node but is active only while the node is the leader.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.core.clocks import is_off
from cube.cluster.core.voter_selection import (
    AddVoter,
    Decision,
    LeaderView,
    Member,
    RemoveVoter,
    Step,
    TransferLeadership,
    choose_successor,
    decide,
    may_remove,
    may_transfer,
)
from cube.cluster.state_feed import StateFeed
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import WarningText
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.ports.clock import Clock
from cube.ports.log import Log, LogStatus, Progress
from cube.ports.remote import Redirected, RemoteNodes

TICK_S = 0.25  # interval between checks of the voter set; a change of leader also triggers a check
FOLLOWER_TICKS = 20  # other nodes wait this many ticks, unless the log reports a change
# timeout for one membership change, including the wait for the previous change to finish
STEP_MS = 5_000
# delay after a failed membership change; the cause usually lasts longer than one tick
RETRY_S = 1.0
# How long a manual leadership transfer waits for a voter that is unresponsive or lagging. A newly
# added voter needs this time to respond.
SUCCESSOR_WAIT_MS = 2_000
SUCCESSOR_POLL_INTERVAL_S = 0.05
BROKEN_LINK_MS = 4_000  # gossip would have noticed by now if a silent node were dead


_log = logging.getLogger(__name__)


class _LogPosition(msgspec.Struct, frozen=True):
    """A node's last log index and its lag behind the commit index, as of its last heartbeat."""

    log_index: int
    lag: int
    at_ms: int


class VoterLoop:
    """The loop that adds and removes voters and transfers leadership.

    On the leader, `why` describes any problem with the set of voters. It is None on other nodes.
    """

    def __init__(
        self,
        *,
        log: Log,
        raft_address: str,
        feed: StateFeed,
        clock: Clock,
        remote: RemoteNodes,
        leader_http: Callable[[], str | None],
        voters_max: int,
        dead_voter_grace_ms: int,
        clock_off_ms: Callable[[NodeId], int] = lambda _: 0,
        is_unfit: Callable[[NodeId], bool] = lambda _: False,
        is_alive: Callable[[NodeId], bool] = lambda _: False,
    ) -> None:
        """Initialise the loop.

        For `clock_off_ms`, see ClusterClock.offset_of. `is_unfit` returns True for a voter whose agent
        cannot act as leader, and `is_alive` for a node that gossip reaches, perhaps through others.
        """
        self._is_alive = is_alive
        self._is_unfit = is_unfit
        self._clock_off_ms = clock_off_ms
        self._log = log
        self._raft_address = raft_address
        self._feed = feed
        self._clock = clock
        self._remote = remote
        self._leader_http = leader_http
        self._voters_max = voters_max
        self._grace_ms = dead_voter_grace_ms
        self._handed_over_in = -1  # last Raft term in which this node tried to transfer leadership
        self._positions: dict[NodeId, _LogPosition] = {}
        # Raft term in which the log positions were recorded; a new leader starts afresh
        self._positions_term = -1
        self._status_changed = asyncio.Event()
        self.why: WarningText | None = None

    def on_log_status(self, _status: LogStatus) -> None:
        self._status_changed.set()

    def note(self, node_id: NodeId, log_index: int) -> None:
        """Record the log index that a node reported in its heartbeat.

        The leader does not replicate to learners, so it tracks their progress through heartbeats.
        """
        if self._positions_term != self._log.status().term:
            self._positions.clear()
            self._positions_term = self._log.status().term
        lag = max(0, self._log.status().commit_index - log_index)
        self._positions[node_id] = _LogPosition(log_index, lag, self._clock.monotonic_ms())

    async def remove_vote(self, node_id: NodeId) -> None:
        """Ask the leader to remove a node from the set of voters.

        The node must be down or have left. May raise OutcomeUnknown or Unavailable, e.g. if the
        node's vote is still needed.
        """
        if self._log.status().leads:
            await self._remove_here(node_id)
        else:
            await self._ask_leader(lambda leader: self._remote.remove_vote(leader, node_id))

    async def transfer(self, node_id: NodeId | None) -> None:
        """Ask the leader to transfer leadership to the given node.

        If the node is None, the most up-to-date voter is chosen. May raise OutcomeUnknown or
        Unavailable, e.g. if the node cannot become leader.
        """
        if self._log.status().leads:
            await self._transfer_here(node_id)
        else:
            await self._ask_leader(lambda leader: self._remote.transfer(leader, node_id))

    async def _transfer_here(self, node_id: NodeId | None) -> None:
        to: str | None = None
        if node_id is not None:
            node = self._feed.state.nodes.get(node_id)
            if node is None:
                raise Unavailable(f"there is no node {node_id}")
            to = node.facts.member
        give_up_at_ms = self._clock.monotonic_ms() + SUCCESSOR_WAIT_MS
        while (
            refusal := may_transfer(view := self._membership_view(self._feed.state), to)
        ) is not None:
            can_pass = to is None or to in view.voters
            if (
                not can_pass
                or self._clock.monotonic_ms() >= give_up_at_ms
                or not self._log.status().leads
            ):
                raise Unavailable(refusal)
            await asyncio.sleep(SUCCESSOR_POLL_INTERVAL_S)
        try:
            await self._log.transfer_leadership(STEP_MS, to or choose_successor(view))
        except Unavailable as error:
            raise Unavailable(f"leadership was not transferred in time: {error}") from None

    async def progress(self) -> tuple[Progress, ...]:
        """Return the leader's view of the other members' progress. May raise Unavailable."""
        if self._log.status().leads:
            return self.progress_here()
        return await self._ask_leader(self._remote.progress)

    async def _ask_leader[T](self, ask: Callable[[str], Awaitable[T]]) -> T:
        """Call `ask` with the leader's HTTP address. Raise Unavailable if there is no leader."""
        leader = self._leader_http()
        if leader is None:
            raise Unavailable("no leader")
        try:
            return await ask(leader)
        except Redirected as redirect:
            raise Unavailable(f"the leader has just changed to {redirect.leader}") from None

    def progress_here(self) -> tuple[Progress, ...]:
        """Return the replication progress of all members, sorted by address.

        This must be called on the leader. The progress of voters comes from the Raft log, and the
        progress of learners comes from their heartbeats.
        """
        now_ms = self._clock.monotonic_ms()
        nodes = self._feed.state.nodes
        self._positions = {
            id_: position for id_, position in self._positions.items() if id_ in nodes
        }
        by_address = {one.address: one for one in self._log.progress()}
        voters = self._voters()
        for node_id, position in self._positions.items():
            address = nodes[node_id].facts.member
            if address not in voters:
                silent_ms = now_ms - position.at_ms
                by_address[address] = Progress(address, position.log_index, position.lag, silent_ms)
        return tuple(sorted(by_address.values(), key=lambda one: one.address))

    async def _remove_here(self, node_id: NodeId) -> None:
        node = self._feed.state.nodes.get(node_id)
        if node is None or node.facts.member not in self._voters():
            return
        if not node.may_be_removed:
            raise Unavailable(
                f"{node.name} is {node.display_status}; only a node that is down can lose its vote"
            )
        refusal = may_remove(self._membership_view(self._feed.state), node.facts.member)
        if refusal is not None:
            raise Unavailable(refusal)
        await self._log.remove_voter(node.facts.member, STEP_MS)

    async def run(self) -> None:
        while True:
            self._status_changed.clear()
            decision = self._decide()
            if decision.why != self.why:
                _log.info("voters why=%s", decision.why or "complete")
            self.why = decision.why
            if decision.step is not None:
                if not await self._apply_step(decision.step):
                    await asyncio.sleep(RETRY_S)
                continue
            ticks = 1 if self._log.status().leads else FOLLOWER_TICKS
            await within(ticks * TICK_S, self._status_changed.wait())

    def _voters(self) -> frozenset[str]:
        return frozenset(voter.address for voter in self._log.status().voters)

    def _decide(self) -> Decision:
        state = self._feed.state
        if not self._log.status().leads or not state.nodes:
            return Decision(None, None)
        return decide(self._membership_view(state))

    def _membership_view(self, state: ClusterState) -> LeaderView:
        progress = {one.address: one for one in self.progress_here()}
        voters = self._voters() | {self._raft_address}
        members = {
            address: Member(
                address=address, name=address, is_registered=address == self._raft_address
            )
            for address in voters
        }
        for node in state.nodes.values():
            address = node.facts.member
            members[address] = Member(
                address=address,
                name=node.name,
                is_registered=node.status is not NodeStatus.LEFT,
                joined_at_ms=node.joined_at_ms,
                is_unfit_to_lead=node.drain_deadline_ms is not None
                or not node.eligible
                or is_off(self._clock_off_ms(node.id))
                or (address in voters and self._is_unfit(node.id))
                or (
                    address == self._raft_address and self._blocks_commits(state, node.id, progress)
                ),
            )
        for address, one in progress.items():
            if address in members:
                has_responded = one.match_index > 0
                members[address] = msgspec.structs.replace(
                    members[address],
                    silent_ms=one.silent_ms,
                    lag=one.lag if has_responded else None,
                )
        return LeaderView(
            leader=self._raft_address,
            voters=voters,
            members=members,
            voters_max=self._voters_max,
            dead_voter_grace_ms=self._grace_ms,
            has_tried_handover=self._handed_over_in == self._log.status().term,
        )

    def _blocks_commits(
        self, state: ClusterState, leader: NodeId, progress: Mapping[str, Progress]
    ) -> bool:
        """Return True if a broken link separates the leader from a database whose standby it has.

        The database cannot commit until a leader has released it from waiting for that standby.
        """
        sources = (
            one.source for one in state.storage.standbys if one.in_sync and one.target == leader
        )
        return any(
            heard.silent_ms >= BROKEN_LINK_MS and self._is_alive(primary.id)
            for primary in filter(None, map(state.nodes.get, sources))
            if (heard := progress.get(primary.facts.member))
        )

    async def _apply_step(self, step: Step) -> bool:
        _log.info("voter_step step=%s", step)
        try:
            match step:
                case AddVoter(address=address):
                    await self._log.add_voter(address, STEP_MS)
                case RemoveVoter(address=address):
                    await self._log.remove_voter(address, STEP_MS)
                case TransferLeadership(address=address):
                    self._handed_over_in = self._log.status().term
                    await self._log.transfer_leadership(STEP_MS, address)
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("voter_step_failed step=%s cause=%s", type(step).__name__, error)
            return False
        return True
