"""Record the faults of this node's database servers. See cube.postgres.core.health."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.data.protection.standby_tasks import database_task
from cube.model.cluster import ClusterState
from cube.model.storage.streams import RecordStream, ServerFault, StreamStep
from cube.model.task import Task
from cube.postgres.core.health import Outage, Reading, expected_task, reading_of_task
from cube.postgres.core.interface import Probe
from cube.volumes.context import NodeContext
from cube.volumes.workers import Workers

POLL_S = 2.0
HEALTHY_POLL_S = 4.0
RECENT_MS = 5_000  # how long an answer in the agent's own session counts

_log = logging.getLogger(__name__)


@dataclass
class _Session:
    """The last answer in the agent's own session, and until when it counts."""

    position: int = 0
    answers_until_ms: int = 0
    writes_until_ms: int = 0


@dataclass(kw_only=True)
class HealthLoop:
    """A loop that probes each of this node's databases that has a standby."""

    node: NodeContext
    probe: Callable[[Task], Probe]
    supervisor: LoopSupervisor = field(default_factory=LoopSupervisor)
    _sessions: dict[str, _Session] = field(default_factory=dict)  # by the standby's id

    async def run(self) -> None:
        workers = Workers(self.node.states, self._wanted, self._keep_probing)
        await workers.run(self.supervisor, "database probe")

    def on_answer(self, standby_id: str, position: int) -> None:
        """Note that a server has answered a query, and has flushed its WAL up to `position`."""
        if session := self._sessions.get(standby_id):
            session.answers_until_ms = self.node.clock.monotonic_ms() + RECENT_MS
            if position != session.position:
                session.writes_until_ms = session.answers_until_ms
            session.position = position

    async def has_fault(self, task: Task) -> bool:
        """Examine a server at once. This waits for as long as its disk hangs."""
        async with contextlib.aclosing(self.probe(task)) as probe:
            reading = await probe.examine(pings=True)
        return reading is not None and reading.fault is not None

    def _wanted(self, state: ClusterState) -> dict[str, object]:
        standbys = state.storage.standbys
        return {one.id: None for one in standbys if one.stream and one.source == self.node.id}

    async def _keep_probing(self, id_: str) -> None:
        outage = Outage(self.node.clock.monotonic_ms())
        self._sessions[id_] = _Session()
        try:
            async with contextlib.aclosing(self._readings(id_)) as readings:
                async for task, reading in readings:
                    if task is None or reading == Reading():
                        await self._record(id_, None)
                        await asyncio.sleep(HEALTHY_POLL_S)
                        now_ms = self.node.clock.monotonic_ms()
                        if task and outage.was_just_full(now_ms):
                            outage.add(reading, task, now_ms)
                        else:
                            outage = Outage(now_ms)
                        continue
                    outage.add(reading, task, self.node.clock.monotonic_ms())
                    if outage.is_lasting:
                        await self._record(id_, outage.fault, outage.age_ms)
                    await asyncio.sleep(POLL_S)
        finally:
            del self._sessions[id_]

    async def _readings(self, id_: str) -> AsyncGenerator[tuple[Task | None, Reading | None]]:
        """Yield the task whose server should be working, if there is one, with a new reading."""
        while standby := self.node.state.storage.standby(id_):
            state = self.node.state
            task = expected_task(state, standby)
            if task is None or not self._is_running(task, standby.volume):
                yield task, reading_of_task(state, task, self.node.clock.now_ms()) if task else None
                continue
            async with contextlib.aclosing(self.probe(task)) as probe:
                while self._is_running(task, standby.volume):
                    yield task, await self._examine(probe, self._sessions[id_])

    def _is_running(self, task: Task, name: str) -> bool:
        running = database_task(self.node.state, self.node.id, name)
        return running is not None and (running.id, running.attempt) == (task.id, task.attempt)

    async def _examine(self, probe: Probe, session: _Session) -> Reading | None:
        answers = self.node.clock.monotonic_ms() < session.answers_until_ms
        reading = await probe.examine(pings=not answers, timeout_s=POLL_S)
        writes = self.node.clock.monotonic_ms() < session.writes_until_ms
        is_only_slow = writes and reading == Reading(ServerFault.HUNG)
        return Reading() if is_only_slow else reading

    async def _record(self, id_: str, fault: ServerFault | None, age_ms: int = 0) -> None:
        storage = self.node.state.storage
        standby = storage.standby(id_)
        if standby is None or standby.fault is fault:
            return
        if storage.promotion_of(self.node.id, standby.volume):
            return
        body = RecordStream(id=id_, step=StreamStep.PROBED, fault=fault, number=age_ms)
        if await self.node.is_accepted(body):
            _log.warning("database_fault volume=%s fault=%s", standby.volume, fault or "none")
