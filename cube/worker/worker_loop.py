"""The I/O loop that feeds the worker's state machine and carries out its instructions."""

import asyncio
import contextlib
import functools
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from weakref import WeakValueDictionary

import msgspec

from cube.cluster.state_feed import States
from cube.data.specs.plan import streamed_volume
from cube.data.volumes.contents import launch_copies
from cube.data.volumes.sets import has_rounds, may_freeze
from cube.data.volumes.task_volumes import preceded_by, resumed_by
from cube.model.cluster import ClusterState
from cube.model.commands import ReportTasks, TaskReport
from cube.model.derived import are_same
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.job import CheckType, JobType
from cube.model.launch import LeasedAttempt, Observation, lease_expired
from cube.model.listening import awaited_ports
from cube.model.restarts import SHUTDOWN_HOLD
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.operations import OperationStep
from cube.model.storage.state import Storage
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.ports.host_ports import HostPorts
from cube.ports.leases import LeaseEnforcer
from cube.ports.outages import OutageWatcher
from cube.ports.prober import Prober
from cube.trust.stored_values import StoredValues
from cube.worker.attachments import Attachments
from cube.worker.checks import named, reconsider, run_check
from cube.worker.core import inputs as i
from cube.worker.core import instructions as do
from cube.worker.core.endings import why_stopping
from cube.worker.core.health import may_await_ports
from cube.worker.core.holds import CUT_OFF_HOLD
from cube.worker.core.launch import with_app_limits, with_low_disk
from cube.worker.core.lease import lease_changes, leased_attempts
from cube.worker.core.local_task import LocalTask
from cube.worker.core.machine import Worker
from cube.worker.core.projects import Projects, projects_of
from cube.worker.core.reports import is_reflected
from cube.worker.core.site_ports import site_address
from cube.worker.drains import drain, is_last
from cube.worker.failure_archive import FailureArchive
from cube.worker.hooks import run_post_start, stop_after_hooks
from cube.worker.interruptions import Interruptions
from cube.worker.launch_networks import LaunchNetworks
from cube.worker.listening import ListeningWatch
from cube.worker.next_images import NextImages
from cube.worker.port_checks import PortTests
from cube.worker.volume_watch import VolumeWatch

# Change notifications from drivers are dropped when this many inputs are queued. The next resync
# catches the missed changes.
HINTS_MAX = 4_096
# limits the inputs handled in one step, so that a burst of inputs cannot block the event loop
INPUTS_PER_STEP_MAX = 512
# Number of recent input batches kept for debugging. A single batch may list all of the node's
# tasks.
INPUTS_KEPT = 50

# Maximum number of concurrent calls per driver. An engine slows down above 4 to 8 concurrent calls
# (see scripts/bench docker_start). Stops have a higher limit, because they spend most of their time
# waiting for the task to exit.
_SLOTS: dict[type[do.DriverInstruction], int] = {
    do.Prepare: 4,
    do.Start: 8,
    do.Inspect: 8,
    do.Stop: 64,
    do.Kill: 64,
    do.Remove: 8,
}

# Maximum number of concurrent driver calls per application. An application's images and exec checks
# determine how long these calls take, so without a limit one application could use up the driver's
# capacity.
_APP_SLOTS: dict[type, int] = {do.Prepare: 2, do.Start: 4, do.Probe: 16}
# Maximum number of concurrent HTTP checks per application, or per job outside applications. Each
# check can parse a piece of an endless response in every iteration of the event loop, so a thousand
# of them would delay heartbeats until the node is declared down.
_HTTP_CHECKS_MAX = 32

_TIMED: dict[type[do.DriverInstruction], str] = {do.Prepare: "prepare", do.Start: "start"}

_log = logging.getLogger(__name__)


