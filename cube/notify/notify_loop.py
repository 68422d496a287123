"""The loop that announces problems and delivers messages. It runs only while there are targets.

Notices have two sources. The leader records the cluster's in the log, and delivers them. Notices
about a lost quorum cannot be recorded, so the node that reports it keeps and delivers its own.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass

from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState
from cube.model.commands import Body, RecordDelivery
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.findings import Finding, NodeDown
from cube.model.notifications import ATTEMPTS_MAX, NotifyTarget, SendFailure
from cube.model.security.apps import owners
from cube.notify.core.damping import Damper, without_previews
from cube.notify.core.messages import compose
from cube.notify.core.quorum import QuorumWatch, is_reporter, lost_quorum
from cube.ports.clock import Clock
from cube.ports.cluster import Cluster
from cube.ports.log import LogStatus
from cube.ports.notify import Sender

TICK_S = 2.0
# The leader rests this many times as long as a search for problems took, up to REST_MS_MAX.
REST_FACTOR = 100
REST_MS_MAX = 10_000
HEARTBEAT_MS = 60_000
RETRY_MS = 5_000
RETRY_MS_MAX = 300_000
ACTOR = "cube"

_log = logging.getLogger(__name__)


@dataclass
class _Courier:
    """This node's progress with one target."""

    added_at_ms: int  # tells the target from a later one with the same name
    own_through: int  # the last of this node's own notices that was delivered or given up
    sent_through: int = 0  # the last of the cluster's that was delivered, until that is recorded
    failures: int = 0  # in a row
    due_ms: int = 0  # the monotonic time of the next attempt
    task: asyncio.Task[None] | None = None

    def is_ready(self, monotonic_ms: int) -> bool:
        is_busy = self.task is not None and not self.task.done()
        return not is_busy and monotonic_ms >= self.due_ms


