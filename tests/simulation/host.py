"""A simulated host. Its state persists whether or not its agent is running."""

import asyncio
import math
import random
from collections.abc import Callable, Mapping
from typing import NamedTuple

from cube.drivers.process.lease import LeaseWatch
from cube.model.diagnostics.refusals import IMAGE_ABSENT
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import Protocol
from cube.model.launch import Launch, LaunchLease, LeasedAttempt, RunState
from cube.model.network.addressing import Mesh
from cube.ports.host_ports import PortUser
from cube.ports.notify import Sender
from cube.ports.prober import Probed
from tests.fakes.disk import FakeDisk
from tests.fakes.driver import FakeAttempt, FakeDriver, FakeHost
from tests.simulation.journal import Stored
from tests.simulation.time import ProcessLoop, Time
from tests.support.builders import START_MS

CLUSTER = ClusterId("cluster")
BOOTED_MS = 1_000  # the monotonic time at which a simulation begins
STARTUP_MS = 500  # the time that a task needs before it can serve


def wall_ms(time: Time) -> int:
    """Return the time that a right clock shows."""
    return START_MS + BOOTED_MS + round(time.now_s * 1000) + time.skipped_ms


class HostClock:
    """A simulated cube.ports.clock.Clock whose wall time is `off_ms` ahead of the true time."""

    def __init__(self, time: Time) -> None:
        self._time = time
        self.off_ms = 0

    def now_ms(self) -> int:
        return wall_ms(self._time) + self.off_ms

    def monotonic_ms(self) -> int:
        # Round instead of truncating, so that a 20 ms timer does not appear to fire at 19 ms.
        return BOOTED_MS + round(self._time.now_s * 1000)


class Host:
    """A simulated machine with a disk, a clock and a task engine.

    `engine` is the event loop for everything that runs independently of the agent. `lease_ms` is
    the content of the lease file. `join` lists the addresses that the agent contacts to join a
    cluster. If the list is empty, the agent creates a new cluster.
    """

    def __init__(self, name: str, time: Time, seed: str, join: tuple[str, ...]) -> None:
        self.name = name
        self.node_id = NodeId(f"id-{name}")
        self.rng = random.Random(f"{seed}/{name}")
        self.clock = HostClock(time)
        self.engine = ProcessLoop(time, f"{name}/engine")
        self.disk = FakeDisk()
        self.raft = Stored()
        self.tasks = FakeHost()
        self.lease_ms: int | None = None
        self.guards: dict[TaskId, Guard] = {}  # of the attempts that have had a lease
        self.join = join
        self.full_since_s = math.inf
        self.has_space_since_s = 0.0
        self.has_inodes = self.has_memory = True
        self.missing_images: frozenset[str] = frozenset()  # the host can neither find nor pull them
        self.mesh = Mesh()  # if it has addresses, a new cluster has a network between its tasks
        self.sender: Sender | None = None  # if set, the agent runs its notify loop

    def fill_disk(self, *, is_full: bool) -> None:
        """Make the disk full, or free its space again.

        While the disk is full, files can still be read and the lease file can be overwritten.
        """
        if is_full != self.disk.is_broken:
            self.disk.is_broken = self.raft.is_full = is_full
            self.full_since_s = self.engine.time() if is_full else math.inf
            self.has_space_since_s = self.has_space_since_s if is_full else self.engine.time()

    def running(self) -> dict[TaskId, FakeAttempt]:
        """Return the task attempts that are actually running on this host."""
        return {
            task_id: attempt
            for (_, task_id), attempt in self.tasks.attempts.items()
            if attempt.seen.state is RunState.RUNNING
        }

    def write_lease(self, sent_ms: int) -> None:
        self.lease_ms = sent_ms

    def forget_agent(self) -> None:
        """Drop the listeners and waiters of an agent that was killed."""
        self.tasks.listeners.clear()
        for attempt in self.tasks.attempts.values():
            attempt.over = asyncio.Event()
            if attempt.seen.state is not RunState.RUNNING:
                attempt.over.set()

    def lose_power(self) -> None:
        """Terminate all tasks, as a power cut would. Some tasks report exit code 0."""
        for node_id, task_id in list(self.tasks.attempts):
            code = self.rng.choice((None, 0, 137))
            self.tasks.end(
                node_id, task_id, code, self.clock.now_ms(), interrupted="the host was restarted"
            )
        self.lease_ms = None

    # Implementation of cube.ports.host_ports.HostPorts and cube.ports.prober.Prober

    def port_free(self, host: str, port: int, protocol: Protocol) -> bool:
        return self._user(port) is None

    async def user_of(self, host: str, port: int, protocol: Protocol) -> PortUser:
        return PortUser(self._user(port) or "")

    def _user(self, port: int) -> str | None:
        for attempt in self.running().values():
            if any(one.host == port for one in attempt.launch.ports):
                return attempt.launch.task_name
        return None

    async def http(self, address: str, port: int, path: str, timeout_ms: int) -> Probed:
        return await self.tcp(address, port, timeout_ms)

    async def redirect(self, *_: object) -> None:
        return None

    async def tcp(self, address: str, port: int, timeout_ms: int) -> Probed:
        await asyncio.sleep(0.001)
        is_there = self._user(port) is not None
        return Probed(is_there, "" if is_there else "refused")


