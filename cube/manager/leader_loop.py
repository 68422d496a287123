"""The leader's loop, which monitors nodes and computes and proposes scheduling plans.

The loop runs on every node but is active only while the node is the leader.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from cube.asyncutil.switch_interval import long_switch_interval
from cube.asyncutil.timeouts import within
from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.leader_clock import SUSPICIOUS_GAP_MS, LeaderClock
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import ChangeTracker, StateFeed
from cube.model.cluster import TIME_OFF_MS, ClusterState
from cube.model.commands import ApplyPlan, Body, CorrectTime, Noop, RaiseLevel, SetNodeStatus
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.levels import SETTLED_MS
from cube.model.lifecycle import GossipStatus, NodeStatus
from cube.model.outcome import PlanApplied, Rejected
from cube.ports.clock import Clock
from cube.ports.cluster import Proposed
from cube.ports.log import Log, LogStatus, RaftRole
from cube.scheduler import failovers
from cube.scheduler.cron import jobs_that_ran_early
from cube.scheduler.liveness import Liveness, heartbeat_stretch
from cube.scheduler.placement.preempt import may_preempt
from cube.scheduler.plan import Scheduler
from cube.scheduler.plan_draft import Plan
from cube.statemachine.handlers.timekeeping import has_deadlines

TICK_MS = 250  # interval between liveness checks; every state change also triggers planning
FOLLOWER_TICKS = 20  # other nodes wait this many ticks, unless the log reports a change
COALESCE_MS = 5  # a burst of task reports and job submissions is handled in a single plan
# During a flood of task reports, each plan examines nearly the whole state. Pausing between plans
# leaves two thirds of the event loop's time for other work, and delays planning by at most a
# second.
PAUSE_RATIO = 2
PAUSE_MS_MAX = 1_000
# Checking ten thousand nodes takes tens of milliseconds, so large clusters are checked less often.
NODE_CHECK_RATIO = 20
# at most one heartbeat interval, so that node status changes are never delayed for long
NODE_CHECK_MS_MAX = 1_000
# Long enough to commit a barrier entry and the plan that precedes it, but shorter than the
# heartbeat timeout.
LEASE_MS = 800
# limits lease renewals to five log entries per second, regardless of the number of nodes
LEASE_COALESCE_MS = 200
FAILOVER_STEPS_MAX = 10  # for each liveness check, so that planning is not held up for long
REFUSED_PAUSE_MS = 100  # delay before replanning after a rejected plan
# A plan of this size takes longer to commit and apply than to compute, so the next plan is computed
# in the meantime.
AHEAD_PLACEMENTS_MIN = 500
# maximum wait for clock readings; live nodes send a heartbeat every second
CLOCK_CONFIRM_TIMEOUT_MS = 3_000
CLOCK_POLL_INTERVAL_S = 0.05


_log = logging.getLogger(__name__)


class LevelWatch:
    """A tracker for the feature level that all nodes support (see model.levels).

    The tracker runs on the leader. A new leader restarts the waiting period before the level is
    raised. This is harmless, because it only delays the upgrade.
    """

    def __init__(self) -> None:
        self._supported = 0
        self._since_ms = 0

    def next_level(self, state: ClusterState, now_ms: int) -> int | None:
        """Return the feature level that the cluster should be raised to, or None.

        All nodes must have supported the level for SETTLED_MS, and `hold_level` must be off.
        """
        supported = min((node.facts.level for node in state.nodes.values()), default=0)
        if supported != self._supported:
            self._supported = supported
            self._since_ms = now_ms
        is_settled = now_ms - self._since_ms >= SETTLED_MS
        return (
            supported
            if supported > state.level and is_settled and not state.settings.hold_level
            else None
        )


class LeaderLoop:
    """The loop that runs the scheduler and tracks node liveness on the leader.

    At the start of each term, the loop waits for a barrier in that term (see `Log.ready`) and then
    examines the whole state.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        log: Log,
        feed: StateFeed,
        clock: Clock,
        leader_clock: LeaderClock,
        propose: Propose,
        gossip_states: Callable[[], Mapping[NodeId, GossipStatus]],
        new_seed: Callable[[], str],
        liveness: Callable[[], Liveness],
        warm_up: Callable[[], Awaitable[None]] | None = None,
        cluster_clock: ClusterClock | None = None,
        on_planned: Callable[[float], None] = lambda _seconds: None,
        probe: Callable[[NodeId], None] = lambda _node_id: None,
    ) -> None:
        """Initialise the loop.

        `warm_up` is awaited before the first plan that may place a task, because loading the
        scheduler's library would block the event loop for 0.1 s. `cluster_clock` is the time source
        of `leader_clock`. `on_planned` receives the duration of each non-empty plan. `probe` asks
        gossip to probe a node next.
        """
        self._probe = probe
        self._on_planned = on_planned
        self._warm_up = warm_up
        self._warm_up_attempted = False  # True once a warm-up has been attempted
        self._node_id = node_id
        self._log = log
        self._feed = feed
        self._clock = clock
        self.clock = cluster_clock or ClusterClock(node_id, clock)
        self._leader_clock = leader_clock
        self._propose = propose
        self._gossip_states = gossip_states
        self._new_seed = new_seed
        self._make_liveness = liveness
        self._liveness: Liveness | None = None
        self._levels = LevelWatch()
        self._status_changed = asyncio.Event()
        self._confirming: asyncio.Task[bool] | None = None
        # This lock is held from the time the state is read until the plan is in the log.
        self._planning = asyncio.Lock()
        # Cluster time and monotonic time at the last clock check.
        self._last_clock_check = (0, 0)
        self._checked_term = 0  # the term of that check
        self._spent_ms = 0  # time spent planning since the last pause
        # The reason why apparently dead nodes are not being marked as down (too many failed at
        # once). It is shown in /v1/status.
        self.brake: str | None = None

    def on_log_status(self, _status: LogStatus) -> None:
        event, self._status_changed = self._status_changed, asyncio.Event()
        event.set()

    def heartbeat(self, node_id: NodeId) -> bool:
        """Record a node's heartbeat. Return False if this node is not the leader.

        See ports.cluster.Peers.
        """
        if self._liveness is None:
            return False
        self._liveness.on_heartbeat(node_id, self._clock.monotonic_ms())
        return True

    async def lease(self, node_id: NodeId) -> int | None:
        """Confirm a node's lease and return the state index, or None. See ports.cluster.Peers.

        The heartbeat is recorded first, so no later plan treats the node as lost. The leader then
        commits a barrier. All earlier plans precede the barrier in the log, so the returned index
        covers them. A deposed leader cannot complete a barrier in its own term, so it cannot
        confirm a lease.
        """
        before = self._log.status()
        liveness = self._liveness
        if liveness is None or before.role is not RaftRole.LEADER:
            return None
        liveness.on_heartbeat(node_id, self._clock.monotonic_ms())
        if self._confirming is None:
            self._confirming = asyncio.create_task(self._confirm())
        try:
            async with asyncio.timeout(LEASE_MS / 1000):
                is_confirmed = await asyncio.shield(self._confirming)
        except TimeoutError:
            return None
        if not is_confirmed:
            return None
        after = self._log.status()
        if after.role is not RaftRole.LEADER or after.term != before.term:
            return None
        return self._feed.state.index

    async def _confirm(self) -> bool:
        """Confirm leadership with one barrier that is shared by all pending lease requests."""
        await asyncio.sleep(LEASE_COALESCE_MS / 1000)
        async with self._planning:
            self._confirming = None
        try:
            await self._log.barrier(LEASE_MS)
        except Unavailable:
            return False
        return True

    async def _ensure_warmed_up(self) -> None:
        if self._warm_up is not None:
            self._warm_up_attempted = True
            await self._warm_up()
            self._warm_up = None

    async def run(self) -> None:
        if self._warm_up_attempted:
            # The scheduler warm-up failed. Keep retrying it and reporting the failure, even while
            # another node is the leader.
            await self._ensure_warmed_up()
        while True:
            changed = self._status_changed
            status = self._log.status()
            if status.leads:
                _log.info("leading term=%d", status.term)
                try:
                    await self._lead(status.term)
                finally:
                    self._liveness = None
                    self.clock.end()
                    self.brake = None
                _log.info("not_leading term=%d", status.term)
            else:
                # Use a timeout, because a missed notification would stop a new leader from ever
                # planning.
                ticks = 1 if status.role is RaftRole.LEADER else FOLLOWER_TICKS
                await within(ticks * TICK_MS / 1000, changed.wait())

    def _leads(self, term: int) -> bool:
        status = self._log.status()
        return status.role is RaftRole.LEADER and status.term == term

    async def _lead(self, term: int) -> None:
        with self._feed.tracker() as tracker:
            await self._lead_with(tracker, term)

    async def _lead_with(self, tracker: ChangeTracker, term: int) -> None:
        self._liveness = self._make_liveness()
        self._levels = LevelWatch()
        self._liveness.leader_since(self._clock.monotonic_ms(), self._node_id)
        await self._confirm_clock(term)
        scheduler = Scheduler(self._leader_clock.now_ms())
        if self._node_id in self._feed.state.nodes:
            # Applying this entry makes every node record a leader change event; see
            # statemachine.actors.
            await self._try_propose(Noop())
        next_check_ms = 0
        while self._leads(term):
            now_ms = self._clock.monotonic_ms()
            is_check_due = now_ms >= next_check_ms
            took_ms = await self._check_nodes(self._liveness, term) if is_check_due else 0
            # A failover compares times, so a jump that the check has found must be recorded first.
            is_corrected = await self._correct_time(term)
            if is_check_due:
                took_ms += await self._advance_failovers(term)
                next_check_ms = now_ms + max(
                    TICK_MS, min(NODE_CHECK_RATIO * took_ms, NODE_CHECK_MS_MAX)
                )
            if is_corrected:
                # the old scheduler's cached results are based on the time before the correction
                scheduler = Scheduler()
                continue
            planner = _Planner(scheduler, tracker, term, next_check_ms)
            more, wake_at_ms = await self._plan(planner)
            if not more:
                await self._wait_for_change(planner.index, wake_at_ms)
            if not (more and planner.has_proposed):
                await self._pause()

    async def _confirm_clock(self, term: int) -> None:
        """Wait for a majority to confirm the current time if it is far from the last event's time.

        Such a gap occurs after an outage, when a clock is wrong, or just after the previous leader
        corrected the time. The state's current time cannot be used for the comparison, because this
        leader has already overwritten it by appending an entry.
        """
        events = self._feed.events_kept()
        last_ms = events[-1].at_ms if events else self._feed.state.now_ms
        led_ms = max(last_ms, self.clock.led_ms)
        unknown_since_ms = None if self.clock.is_synced else last_ms
        until_ms = self._clock.monotonic_ms() + CLOCK_CONFIRM_TIMEOUT_MS
        while self._leads(term):
            is_near = -TIME_OFF_MS <= self.clock.now_ms() - last_ms <= SUSPICIOUS_GAP_MS
            is_late = self._clock.monotonic_ms() > until_ms
            if (
                is_near
                or is_late
                or self.clock.adopt_majority_time(
                    _live_node_count(self._feed.state), unknown_since_ms
                )
            ):
                break
            await asyncio.sleep(CLOCK_POLL_INTERVAL_S)
        else:  # leadership was lost before the time was confirmed
            return
        self.clock.is_synced = True
        self._last_clock_check = (led_ms, self._clock.monotonic_ms())

    async def _correct_time(self, term: int) -> bool:
        """Propose CorrectTime if the state's time is too far ahead or the clock has jumped.

        Jumps are caused by a suspended host or an outage. Return True if a correction was needed.
        """
        state = self._feed.state
        now_ms = self._leader_clock.now_ms()
        (was_ms, at_ms) = self._last_clock_check
        monotonic_ms = self._clock.monotonic_ms()
        self._last_clock_check = (now_ms, monotonic_ms)
        # A term's first check cannot tell a jump from the time that has passed without a leader.
        has_watched = self._checked_term == term
        self._checked_term = term
        ahead_ms = state.now_ms - now_ms
        jump_ms = (now_ms - was_ms) - (monotonic_ms - at_ms)
        misdates_copies = has_watched and abs(jump_ms) > TIME_OFF_MS and state.storage.standbys
        setback_ms = -jump_ms if misdates_copies and jump_ms < 0 else 0
        skipped_to_ms = 0
        if ahead_ms <= TIME_OFF_MS:
            ahead_ms = min(0, -jump_ms)
            if misdates_copies and jump_ms > 0:
                skipped_to_ms = now_ms
            cuts_deadlines = jump_ms > SUSPICIOUS_GAP_MS and has_deadlines(state)
            if not (misdates_copies or cuts_deadlines):
                return False
        _log.warning("time_corrected ahead_ms=%d", ahead_ms)
        decided = jobs_that_ran_early(state.jobs.values(), now_ms)
        body = CorrectTime(term, ahead_ms, decided, skipped_to_ms, setback_ms)
        if await self._try_propose(body) is None:
            await asyncio.sleep(REFUSED_PAUSE_MS / 1000)
        return True

    async def _wait_for_change(self, index: int, wake_at_ms: int | None) -> None:
        """Wait until the state advances past `index`, a planning timer expires or a tick elapses."""
        wait_ms = TICK_MS
        if wake_at_ms is not None:
            wait_ms = max(1, min(wait_ms, wake_at_ms - self._leader_clock.now_ms()))
        await within(wait_ms / 1000, self._feed.changed(index))

    async def _pause(self) -> None:
        """Sleep in proportion to the recent planning time, so that other work can run."""
        spent_ms, self._spent_ms = self._spent_ms, 0
        pause_ms = max(COALESCE_MS, min(PAUSE_RATIO * spent_ms, PAUSE_MS_MAX))
        await asyncio.sleep(pause_ms / 1000)

    async def _check_nodes(self, liveness: Liveness, term: int) -> int:
        """Check node liveness and propose status changes. Return how long the check took, in ms."""
        state = self._feed.state
        now_ms = self._clock.monotonic_ms()
        liveness.stretch = heartbeat_stretch(state)
        liveness.on_heartbeat(self._node_id, now_ms)
        self.clock.adopt_majority_time(_live_node_count(state))
        with long_switch_interval():
            time_ms = self._leader_clock.now_ms()
            verdict = liveness.decide(state.nodes, self._gossip_states(), now_ms, time_ms)
        took_ms = self._clock.monotonic_ms() - now_ms
        if verdict.brake != self.brake:
            if verdict.brake is not None:
                _log.error("brake cause=%s", verdict.brake)
            self.brake = verdict.brake
        for node_id, status, reason in verdict.changes:
            if self._clock.monotonic_ms() - now_ms - took_ms > NODE_CHECK_MS_MAX:
                break  # the rest of the verdict is out of date, and the next check replaces it
            node = state.nodes[node_id]
            _log.info("node_status node=%s status=%s cause=%s", node.name, status, reason)
            if status is NodeStatus.SUSPECT:
                # In a large cluster, minutes can pass before any member probes a given node.
                self._probe(node_id)
            await self._try_propose(SetNodeStatus(term, node_id, status, reason))
        level = self._levels.next_level(state, now_ms)
        if level is not None:
            _log.info("level raised_to=%d", level)
            await self._try_propose(RaiseLevel(level))
        return took_ms

    async def _advance_failovers(self, term: int) -> int:
        """Start and fence the failovers that are due. Return how long deciding took, in ms."""
        took_ms = 0
        for _ in range(FAILOVER_STEPS_MAX):
            storage = self._feed.state.storage
            if not (storage.standbys or storage.active()) or not self._leads(term):
                break
            # Like a plan, a fence must be in the log before the next lease is confirmed.
            async with self._planning:
                state = self._feed.state
                started_ms = self._clock.monotonic_ms()
                now_ms = self._leader_clock.now_ms()
                silent_ms = self._silent_ms(state)
                step = failovers.next_step(state, now_ms, term, self._new_seed(), silent_ms)
                took_ms += self._clock.monotonic_ms() - started_ms
                proposed = None if step is None else await self._try_propose(step)
            if proposed is None or isinstance(proposed.outcome, Rejected):
                break
        return took_ms

    async def _plan(self, planner: _Planner) -> tuple[bool, int | None]:
        """Compute scheduling plans and propose them.

        Return whether more work remains, and the time at which to plan next.
        """
        if self._feed.state.jobs:
            await self._ensure_warmed_up()
        async with self._planning:
            plan = self._make_plan(planner)
            while plan.command is not None:
                command = plan.command
                following = None
                planner.has_proposed = True
                proposing = asyncio.create_task(self._try_propose(command))
                try:
                    if plan.more and _is_large(command) and self._may_plan_ahead(planner):
                        await asyncio.sleep(0)  # let the proposal task start running
                        following = self._make_plan(planner, ahead=command)
                    proposed = await proposing
                finally:
                    proposing.cancel()
                if not await self._was_fully_applied(proposed):
                    return proposed is not None and plan.more, plan.wake_at_ms
                if following is None or following.command is None:
                    return plan.more, plan.wake_at_ms
                if not self._leads(planner.term):
                    return False, None
                plan = following
        return plan.more, plan.wake_at_ms

    def _make_plan(self, planner: _Planner, ahead: ApplyPlan | None = None) -> Plan:
        before, state, events = planner.tracker.poll()
        if events is not None:
            planner.scheduler.note(before, state, events)
        planner.index = state.index
        now_ms = self._leader_clock.now_ms()
        started_ms = self._clock.monotonic_ms()
        silent_ms = self._silent_ms(state)
        seed = self._new_seed()
        with self._feed.large_entries, long_switch_interval():
            plan = planner.scheduler.plan(state, now_ms, planner.term, seed, silent_ms, ahead)
        took_ms = self._clock.monotonic_ms() - started_ms
        self._spent_ms += took_ms
        if plan.command is not None:
            self._on_planned(took_ms / 1000)
        return plan

    def _may_plan_ahead(self, planner: _Planner) -> bool:
        """Return True if the next plan may be computed while the current one is being committed.

        This is not allowed while a lease request or a node check is waiting, or while preemption is
        active. Planning ahead may count resources twice, in the pending plan and in the state,
        which could cause a needless eviction.
        """
        return (
            not may_preempt(self._feed.state)
            and self._confirming is None
            and self._clock.monotonic_ms() < planner.next_check_ms
        )

    async def _was_fully_applied(self, proposed: Proposed | None) -> bool:
        """Return True if the plan was fully applied.

        Pause briefly if any part of the plan was rejected.
        """
        if proposed is None:
            return False
        match proposed.outcome:
            case PlanApplied(refused_count=refused) if refused:
                # Rejections are normal if the state changed during planning. The next pass uses the
                # new state.
                _log.info("plan_refused count=%d first=%s", refused, proposed.outcome.refused[0])
            case Rejected(reason=reason, message=message):
                _log.warning("plan_rejected reason=%s message=%s", reason, message)
            case _:
                return True
        await asyncio.sleep(REFUSED_PAUSE_MS / 1000)
        return False

    def _silent_ms(self, state: ClusterState) -> dict[NodeId, int]:
        assert self._liveness is not None
        return self._liveness.silent_ms(state.nodes, self._clock.monotonic_ms())

    async def _try_propose(self, body: Body) -> Proposed | None:
        """Propose a command. Return None if it failed or its outcome is unknown."""
        try:
            return await self._propose(body, actor=f"leader:{self._node_id}")
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("proposal_failed command=%s cause=%s", type(body).__name__, error)
            return None


class _Planner:
    """The context for one round of planning.

    `index` is the state index that the latest plan was based on. `has_proposed` becomes True when a
    plan is proposed. By then, other coroutines have had a chance to run.
    """

    def __init__(
        self, scheduler: Scheduler, tracker: ChangeTracker, term: int, next_check_ms: int
    ) -> None:
        self.scheduler = scheduler
        self.tracker = tracker
        self.term = term
        self.next_check_ms = next_check_ms
        self.index = 0
        self.has_proposed = False


def _live_node_count(state: ClusterState) -> int:
    """Return the number of nodes that are expected to report their clocks."""
    gone = (NodeStatus.DOWN, NodeStatus.LEFT)
    return sum(node.status not in gone for node in state.nodes.values())


def _is_large(plan: ApplyPlan) -> bool:
    return sum(len(placement.slots) for placement in plan.placements) >= AHEAD_PLACEMENTS_MIN