class NotifyLoop:
    """One node's part in notifications. Each target has its own task, so none delays another."""

    def __init__(
        self,
        cluster: Cluster,
        find: Callable[[ClusterState, int], list[Finding]],
        sender: Sender,
        clock: Clock,
    ) -> None:
        """Create the loop. `find` returns the problems in a state at a cluster time."""
        self._cluster = cluster
        self._find = find
        self._sender = sender
        self._clock = clock
        self._damper = Damper()
        self._search_due_ms = 0
        self._had_quorum = False
        self._was_leader = False
        self._quorum = QuorumWatch()
        self._couriers: dict[str, _Courier] = {}  # by the target's name

    async def run(self) -> None:
        """Run until the last target is removed."""
        async with asyncio.TaskGroup() as group:
            while self._cluster.state().notifications.targets:
                await self.tick(group)
                await asyncio.sleep(TICK_S)

    async def tick(self, group: asyncio.TaskGroup) -> None:
        """Look for problems, and start the deliveries that are due as tasks in `group`."""
        if self._cluster.state().settings.volumes.is_copy:
            return  # a drill must not raise alarms, or hide the original's death with heartbeats
        status = self._cluster.log_status()
        is_leader = status.leads and status.quorum
        self._watch_quorum(status)
        if status.quorum and (not self._had_quorum or is_leader != self._was_leader):
            # Deliveries that failed while this node was cut off must not delay the next ones.
            for courier in self._couriers.values():
                courier.due_ms = 0
        self._had_quorum = status.quorum
        self._was_leader = is_leader
        if is_leader:
            await self._announce()
        else:
            self._damper = Damper()  # its timers would be stale by the time this node leads
        self._start_deliveries(group, is_leader=is_leader)

    def _watch_quorum(self, status: LogStatus) -> None:
        """Add to this node's own notices if the quorum has been lost or regained."""
        state = self._cluster.state()
        own_id = self._cluster.node_id()
        now_ms = self._clock.now_ms()
        members = () if status.quorum else self._cluster.members()
        lost = lost_quorum(state, own_id, status, members, now_ms)
        reports = lost is not None and is_reporter(state, own_id, members)
        self._quorum.step(lost, now_ms, self._clock.monotonic_ms(), reports=reports)
        own = self._quorum.known
        is_unsent = all(courier.own_through < own.newest for courier in self._couriers.values())
        # If the leader has announced this node as down, a late "no quorum" would repeat that news.
        is_announced = NodeDown(state.name_of_node(own_id)).record().key in state.notifications.open
        if status.quorum and own.open and is_unsent and is_announced:
            self._quorum.withdraw()

    async def _announce(self) -> None:
        """Record the problems that have begun or ended in the log."""
        state = self._cluster.state()
        known = state.notifications
        began_ms = self._clock.monotonic_ms()
        has_readers = any(not target.is_heartbeat for target in known.targets.values())
        if not has_readers or began_ms < self._search_due_ms:
            return
        now_ms = max(state.now_ms, self._clock.now_ms())
        findings = without_previews(self._find(state, now_ms), state.apps)
        apps = owners(state.apps)
        change = self._damper.step(known, findings, now_ms, began_ms, apps, state.level)
        took_ms = self._clock.monotonic_ms() - began_ms
        self._search_due_ms = began_ms + min(took_ms * REST_FACTOR, REST_MS_MAX)
        if change is not None:
            await self._record(change)

    def _start_deliveries(self, group: asyncio.TaskGroup, *, is_leader: bool) -> None:
        targets = self._cluster.state().notifications.targets
        self._couriers = {name: self._courier_for(name, target) for name, target in targets.items()}
        for name, target in targets.items():
            courier = self._couriers[name]
            if not courier.is_ready(self._clock.monotonic_ms()):
                continue
            if target.is_heartbeat:
                if is_leader:
                    courier.task = group.create_task(self._beat(name, target, courier))
            elif is_leader or self._quorum.known.notices:
                courier.task = group.create_task(self._deliver(name, courier, is_leader=is_leader))

    def _courier_for(self, name: str, target: NotifyTarget) -> _Courier:
        """Return the target's courier. A new or replaced target starts afresh."""
        courier = self._couriers.get(name)
        if courier is not None and courier.added_at_ms == target.added_at_ms:
            return courier
        return _Courier(target.added_at_ms, own_through=self._quorum.known.newest)

    async def _deliver(self, name: str, courier: _Courier, *, is_leader: bool) -> None:
        """Send the target its new notices as one message, and record the result."""
        state = self._cluster.state()
        target = state.notifications.targets.get(name)
        if target is None:
            return
        own = self._quorum.known
        waiting = state.notifications.waiting_for(target) if is_leader else []
        last_waiting = waiting[-1].number if waiting else 0
        notices = [notice for notice in own.notices if notice.number > courier.own_through]
        notices += [notice for notice in waiting if notice.number > courier.sent_through]
        failure = None
        if notices:
            failure = await self._sender.send(name, compose(state.cluster_name, notices))
            _log_result(name, failure)
            if failure is None:
                courier.failures = 0
                courier.own_through = own.newest
                courier.sent_through = last_waiting
            else:
                courier.failures += 1
                pause_ms = doubling_ms(courier.failures, RETRY_MS, RETRY_MS_MAX)
                courier.due_ms = self._clock.monotonic_ms() + pause_ms
                if courier.failures % ATTEMPTS_MAX == 0:
                    # Give them up, as the state machine does with the cluster's notices.
                    courier.own_through = own.newest
        if waiting and await self._record(RecordDelivery(name, last_waiting, failure)):
            courier.sent_through = 0

    async def _beat(self, name: str, target: NotifyTarget, courier: _Courier) -> None:
        """Request a heartbeat's URL. The next is due a tick early, so that it is never late."""
        courier.due_ms = self._clock.monotonic_ms() + HEARTBEAT_MS - int(TICK_S * 1000)
        failure = await self._sender.ping(name)
        # Only changes are recorded, so that an idle cluster does not write to its log.
        is_first = not target.sent_at_ms and not target.is_failing
        last_failure = target.failure if target.is_failing else None
        if is_first or failure != last_failure:
            _log_result(name, failure)
            await self._record(RecordDelivery(name, failure=failure))

    async def _record(self, body: Body) -> bool:
        """Propose the command. Return False if it may not have been committed."""
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await self._cluster.propose(body, actor=ACTOR)
            return True
        return False


def _log_result(name: str, failure: SendFailure | None) -> None:
    if failure is None:
        _log.info("notification_sent target=%s", name)
    else:
        _log.warning("notification_failed target=%s cause=%s", name, failure)