class WorkerLoop:
    """The loop that owns the worker's state machine.

    Each instruction runs in its own asyncio task, which queues the result as an input. Only this
    loop accesses the state machine.
    """

    def __init__(
        self,
        *,
        worker: Worker,
        node_id: NodeId,
        drivers: Mapping[str, Driver],
        prober: Prober,
        clock: Clock,
        states: States,
        is_caught_up: Callable[[], bool],
        propose: Callable[[ReportTasks], Awaitable[None]],
        ports: HostPorts,
        values: StoredValues,
        networks: LaunchNetworks,
        archive: FailureArchive | None = None,
        volumes: VolumeWatch | None = None,
        next_images: NextImages | None = None,
        on_started: Callable[[str, str, float], None] = lambda _driver, _step, _seconds: None,
        on_lease_wanted: Callable[[], None] = lambda: None,
        on_engine_changed: Callable[[], None] = lambda: None,
        on_checked: Callable[[do.Probe, i.ProbeResult, int], None] = lambda *_: None,
    ) -> None:
        """Create the loop.

        `is_caught_up` returns True once this replica has applied everything that was committed when
        the process started. From then on it always returns True, and the caller must call
        on_caught_up() at that point. `propose` returns when the reports are applied locally, and
        may raise Unavailable or OutcomeUnknown.

        `values` and `networks` add secrets and addresses to each launch, so the state machine never
        sees a secret. `on_started` receives the time that a driver took to prepare or start a task.
        `on_lease_wanted` is called when the first task needs a lease; on_leased() should follow
        soon. `on_checked` receives each health check result and its duration in milliseconds.
        `on_engine_changed` is called when an engine stops responding, and when it is back.
        """
        self._on_started = on_started
        self._on_engine_changed = on_engine_changed
        self.attachments = Attachments(states)
        self.interruptions = Interruptions()
        self._worker = worker
        self._node_id = node_id
        self._drivers = drivers
        self._prober = prober
        self._clock = clock
        self._states = states
        self._is_caught_up = is_caught_up
        self._propose = propose
        self._port_tests = PortTests(ports, drivers)
        self._values = values
        self._networks = networks
        self._archive = archive
        self._volumes = volumes
        self._next_images = next_images
        self.on_lease_wanted = on_lease_wanted
        self.wants_lease = False
        self.on_checked = on_checked
        # (sent_ms, index) of a pending lease, which takes effect when the state reaches that index
        self._lease: tuple[int, int] | None = None
        self._last_queued: tuple[list[Task], bool, Storage, object] | None = None
        self._projects = Projects()
        self._seen_index = 0  # the index of the newest state checked for new assignments
        self._lease_report: asyncio.Task[None] | None = None
        self._settled_holds: frozenset[str] = frozenset()
        self._holds_changed = asyncio.Event()
        self._cut_off: tuple[str, ...] = ()  # see hold()
        # holds at most one result per task and per check, one view of the state, and HINTS_MAX hints
        self._inputs: asyncio.Queue[i.Input] = asyncio.Queue()
        # the newest assignments, which replace any older assignments read from the queue
        self._newest: i.Assignments | None = None
        self._wake_at_ms: int | None = None
        self._running: dict[int, asyncio.Task[None]] = {}
        self._slots: dict[tuple[str, type], asyncio.Semaphore] = {}
        self._app_slots: dict[tuple[str, type], asyncio.Semaphore] = {}
        # by application and job; an entry lasts only while a check holds or awaits it
        self._http_slots = WeakValueDictionary[tuple[str, str], asyncio.Semaphore]()
        self._opened: set[str] = set()
        self._opening: dict[str, asyncio.Lock] = {}
        # the error code of each driver's last Recover instruction, or "" on success
        self._recovery_codes: dict[str, str] = {}
        self._recovered_once: set[str] = set()
        self._hints_dropped = 0
        self.recent: deque[tuple[int, list[i.Input]]] = deque(maxlen=INPUTS_KEPT)

    @functools.cached_property
    def _listening(self) -> ListeningWatch:
        tell = self._inputs.put_nowait
        return ListeningWatch(
            self._drivers, self._prober, self._states, self._clock, tell, self._spawn
        )

    async def open(self) -> None:
        """Try to open all drivers. run() retries those that fail.

        A driver provides no facts or logs until it is open. This method may run concurrently with
        run(), because run() waits only for the particular driver that it needs.
        """
        await asyncio.gather(*(self._try_to_open(name) for name in sorted(self._drivers)))

    async def _try_to_open(self, name: str) -> None:
        try:
            await self._open(name)
        except DriverFailed as failure:
            _log.warning("open_failed driver=%s code=%s %s", name, failure.code, failure.message)

    async def _open(self, name: str) -> None:
        async with self._opening.setdefault(name, asyncio.Lock()):
            if name not in self._opened:
                if isinstance(driver := self._drivers[name], OutageWatcher):
                    driver.report_outages(lambda: self._on_doubt(name))
                await self._drivers[name].open(lambda seen: self._on_change(name, seen))
                self._opened.add(name)

    async def run(self) -> None:
        """Run the worker until cancelled. Tasks on the host keep running afterwards."""
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                _ = self._spawn(self._watch())
                if self._next_images is not None:
                    _ = self._spawn(self._next_images.run(self._pull_slot))
                while True:
                    inputs = await self._next_inputs()
                    now_ms = self._clock.monotonic_ms()
                    if self._wake_at_ms is not None and now_ms >= self._wake_at_ms:
                        self._wake_at_ms = None
                    self.recent.append((now_ms, inputs))
                    silent = self._worker.silent_drivers
                    for instruction in self._worker.step(inputs, now_ms):
                        self._carry_out(instruction)
                    if self._worker.silent_drivers != silent:
                        self._on_engine_changed()
                    self._keep_failures()
                    self._update_lease_demand()
                    self._update_holds()
                    self._listening.follow(self._worker.tasks)
        finally:
            for name in sorted(self._opened):
                await self._drivers[name].close()

    async def _next_inputs(self) -> list[i.Input]:
        """Wait for inputs and return them. Return an empty list if the wake-up timer fires first."""
        inputs: list[i.Input] = []
        wait_s: float | None = None
        if self._wake_at_ms is not None:
            wait_s = max(0, self._wake_at_ms - self._clock.monotonic_ms()) / 1000
        if wait_s != 0:
            try:
                async with asyncio.timeout(wait_s):
                    inputs.append(await self._inputs.get())
            except TimeoutError:
                return []
        else:
            # Let other asyncio tasks run even if the wake-up is already due.
            await asyncio.sleep(0)
        while not self._inputs.empty() and len(inputs) < INPUTS_PER_STEP_MAX:
            inputs.append(self._inputs.get_nowait())
        return [self._newest_of(item) for item in inputs]

    def _newest_of(self, item: i.Input) -> i.Input:
        if isinstance(item, i.Assignments) and self._newest is not None:
            item, self._newest = self._newest, None
        return item

    # Watching the cluster state

    async def _watch(self) -> None:
        """Pass this node's tasks to the state machine whenever the tasks change."""
        while True:
            state = self._states.state
            self._queue_assignments(state)
            self._listening.follow(self._worker.tasks)
            await self._states.changed(state.index)

    def on_caught_up(self) -> None:
        """Notify the loop that `is_caught_up` has become true. This can happen without a state change."""
        self._queue_assignments(self._states.state)

    def _queue_assignments(self, state: ClusterState) -> None:
        """Queue this node's tasks from `state` for the state machine, if they have changed.

        The state machine receives the tasks and the caught-up flag before any input that is queued
        later.
        """
        is_caught_up = self._is_caught_up()
        tasks = state.tasks_of_node(self._node_id)
        node = state.nodes.get(self._node_id)
        last_queued = self._last_queued
        shutdown = None if node is None else node.shutdown
        own = (standby for standby in state.storage.standbys if standby.source == self._node_id)
        others = shutdown, [standby.names for standby in own if not standby.stream]
        last_projects, self._projects = self._projects, projects_of(state, tasks)
        self._seen_index = state.index
        if (
            last_queued is None
            or self._projects != last_projects
            or is_caught_up != last_queued[1]
            or not state.storage.differs_only_in_standbys(last_queued[2])
            or others != last_queued[3]
            or not are_same(tasks, last_queued[0])
        ):
            self._last_queued = (tasks, is_caught_up, state.storage, others)
            is_waiting = self._newest is not None
            self._newest = assignments_of(state, tasks, self._node_id, is_caught_up, self._cut_off)
            if not is_waiting:
                self._inputs.put_nowait(self._newest)
        if is_caught_up and self._next_images is not None:
            self._next_images.follow(state, tasks)
        lease = self._lease
        if lease is not None and state.index >= lease[1]:
            self._lease = None
            self._inputs.put_nowait(i.Leased(lease[0]))

    def unrecorded(self) -> tuple[TaskReport, ...]:
        """Return the status of each task that the cluster state does not reflect yet."""
        tasks = self._worker.tasks.values()
        return tuple(one.view for one in tasks if one.task and not is_reflected(one.task, one.view))

    # Leases

    def on_leased(self, sent_ms: int, index: int) -> None:
        """Record that a leader acknowledged the heartbeat sent at `sent_ms` (monotonic time).

        `index` is the leader's log index when it received the heartbeat. The lease takes effect
        once the state machine has seen the state at that index.
        """
        self._lease = (sent_ms, index)
        self._queue_assignments(self._states.state)

    @functools.cached_property
    def _enforcers(self) -> dict[str, LeaseEnforcer]:
        return {name: one for name, one in self._drivers.items() if isinstance(one, LeaseEnforcer)}

    def _update_lease_demand(self) -> None:
        wanted, self.wants_lease = self.wants_lease, self._worker.wants_lease
        if self.wants_lease and not wanted:
            self.on_lease_wanted()
        for name, driver in self._enforcers.items():
            attempts = leased_attempts(self._worker.tasks.values(), name)
            driver.enforce_leases(self._worker.leased_from_ms, attempts)
        # Every renewal causes a step, so a change that is not recorded now is reported again.
        is_idle = self._lease_report is None or self._lease_report.done()
        may_report = self.wants_lease and is_idle and self._newest is None
        if may_report and (leases := lease_changes(self._worker.tasks.values(), self._is_enforced)):
            body = ReportTasks(self._node_id, (), leases, self._seen_index)
            self._lease_report = self._spawn(self._report_leases(body))

    @property
    def enforces_project_leases(self) -> bool:
        return any(local.has_project_lease for local in self._worker.tasks.values())

    def _is_enforced(self, local: LocalTask, attempt: LeasedAttempt) -> bool:
        driver = self._enforcers.get(local.driver)
        return driver is not None and driver.is_lease_enforced(local.id, attempt)

    async def _report_leases(self, body: ReportTasks) -> None:
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await self._propose(body)

    # Moves of volumes

    async def wait_until_held(self, operation_id: str) -> None:
        """Wait until the worker has seen that the move is HOLDING and has stopped its tasks.

        From then until the move ends, no task that mounts its volumes runs or starts on this node.
        This never returns if the move ends first, so the caller must set a timeout.
        """
        while operation_id not in self._settled_holds:
            await self._holds_changed.wait()

    @contextlib.contextmanager
    def hold(self, name: str) -> Iterator[None]:
        """Keep the tasks that mount the volume stopped, because this node may have lost them."""
        self._set_cut_off((*self._cut_off, name))
        try:
            yield
        finally:
            self._set_cut_off(tuple(one for one in self._cut_off if one != name))

    def _set_cut_off(self, names: tuple[str, ...]) -> None:
        self._cut_off = names
        self._last_queued = None
        self._queue_assignments(self._states.state)

    def _update_holds(self) -> None:
        before, self._settled_holds = self._settled_holds, self._worker.settled_holds
        if self._settled_holds != before:
            self._holds_changed.set()
            self._holds_changed.clear()

    # Failed attempts

    def _keep_failures(self) -> None:
        if self._archive is not None:
            for driver, failure in self._worker.failures:
                self._archive.add(driver, failure)

    async def _wait_for_archive(self, instruction: do.DriverInstruction) -> None:
        """Let the archive copy a failed attempt's output before it is extended or removed."""
        if self._archive is None:
            return
        if isinstance(instruction, do.Start):
            await self._archive.wait_until_copied(instruction.launch.task_id)
        elif isinstance(instruction, do.Remove):
            await self._archive.wait_until_copied(instruction.task_id)

    # Instructions

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        # the asyncio task group keeps a reference to the new task and propagates its errors
        return self._group.create_task(work)

    def _carry_out(self, instruction: do.Instruction) -> None:
        _log.debug("instruction %s", instruction.describe())
        match instruction:
            case do.WakeAt(at_ms):
                self._wake_at_ms = at_ms
            case do.Cancel(of_token):
                task = self._running.get(of_token)
                if task is not None:
                    task.cancel()
            case do.Recover():
                _ = self._spawn(self._recover(instruction))
            case do.Survey():
                _ = self._spawn(self._survey(instruction))
            case do.Drain(name, task_id):
                local = self._worker.tasks[task_id]
                tell = self._inputs.put_nowait
                _ = self._spawn(drain(local, self._drivers[name], self._states, self._clock, tell))
            case do.Probe() if instruction.hooks:
                _ = self._spawn(self._post_start(instruction))
            case do.Probe():
                _ = self._spawn(self._probe(instruction))
            case do.Report():
                _ = self._spawn(self._report(instruction))
            case do.Prepare(token):
                task = self._spawn(self._drive(instruction))
                self._running[token] = task
                task.add_done_callback(functools.partial(self._on_prepared, token))
            case _:
                _ = self._spawn(self._drive(instruction))

    def _on_prepared(self, token: int, done: asyncio.Task[None]) -> None:
        del self._running[token]
        if done.cancelled():
            self._inputs.put_nowait(
                i.InstructionFailed(token, i.CANCELLED, "cancelled", transient=True)
            )

    async def _recover(self, instruction: do.Recover) -> None:
        name = instruction.driver
        try:
            await self._open(name)
            observations = await self._drivers[name].recover()
        except DriverFailed as failure:
            self._note_recovery(name, failure)
            self._inputs.put_nowait(_failed(instruction.token, failure))
            return
        if name not in self._recovered_once:
            _log.info("recovered driver=%s found=%d", name, len(observations))
        self._note_recovery(name, None)
        for seen in filter(self.attachments.is_abandoned, observations):
            _ = self._spawn(self.attachments.stop(self._drivers[name], seen.task_id, seen.attempt))
        self._inputs.put_nowait(
            i.Recovered(
                instruction.token,
                tuple(map(self._hide_secrets, observations)),
                self._clock.now_ms(),
            )
        )

    def _note_recovery(self, name: str, failure: DriverFailed | None) -> None:
        """Log a message when a driver starts or stops failing to list its attempts.

        Individual retries are not logged. An engine that has never been available is logged at INFO
        level, because Cube tries every driver that might work.
        """
        is_first = name not in self._recovery_codes
        before = self._recovery_codes.get(name, "")
        code = "" if failure is None else failure.code
        self._recovery_codes[name] = code
        if failure is None:
            if before:
                _log.info("recover_restored driver=%s", name)
            self._recovered_once.add(name)
        elif is_first or code != before:
            level = logging.WARNING if name in self._recovered_once else logging.INFO
            _log.log(level, "recover_failed driver=%s code=%s %s", name, code, failure.message)

    def _on_doubt(self, driver: str) -> None:
        if self._inputs.qsize() < HINTS_MAX:
            self._inputs.put_nowait(i.Doubted(driver))

    async def _survey(self, survey: do.Survey) -> None:
        driver = self._drivers[survey.driver]
        stopped = (
            await driver.survey(survey.task_ids) if isinstance(driver, OutageWatcher) else None
        )
        self._inputs.put_nowait(i.Surveyed(survey.token, survey.driver, stopped))

    def _on_change(self, driver: str, seen: Observation) -> None:
        if self._inputs.qsize() < HINTS_MAX:
            self._inputs.put_nowait(i.Observed(driver, self._hide_secrets(seen)))
        else:
            self._hints_dropped += 1
            _log.warning("hint_dropped driver=%s total=%d", driver, self._hints_dropped)

    def _app_slot(
        self, instruction: do.DriverInstruction | do.Probe
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager that enforces the concurrency limit of the task's application."""
        if isinstance(instruction, do.Prepare | do.Start):
            return self._slot_of_job(instruction.launch.job, type(instruction))
        if isinstance(instruction, do.Probe) and instruction.check.type is CheckType.EXEC:
            return self._exec_slot(instruction.task_id)
        return contextlib.nullcontext()

    def _exec_slot(self, task_id: TaskId) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the slot for an exec check or for hooks, which share their application's limit."""
        task = self._states.state.tasks.get(task_id)
        return self._slot_of_job("" if task is None else task.job, do.Probe)

    def _pull_slot(self, job: str) -> contextlib.AbstractAsyncContextManager[None]:
        return self._slot_of_job(job, do.Prepare)

    def _slot_of_job(self, job: str, kind: type) -> contextlib.AbstractAsyncContextManager[None]:
        app = job and owner_of(self._states.state.apps, NameKind.JOB.of(job))
        if not app:
            return contextlib.nullcontext()
        return self._app_slots.setdefault((app, kind), asyncio.Semaphore(_APP_SLOTS[kind]))

    def _http_slot(self, probe: do.Probe) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager that enforces `_HTTP_CHECKS_MAX`."""
        if probe.check.type is not CheckType.HTTP:
            return contextlib.nullcontext()
        state = self._states.state
        task = state.tasks.get(probe.task_id)
        job = "" if task is None else task.job
        app = job and owner_of(state.apps, NameKind.JOB.of(job))
        owner = (app, "") if app else ("", job)
        return self._http_slots.setdefault(owner, asyncio.Semaphore(_HTTP_CHECKS_MAX))

    async def _drive(self, instruction: do.DriverInstruction) -> None:
        kind = type(instruction)
        slots = self._slots.setdefault((instruction.driver, kind), asyncio.Semaphore(_SLOTS[kind]))
        answer: i.Input
        if isinstance(instruction, do.Stop | do.Kill):
            cause = why_stopping(self._worker.tasks[instruction.task_id])
            self.interruptions.note(instruction.task_id, instruction.attempt, cause)
        await self._wait_for_archive(instruction)
        try:
            if isinstance(instruction, do.Prepare):
                await self.attachments.wait_for_client(instruction.launch.task_id)
            async with self._app_slot(instruction), slots:
                started_ms = self._clock.monotonic_ms()
                seen = await self._call(instruction)
                if step := _TIMED.get(kind):
                    took_ms = self._clock.monotonic_ms() - started_ms
                    self._on_started(instruction.driver, step, took_ms / 1000)
        except DriverFailed as error:
            task_id = (
                instruction.launch.task_id
                if isinstance(instruction, do.Prepare | do.Start)
                else instruction.task_id
            )
            message = self._hide(task_id, error.message)
            failure = DriverFailed(error.code, message, transient=error.transient)
            _log.warning(
                "instruction_failed what=%r code=%s transient=%s %s",
                instruction.describe(),
                failure.code,
                failure.transient,
                failure.message,
            )
            answer = _failed(instruction.token, failure)
        else:
            if isinstance(seen, str):
                answer = i.InstructionDone(instruction.token, digest=seen)
            else:
                if seen is not None:
                    self.interruptions.note(seen.task_id, seen.attempt, seen.interrupted)
                answer = i.InstructionDone(instruction.token, seen and self._hide_secrets(seen))
        self._inputs.put_nowait(answer)

    def _hide(self, task_id: TaskId, text: str) -> str:
        return self._values.hide(task_id, text, self._clock.monotonic_ms())

    def _hide_secrets(self, observation: Observation) -> Observation:
        """Return the observation with secrets redacted.

        The observation's text is stored in the cluster state and in the Raft log.
        """
        hide = functools.partial(self._hide, observation.task_id)
        return msgspec.structs.replace(
            observation,
            # reason codes are not redacted
            reason=observation.reason
            if observation.reason.isidentifier()
            else hide(observation.reason),
            message=hide(observation.message),
            health_message=hide(observation.health_message),
        )

    async def _call(self, instruction: do.DriverInstruction) -> Observation | str | None:
        driver = self._drivers[instruction.driver]
        match instruction:
            case do.Prepare():
                launch = self._networks.complete(instruction.launch)
                launch = with_app_limits(launch, self._states.state.apps)
                launch = with_low_disk(launch, self._states.state, instruction.driver)
                if self._volumes is not None and launch.volume_claims:
                    launch = await self._volumes.before_launch(launch, is_start=False)
                return await driver.prepare(self._values.with_login(launch))
            case do.Start():
                return await self._start(driver, instruction)
            case do.Inspect():
                return await driver.inspect(instruction.task_id, instruction.attempt)
            case do.Stop():
                slot = self._exec_slot(instruction.task_id)
                stop = functools.partial(
                    stop_after_hooks, instruction, driver, self._clock, self._hide, slot
                )
                if self._volumes is None:
                    return await stop()
                seen = await self._volumes.watch_stop(instruction.task_id, stop)
                self._queue_assignments(self._states.state)
                return seen
            case do.Kill():
                return await driver.stop(instruction.task_id, instruction.attempt, "SIGKILL", 0)
            case do.Remove():
                await driver.remove(instruction.task_id, keep_logs=instruction.keep_logs)
                return None

    async def _start(self, driver: Driver, instruction: do.Start) -> Observation:
        state = self._states.state
        launch = with_app_limits(instruction.launch, state.apps)
        if task := state.tasks.get(launch.task_id):
            launch = msgspec.structs.replace(
                launch,
                resumes=resumed_by(state, task),
                follows=preceded_by(state, task),
                checkout=state.checkout_of(task),
            )
        if self._volumes is not None:
            launch = await self._volumes.before_launch(launch, is_start=True)
        if instruction.test_ports:
            await self._port_tests.check(launch.ports, instruction.driver)
        launch = await self._networks.ready(launch)
        if launch.is_outdated(self._clock.monotonic_ms()):
            raise lease_expired()
        try:
            return await self.attachments.start(driver, self._values.complete(launch))
        except DriverFailed as failure:
            raise await self._port_tests.explained(failure, launch) from failure

    async def _post_start(self, probe: do.Probe) -> None:
        async with self._app_slot(probe):
            driver = self._drivers[probe.driver]
            self._inputs.put_nowait(await run_post_start(probe, driver, self._clock, self._hide))

    async def _probe(self, probe: do.Probe) -> None:
        async with self._app_slot(probe), self._http_slot(probe):
            started_ms = self._clock.monotonic_ms()
            driver = self._drivers[probe.driver]
            may_be_frozen = self._may_freeze(probe)
            result = await run_check(probe, driver, self._prober)
            if result.is_healthy is False and (may_be_frozen or self._may_freeze(probe)):
                result = await reconsider(probe, result, driver, self._prober)
        if not result.is_healthy:
            message = self._hide(probe.task_id, result.message)
            result = msgspec.structs.replace(result, message=message)
        self.on_checked(probe, result, self._clock.monotonic_ms() - started_ms)
        self._inputs.put_nowait(named(probe, result))

    def _may_freeze(self, probe: do.Probe) -> bool:
        """Return True if a backup or a standby's round may freeze the task at any moment."""
        state = self._states.state
        task = state.tasks.get(probe.task_id)
        return task is not None and may_freeze(state, task)

    async def _report(self, report: do.Report) -> None:
        for item in report.reports:
            _log.info(
                "task_state task=%s attempt=%d state=%s health=%s reason=%s released=%s message=%r",
                item.task_id,
                item.attempt,
                item.state,
                item.health,
                item.reason,
                item.released,
                item.message,
            )
        try:
            if self._volumes is not None:
                await self._volumes.before_reporting(report.reports)
            await self._propose(ReportTasks(self._node_id, report.reports))
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("report_failed reports=%d %s", len(report.reports), error)
            self._inputs.put_nowait(i.ReportFailed(report.token, str(error)))
            return
        self._inputs.put_nowait(i.Reported(report.token, self._states.state.index))


def assignments_of(
    state: ClusterState,
    tasks: list[Task],
    node_id: NodeId,
    is_caught_up: bool,
    cut_off: tuple[str, ...] = (),
) -> i.Assignments:
    """Build the state machine's Assignments input from the cluster state."""
    node = state.nodes.get(node_id)
    holds = {
        operation.id: operation.request.names
        for operation in state.storage.operations
        if operation.step is OperationStep.HOLDING and operation.request.source == node_id
    }
    if node is not None and node.shutdown is not None:
        copied = (one.names for one in state.storage.standbys if one.source == node_id)
        holds[SHUTDOWN_HOLD] = (*itertools.chain(*copied), *node.shutdown.tasks)
    if cut_off:
        holds[CUT_OFF_HOLD] = cut_off
    return i.Assignments(
        tasks=tuple(_assigned_task(state, task) for task in tasks),
        index=state.index,
        leader_now_ms=state.now_ms,
        complete=is_caught_up,
        node_name="" if node is None else node.name,
        holds=holds,
        projects=projects_of(state, tasks),
    )


def _assigned_task(state: ClusterState, task: Task) -> i.AssignedTask:
    job = state.jobs.get(task.job_id)
    job_type = JobType.SERVICE if job is None else job.spec.type
    uses = state.uses_of(task)
    digest = state.digest_for(task)
    copies = {} if task.released else launch_copies(state, task)
    stays = task.may_serve_last and is_last(state, task)
    group = state.group_of(task)
    is_starting = task.live and not task.serving
    may_wait = is_starting and group is not None and may_await_ports(group, job_type)
    waits = may_wait and bool(awaited_ports(state, task))
    is_database = job is not None and bool(streamed_volume(job, task.group))
    is_updating = job is not None and job.awaits_first_health(task)
    address = "" if group is None else site_address(state, task, group, job_type)
    return i.AssignedTask(
        task,
        group,
        job_type,
        uses,
        digest,
        copies,
        stays,
        waits,
        is_database,
        is_updating,
        address,
        has_rounds(state, task),
    )


def _failed(token: int, failure: DriverFailed) -> i.InstructionFailed:
    return i.InstructionFailed(token, failure.code, failure.message, failure.transient)
