"""Tell the worker on which ports its tasks without health checks listen. See cube.model.listening.

A task is watched after it starts, less and less often, and is looked at again when its job changes.
The port of a site is watched for as long as the task runs (cube.worker.site_ports).
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping

from cube.cluster.state_feed import States
from cube.model.diagnostics.checks import target_of
from cube.model.ids import TaskId
from cube.model.lifecycle import TaskState
from cube.model.listening import ANY_PORT, awaited_ports, port_names
from cube.model.reasons import IMAGE_CHECK
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.ports.prober import Prober
from cube.ports.traffic import Traffic, TrafficWatcher
from cube.worker.core.health import LISTENING, may_await_ports
from cube.worker.core.inputs import Listening, SitePort
from cube.worker.core.local_task import LocalTask, Phase
from cube.worker.drains import meter_of
from cube.worker.site_ports import watch_site_port

WATCH_MS_MAX = 120_000  # after this long, a task serves even if it does not listen
WAITING_PAUSE_MS = 200
PAUSE_MS_MIN = 1_000  # for a task that serves; the pause then grows with its age


class ListeningWatch:
    """The watches of one node's tasks. `spawn` runs a watch in the background."""

    def __init__(
        self,
        drivers: Mapping[str, Driver],
        prober: Prober,
        states: States,
        clock: Clock,
        tell: Callable[[Listening | SitePort], None],
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
    ) -> None:
        self._drivers = {
            name: one for name, one in drivers.items() if isinstance(one, TrafficWatcher)
        }
        self._states = states
        self._clock = clock
        self._tell = tell
        self._spawn = spawn
        self._prober = prober
        # By task, attempt, and the job's version or the site's address. Finished watches stay, so
        # that they are not repeated.
        self._watches: dict[tuple[TaskId, int, int | str], asyncio.Task[None]] = {}

    def follow(self, tasks: Mapping[TaskId, LocalTask]) -> None:
        """Start and cancel watches. Call this whenever the tasks or the cluster state change."""
        state, before, self._watches = self._states.state, self._watches, {}
        for local in tasks.values():
            task = local.task
            if task and self._needs_watch(local) and (job := state.jobs.get(task.job_id)):
                key = local.id, local.attempt, job.version
                if key not in before:
                    before[key] = self._spawn(self._watch(local, task))
                self._watches[key] = before.pop(key)
            has_site = local.site_address or local.view.closed_port
            if task and has_site and local.phase is Phase.RUNNING:
                site = local.id, local.attempt, local.site_address
                if site not in before:
                    driver = self._drivers.get(local.driver)
                    before[site] = self._spawn(
                        watch_site_port(
                            local, task, driver, self._prober, self._clock, self._tell, state
                        )
                    )
                self._watches[site] = before.pop(site)
        for watch in before.values():
            watch.cancel()

    def _needs_watch(self, local: LocalTask) -> bool:
        if local.phase is not Phase.RUNNING:
            return False
        return LISTENING in local.checks or (
            local.driver in self._drivers
            and IMAGE_CHECK not in local.checks
            and may_await_ports(local.group, local.job_type)
        )

    async def _watch(self, local: LocalTask, task: Task) -> None:
        attempt = local.attempt
        start_ms = self._clock.monotonic_ms()
        if (task.state, task.attempt) == (TaskState.RUNNING, attempt):
            start_ms -= max(0, self._states.state.now_ms - task.started_at_ms)
        limit_ms = min(WATCH_MS_MAX, local.group.update.deadline_ms // 2)
        names = frozenset(local.view.listening)
        if names == port_names(task):
            return
        meter = await meter_of(local, self._drivers.get(local.driver))
        while True:
            traffic = await meter.read() if meter else None
            names |= _names_in(traffic, task)
            age_ms = self._clock.monotonic_ms() - start_ms
            is_over = traffic is None or age_ms >= limit_ms or names == port_names(task)
            waits = LISTENING in local.checks and not is_over
            waits = waits and not awaited_ports(self._states.state, local.task or task) <= names
            if names != set(local.view.listening) or (LISTENING in local.checks and not waits):
                self._tell(Listening(local.id, attempt, tuple(sorted(names)), may_serve=not waits))
            if is_over:
                return
            pause_ms = WAITING_PAUSE_MS if waits else max(PAUSE_MS_MIN, age_ms // 2)
            await asyncio.sleep(pause_ms / 1000)


def _names_in(traffic: Traffic | None, task: Task) -> frozenset[str]:
    if traffic is None or not traffic.is_listening:
        return frozenset()
    found = (one.name for one in task.ports if target_of(one, task.driver) in traffic.ports)
    return port_names(task) & {ANY_PORT, *found}
