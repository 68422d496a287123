"""The loop that announces problems and delivers messages. It runs only while there are targets."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass

from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState
from cube.model.commands import Body, RecordDelivery
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.findings import Finding
from cube.model.notifications import ATTEMPTS_MAX, NotifyTarget, SendFailure
from cube.model.security.apps import owners
from cube.notify.core.damping import Damper
from cube.notify.core.messages import compose
from cube.notify.core.quorum import QuorumWatch, is_reporter, lost_quorum
from cube.ports.clock import Clock
from cube.ports.cluster import Cluster
from cube.ports.notify import Sender

TICK_S = 2.0
# The leader rests this many times as long as a search for problems took, up to REST_MS_MAX.
REST_FACTOR, REST_MS_MAX = 100, 10_000
HEARTBEAT_MS = 60_000
RETRY_MS, RETRY_MS_MAX = 5_000, 300_000
ACTOR = "cube"

_log = logging.getLogger(__name__)


@dataclass
class _Courier:
    """This node's progress with one target."""

    own_through: int  # like NotifyTarget.through, for this node's notices about the quorum
    sent_through: int = 0  # the last notice that was delivered, even if that is not recorded yet
    failures: int = 0
    due_ms: int = 0
    task: asyncio.Task[None] | None = None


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
        self._role = (False, False)  # whether this node had a quorum, and led, at the last tick
        self._quorum = QuorumWatch()
        # keyed by name and creation time, so that a replaced target starts afresh
        self._couriers: dict[tuple[str, int], _Courier] = {}

    async def run(self) -> None:
        """Run until the last target is removed."""
        async with asyncio.TaskGroup() as group:
            while self._cluster.state().notifications.targets:
                await self.tick(group)
                await asyncio.sleep(TICK_S)

    async def tick(self, group: asyncio.TaskGroup) -> None:
        """Look for problems, and start the deliveries that are due as tasks in `group`."""
        cluster, clock = self._cluster, self._clock
        status, state, own_id = cluster.log_status(), cluster.state(), cluster.node_id()
        members = () if status.quorum else cluster.members()
        lost = lost_quorum(state, own_id, status, members, clock.now_ms())
        reports = lost is not None and is_reporter(state, own_id, members)
        self._quorum.step(lost, clock.now_ms(), clock.monotonic_ms(), reports=reports)
        leads = status.leads and status.quorum
        if status.quorum and self._role != (True, leads):
            # Deliveries that failed while this node was cut off must not delay the next ones.
            for courier in self._couriers.values():
                courier.due_ms = 0
        self._role = (status.quorum, leads)
        if leads:
            await self._announce(state)
        else:
            self._damper = Damper()
        targets = cluster.state().notifications.targets
        keys = [(name, target.added_at_ms) for name, target in targets.items()]
        self._couriers = {
            key: self._couriers.get(key) or _Courier(self._quorum.known.newest) for key in keys
        }
        for (name, _), courier in self._couriers.items():
            if (courier.task is None or courier.task.done()) and (
                clock.monotonic_ms() >= courier.due_ms
            ):
                target = targets[name]
                if target.is_heartbeat and leads:
                    courier.task = group.create_task(self._beat(name, target, courier))
                elif not target.is_heartbeat and (leads or self._quorum.known.notices):
                    courier.task = group.create_task(self._deliver(name, courier, leads=leads))

    async def _announce(self, state: ClusterState) -> None:
        known, began_ms = state.notifications, self._clock.monotonic_ms()
        if began_ms < self._search_due_ms or all(t.is_heartbeat for t in known.targets.values()):
            return
        now_ms = max(state.now_ms, self._clock.now_ms())
        found = self._find(state, now_ms)
        change = self._damper.step(known, found, now_ms, began_ms, owners(state.apps), state.level)
        took_ms = self._clock.monotonic_ms() - began_ms
        self._search_due_ms = began_ms + min(took_ms * REST_FACTOR, REST_MS_MAX)
        if change is not None:
            await self._record(change)

    async def _deliver(self, name: str, courier: _Courier, *, leads: bool) -> None:
        state, own = self._cluster.state(), self._quorum.known
        target = state.notifications.targets.get(name)
        if target is None:
            return
        waiting = state.notifications.waiting_for(target) if leads else []
        through = waiting[-1].number if waiting else 0
        notices = [notice for notice in own.notices if notice.number > courier.own_through]
        notices += [notice for notice in waiting if notice.number > courier.sent_through]
        failure = None
        if notices:
            failure = await self._sender.send(name, compose(state.cluster_name, notices))
            _log_result(name, failure)
            courier.failures = 0 if failure is None else courier.failures + 1
            if failure is None:
                courier.sent_through = through
            else:
                pause_ms = doubling_ms(courier.failures, RETRY_MS, RETRY_MS_MAX)
                courier.due_ms = self._clock.monotonic_ms() + pause_ms
            if courier.failures % ATTEMPTS_MAX == 0:
                courier.own_through = own.newest
        if waiting and await self._record(RecordDelivery(name, through, failure)):
            courier.sent_through = 0

    async def _beat(self, name: str, target: NotifyTarget, courier: _Courier) -> None:
        courier.due_ms = self._clock.monotonic_ms() + HEARTBEAT_MS - int(TICK_S * 1000)
        failure = await self._sender.ping(name)
        # Only changes are recorded, so that an idle cluster does not write to its log.
        recorded = target.failure if target.is_failing else None
        if failure != recorded or not (target.sent_at_ms or target.is_failing):
            _log_result(name, failure)
            await self._record(RecordDelivery(name, failure=failure))

    async def _record(self, body: Body) -> bool:
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await self._cluster.propose(body, actor=ACTOR)
            return True
        return False


def _log_result(name: str, failure: SendFailure | None) -> None:
    if failure is None:
        _log.info("notification_sent target=%s", name)
    else:
        _log.warning("notification_failed target=%s cause=%s", name, failure)