class Guard(NamedTuple):
    """The process that stops a container when its lease ends, if there is one."""

    watch: LeaseWatch | None
    terms: LeasedAttempt | None  # if they were set after the start


class Driver(FakeDriver):
    """A fake driver whose tasks keep running without the agent.

    `on_event` is called whenever a task starts, is stopped or exits.
    """

    def __init__(self, host: Host, on_event: Callable[[str, Launch], None]) -> None:
        super().__init__(CLUSTER, host.node_id, host.tasks, host.clock)
        self._engine = host.engine
        self._this_host = host
        self._on_event = on_event

    def _run(self, launch: Launch) -> FakeAttempt:
        self._on_event("started", launch)
        attempt = super()._run(launch)
        self._this_host.guards.pop(launch.task_id, None)
        if launch.lease is not None:
            self._watch_lease(attempt, lease_watch(launch.lease))
        if not self._this_host.has_memory:
            self._later(attempt, STARTUP_MS // 2, lambda: self._end(launch.task_id, 137, True))
        return attempt

    async def _misbehave(self, launch: Launch, step: str) -> None:
        if self._this_host.disk.is_broken or not self._this_host.has_inodes:
            raise DriverFailed("host_refused", "No space left on device", transient=True)
        if launch.image in self._this_host.missing_images:
            code = IMAGE_ABSENT if launch.docker.pull == "never" else "image_missing"
            raise DriverFailed(code, f"no such image: {launch.image}", transient=False)
        await super()._misbehave(launch, step)

    def _watch_lease(self, attempt: FakeAttempt, watch: LeaseWatch) -> None:
        """Stop the task when its lease expires, as its supervisor or guard does without the agent."""
        now_ms, launch = self._clock.monotonic_ms(), attempt.launch
        guard = self._this_host.guards.setdefault(launch.task_id, Guard(watch, None))
        if guard.watch is not watch or attempt.seen.state is not RunState.RUNNING:
            return
        if not watch.is_stopping:
            watch.from_ms = max(watch.from_ms, self._this_host.lease_ms or 0)
        match watch.due_action(now_ms):
            case "kill":
                self._end(launch.task_id, 137, False)
            case "stop" if launch.env.get("FAKE_IGNORE_SIGTERM") != "1":
                self._end(launch.task_id, 143, False)
            case _:
                wait_ms = max(watch.due_ms(now_ms), watch.end_ms - now_ms)
                self._later(attempt, wait_ms, lambda: self._watch_lease(attempt, watch))

    def enforce_leases(self, from_ms: int, attempts: Mapping[TaskId, LeasedAttempt | None]) -> None:
        guards = self._this_host.guards
        for task_id, terms in attempts.items():
            if terms is None:
                if task_id in guards:
                    guards[task_id] = Guard(None, None)
            elif not self.is_lease_enforced(task_id, terms) and (attempt := self._attempt(task_id)):
                lease = LaunchLease(from_ms, terms.lost_after_ms, terms.stop_timeout_ms)
                watch = lease_watch(lease)
                guards[task_id] = Guard(watch, terms)
                self._engine.call_soon(self._watch_lease, attempt, watch)

    def is_lease_enforced(self, task_id: TaskId, attempt: LeasedAttempt) -> bool:
        guard = self._this_host.guards.get(task_id)
        return guard is not None and guard.terms == attempt

    def _end(self, task_id: TaskId, exit_code: int, is_oom: bool) -> None:
        attempt = self._attempt(task_id)
        if attempt is not None and attempt.seen.state is RunState.RUNNING:
            by_itself = asyncio.get_running_loop() is self._engine
            self._on_event("ended" if by_itself else "stopped", attempt.launch)
        super()._end(task_id, exit_code, is_oom)

    def _later(self, attempt: FakeAttempt, delay_ms: int, act: Callable[[], None]) -> None:
        attempt.timers.append(self._engine.call_later(delay_ms / 1000, act))  # type: ignore[arg-type]


def lease_watch(lease: LaunchLease) -> LeaseWatch:
    terms = {
        "leased_from_ms": lease.from_ms,
        "lost_after_ms": lease.lost_after_ms,
        "stop_timeout_ms": lease.stop_timeout_ms,
    }
    return LeaseWatch({key: [str(value).encode()] for key, value in terms.items()})
