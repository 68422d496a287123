"""Run tasks as plain processes on this host. See DESIGN.md for an attempt's lifecycle."""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Set
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from cube.asyncutil.background_tasks import cancel_all
from cube.drivers.process import cgroups, orders
from cube.drivers.process.accounts import Accounts
from cube.drivers.process.attempts import DISK_EXCEEDED, Attempts, Identity, group_name
from cube.drivers.process.disk_watch import DiskWatch, Quota
from cube.drivers.process.exec_command import run_exec
from cube.drivers.process.failures import deadline, host_errors, permanent, refused, transient
from cube.drivers.process.forking import ForkServer
from cube.drivers.process.lease import FILE as LEASE_FILE
from cube.drivers.process.log_files import LogReader, in_log_thread
from cube.drivers.process.memory_watch import MemoryWatch
from cube.drivers.process.orders import signal_number
from cube.drivers.process.processes import ProcessWatch, open_pidfd, signal_session
from cube.drivers.process.reaping import reap
from cube.drivers.process.records import SAFE_ID
from cube.drivers.process.session import ProcessSession, open_session
from cube.drivers.process.settings import ProcessSettings
from cube.drivers.process.starting import (
    START_TIMEOUT_MS,
    allow_traversal,
    early_exit_message,
    fork_supervisor,
    prepare_attempt,
    read_status,
)
from cube.drivers.process.users import ROOT
from cube.drivers.process.wire import Order, first
from cube.drivers.task_files import TaskFiles
from cube.drivers.traffic import ProcessMeter
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import (
    END_OF_PAST,
    DriverInfo,
    ExecResult,
    Launch,
    LogChunk,
    Observation,
    RunState,
    TaskStats,
)
from cube.model.security.privileges import ALLOW
from cube.model.sessions import ExecOrder
from cube.model.units import format_size
from cube.ports.clock import Clock
from cube.ports.session import Session
from cube.ports.task_sockets import Endpoint
from cube.ports.traffic import TrafficMeter

LOG = logging.getLogger(__name__)

KILL_WAIT_MS = 15_000  # a process that survives SIGKILL for this long is stuck in the kernel
KILL_ROUND_MS = 20  # interval between checks for surviving processes
POLL_MS = 20  # polling interval for a supervisor that an earlier agent started
EXIT_READ_RETRY_MS = 1000  # interval between retries when reading an attempt's exit record
FINISH_WAIT_MS = 2000  # time allowed for a supervisor to exit after writing its last record
FOLLOW_POLL_MS = 100  # interval between checks for new output
QUIET_POLL_MS = 500  # slower polling for tasks without recent output, to save CPU
READ_BYTES = 256 * 1024  # maximum amount of output to read per call


class ProcessDriver:
    """The implementation of cube.ports.driver.Driver for plain processes.

    All state lives in `directory`, in the kernel and in the supervisors. This object only observes
    it.
    """

    name = "process"

    def __init__(
        self,
        cluster_id: ClusterId,
        node_id: NodeId,
        directory: Path,
        clock: Clock,
        settings: ProcessSettings | None = None,
        lease_file: Path | None = None,
        files: TaskFiles | None = None,
    ) -> None:
        """Create the driver.

        `lease_file` is the file in which the agent records task leases. By default, it is next to
        `directory`. `files` stores secrets and configs.
        """
        assert SAFE_ID.fullmatch(node_id), node_id
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._directory = directory.absolute()
        self._settings = settings or ProcessSettings()
        self._lease_file = (lease_file or self._directory.parent / LEASE_FILE).absolute()
        self._files = files or TaskFiles(node_id, self.name)
        self._attempts = Attempts(
            cluster_id,
            node_id,
            self._directory,
            clock,
            cgroups.none("not opened"),
            Accounts(self._settings.accounts, Path(self._settings.claims)),
        )
        self._on_change: Callable[[Observation], None] = lambda _: None
        self._fork_server = ForkServer()
        self._watches: dict[Identity, ProcessWatch] = {}
        self._memory_limits: dict[Identity, int] = {}  # cached for watched attempts
        self._sessions: dict[Identity, set[ProcessSession]] = {}
        self._settling: set[asyncio.Task[None]] = set()
        self._locks: WeakValueDictionary[TaskId, asyncio.Lock] = WeakValueDictionary()
        self.disk_watch = DiskWatch(
            clock,
            self._settings.disk_check_ms,
            lambda: self._watches,
            self._quota_of,
            self._end_for_disk,
        )
        memory_watch = MemoryWatch(
            self._settings.memory_check_ms,
            lambda: self._watches,
            lambda identity: self.cgroup_directories(*identity),
            self._notify_change,
        )
        self._watchers = (self.disk_watch.run, memory_watch.run)
        self._watcher_tasks: list[asyncio.Task[None]] = []
        self.fault = "not opened"  # why the driver cannot run tasks; empty if it can

    def permit(self, allow: tuple[str, ...], users: tuple[str, ...], user: str, risk: str) -> None:
        """Set the privileges and users that tasks may request, for tasks started from now on."""
        self._settings = msgspec.structs.replace(
            self._settings, allow=allow, users=users, user=user, closed_unless_root=risk
        )

    @property
    def cgroup_version(self) -> str:
        """Return the cgroup version in use: "1", "2" or "none"."""
        return self._attempts.cgroups.version

    def cgroup_directories(self, task_id: TaskId, attempt: int) -> list[str]:
        """Return the attempt's cgroup directories, or an empty list if cgroups are unavailable."""
        return self._attempts.cgroups.directories(group_name((task_id, attempt)))

    # -- lifecycle ---------------------------------------------------------------------------------

    async def open(self, on_change: Callable[[Observation], None]) -> None:
        self._on_change = on_change
        self.fault = await asyncio.to_thread(self._set_up)
        if self.fault:
            LOG.error("process_driver_unusable reason=%r", self.fault)
        loop = asyncio.get_running_loop()
        self._watcher_tasks = [loop.create_task(run()) for run in self._watchers]

    def _set_up(self) -> str:
        """Create the driver's directories and cgroups. Return an error message, or "" on success."""
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            # tasks that run as other users must traverse this directory to reach work/
            self._directory.chmod(0o711)
            if os.geteuid() == ROOT:
                if os.lstat(self._directory).st_uid != ROOT:
                    return f"{self._directory} must be owned by root"
                allow_traversal(self._directory)
            os.close(os.pidfd_open(os.getpid()))
        except OSError as error:
            return f"{error.filename or 'pidfd_open'}: {error.strerror}"
        self._attempts.cgroups = cgroups.detect(
            Path(self._settings.cgroup_root), self._settings.cgroup_parent, self._node_id
        )
        return ""

    async def close(self) -> None:
        self._on_change = lambda _: None
        for watch in self._watches.values():
            watch.close()
        self._watches.clear()
        self._memory_limits.clear()
        tasks = [*self._settling, *self._watcher_tasks]
        await cancel_all(*tasks)
        await self._fork_server.close()

    async def fingerprint(self) -> DriverInfo:
        groups = self._attempts.cgroups
        attributes = {"cgroup": groups.version}
        if os.geteuid() == ROOT:  # a non-root agent can run tasks only as its own user
            attributes[ALLOW] = ",".join(self._settings.words)
        if groups.controllers:
            attributes["cgroup_controllers"] = ",".join(groups.controllers)
        if groups.reason:
            attributes["cgroup_reason"] = groups.reason
        reason = self.fault or self._settings.why_closed
        return DriverInfo(self.name, not reason, reason, attributes)

    @host_errors
    async def recover(self) -> list[Observation]:
        await asyncio.to_thread(self._attempts.finish_removals)
        found = [await self.inspect(*identity) for identity in self._attempts.all()]
        found = [observation for observation in found if observation.state is not RunState.GONE]
        await self._sweep({(observation.task_id, observation.attempt) for observation in found})
        tasks = {observation.task_id for observation in found}
        self._files.sweep(lambda task_id: task_id in tasks or task_id in self._locks)
        return found

    @host_errors
    async def kept(self) -> list[TaskId]:
        """Return the removed tasks whose logs are still stored. See cube.ports.kept.OutputKeeper."""
        return await asyncio.to_thread(self._attempts.kept)

    async def _sweep(self, known: set[Identity]) -> None:
        """Remove this node's cgroups that belong to no known attempt, killing their processes first."""
        for name in list(self._attempts.cgroups.leftovers()):
            task_id, _, number = name.rpartition(".")
            if not SAFE_ID.fullmatch(task_id) or not number.isdigit():
                continue
            identity = (TaskId(task_id), int(number))
            if identity in known:
                continue
            async with self._lock(identity[0]):
                # check again, in case the attempt was being started during the first check
                if self._attempts.read(identity) is None:
                    LOG.warning("process_leftover_killed task=%s attempt=%s", *identity)
                    await asyncio.to_thread(self._attempts.kill_round, identity, None)
                    self._attempts.cgroups.remove(name)

    # -- starting ---------------------------------------------------------------------------------

    async def prepare(self, launch: Launch) -> str:
        await asyncio.to_thread(orders.check, launch, self._settings)
        return ""

    @host_errors
    async def start(self, launch: Launch) -> Observation:
        assert (launch.cluster_id, launch.node_id) == (self._cluster_id, self._node_id)
        orders.check(launch, self._settings)
        identity = (launch.task_id, launch.attempt)
        async with self._lock(launch.task_id):
            observation = await self._earlier_start(identity)
            if observation is not None:
                return observation
            await self._check_other_attempts(identity)
            await self._spawn(launch)
            observation = await self._outcome(identity)
            for number in self._attempts.paths(launch.task_id).numbers():
                if number < launch.attempt:
                    await asyncio.to_thread(self._attempts.forget, (launch.task_id, number))
        LOG.info("process_started task=%s attempt=%d pid=%s", *identity, observation.handle)
        return observation

    async def _earlier_start(self, identity: Identity) -> Observation | None:
        """Return the result of an earlier start of this attempt.

        Return None if the attempt was never started, or if the start failed and should be retried.
        """
        if (await self.inspect(*identity)).state is RunState.GONE:
            return None
        try:
            return await self._outcome(identity)
        except DriverFailed as failed:
            if not failed.transient:
                raise
        await asyncio.to_thread(self._attempts.forget, identity)
        return None

    async def _check_other_attempts(self, identity: Identity) -> None:
        task_id, attempt = identity
        for number in self._attempts.paths(task_id).numbers():
            if number > attempt:
                raise permanent("attempt_superseded", f"attempt {number} has already been started")
            if (await self.inspect(task_id, number)).state is RunState.RUNNING:
                raise transient("still_running", f"attempt {number} of {task_id} is still running")
            await self._finished((task_id, number))

    async def _outcome(self, identity: Identity) -> Observation:
        """Wait for the result of a start.

        Raise DriverFailed with the supervisor's error if the command could not be run.
        """
        async with deadline(START_TIMEOUT_MS, "start_timeout", "the supervisor is not responding"):
            while True:
                observation = await self.inspect(*identity)
                if observation.handle or observation.state is not RunState.RUNNING:
                    break
                await asyncio.sleep(POLL_MS / 1000)
        attempt = self._attempts.read(identity)
        if attempt is not None and attempt.exit is not None and attempt.exit.failure:
            end = attempt.exit
            raise DriverFailed(end.failure, end.message, transient=end.is_transient)
        return observation

    async def _spawn(self, launch: Launch) -> None:
        """Start a supervisor, and wait until it reports whether the command is running."""
        identity = (launch.task_id, launch.attempt)
        order = await asyncio.to_thread(
            prepare_attempt, launch, self._attempts, self._files, self._settings, self._lease_file
        )
        read_fd, write_fd = os.pipe()
        try:
            try:
                pidfd = await fork_supervisor(
                    self._fork_server, self._attempts, launch, order, write_fd
                )
            finally:
                os.close(write_fd)
            own = None if pidfd is None else self._watch(identity, pidfd)
            status = await read_status(read_fd)
        finally:
            os.close(read_fd)
        if own is not None and status != b"running":
            # Wait for this particular supervisor to exit. By now, the watch registered for the
            # attempt may belong to another supervisor that is still running.
            await _wait_for_exit(own)
            self._watch_claimed(identity)
        if self._attempts.read(identity) is None:
            message = early_exit_message(self._attempts, identity)
            await asyncio.to_thread(self._attempts.forget, identity)
            raise transient("supervisor_failed", message)

    # -- watching ---------------------------------------------------------------------------------

    def _watch(self, identity: Identity, pidfd: int) -> ProcessWatch:
        watch = ProcessWatch(pidfd, lambda: self._on_end(identity))
        self._watches[identity] = watch
        return watch

    def _watch_claimed(self, identity: Identity) -> ProcessWatch | None:
        """Return a watch on the supervisor that claimed this attempt, or None if it has exited."""
        known = self._watches.get(identity)
        if known is not None:
            return known
        attempt = self._attempts.read(identity)
        if attempt is None or attempt.claim is None or not self._attempts.is_supervised(attempt):
            return None
        claim = attempt.claim
        pidfd = open_pidfd(claim.supervisor_pid, claim.supervisor_start_time)
        return None if pidfd is None else self._watch(identity, pidfd)

    def _on_end(self, identity: Identity) -> None:
        self._watches.pop(identity, None)
        self._memory_limits.pop(identity, None)
        if not self._watches:
            self._fork_server.stop_if_idle()
        self._end_sessions(identity)
        task = asyncio.get_running_loop().create_task(self._settle(identity))
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)

    async def _settle(self, identity: Identity) -> None:
        observation = await self._read_exit(identity)
        if observation.state is RunState.RUNNING:  # another supervisor claimed the attempt
            return
        LOG.info(
            "process_ended task=%s attempt=%d exit_code=%s reason=%s",
            *identity,
            observation.exit_code,
            observation.reason,
        )
        self._on_change(observation)
        # The supervisor has removed the task's cgroup.
        await asyncio.to_thread(self._attempts.cgroups.update_parents)

    def _notify_change(self, identity: Identity) -> None:
        """Notify on_change that a running attempt has changed. inspect() returns the details."""
        task_id, attempt = identity
        self._on_change(Observation(task_id=task_id, attempt=attempt, state=RunState.RUNNING))

    async def _read_exit(self, identity: Identity) -> Observation:
        """Inspect an exited attempt, retrying on errors because nothing else reports the exit."""
        while True:
            try:
                return await self.inspect(*identity)
            except DriverFailed as failed:
                LOG.warning("process_end_unread task=%s attempt=%d %s", *identity, failed.message)
                await asyncio.sleep(EXIT_READ_RETRY_MS / 1000)

    @host_errors
    async def inspect(self, task_id: TaskId, attempt: int) -> Observation:
        identity = (task_id, attempt)
        known = self._attempts.read(identity)
        if known is not None and known.exit is None and self._watch_claimed(identity) is None:
            # the attempt may have exited since the first read
            known = self._attempts.read(identity)
            if known is not None and known.exit is None:
                known = await self._attempts.conclude(identity, known)
        return self._attempts.observation(identity, known)

    async def _finished(self, identity: Identity) -> None:
        """Wait for the supervisor of a finished attempt to exit."""
        watch = self._watches.get(identity)
        if watch is not None:
            await _wait_for_exit(watch)

    # -- disk -------------------------------------------------------------------------------------

    async def _quota_of(self, identity: Identity) -> Quota:
        order = await self._order_of(identity)
        return Quota(self._attempts.paths(identity[0]).work, int(first(order, "disk_bytes") or 0))

    async def _end_for_disk(self, identity: Identity, quota: Quota, held: int) -> None:
        limit = format_size(quota.limit_bytes)
        text = f"its directory uses {format_size(held)} ({held} bytes); its disk limit is {limit}"
        await asyncio.to_thread(self._attempts.record_kill_reason, identity, DISK_EXCEEDED, text)
        await self.stop(*identity, "SIGKILL", 0)

    # -- stopping ----------------------------------------------------------------------------------

    @host_errors
    async def stop(
        self, task_id: TaskId, attempt: int, stop_signal: str, timeout_ms: int
    ) -> Observation:
        number = signal_number(stop_signal or "SIGTERM")
        identity = (task_id, attempt)
        async with self._lock(task_id):
            pass  # wait for any start in progress to finish
        if (await self.inspect(task_id, attempt)).state is not RunState.RUNNING:
            return await self._end(identity)
        watch = self._watch_claimed(identity)
        known = self._attempts.read(identity)
        if watch is None or known is None:
            return await self._end(identity)
        watch.resume()
        if timeout_ms > 0 and known.run is not None and number != signal.SIGKILL:
            run = known.run
            groups = self.cgroup_directories(*identity)
            await asyncio.to_thread(signal_session, run.pid, run.start_time, number, groups)
            await watch.within(timeout_ms)
        if not watch.over.is_set():
            await self._kill(identity, watch)
        return await self._end(identity)

    @host_errors
    async def signal(self, task_id: TaskId, attempt: int, name: str) -> None:
        number = signal_number(name)
        observation = await self.inspect(task_id, attempt)
        known = self._attempts.read((task_id, attempt))
        if observation.state is not RunState.RUNNING or known is None or known.run is None:
            raise permanent("not_running", f"attempt {attempt} of {task_id} is not running")
        run = known.run
        is_stop = number in (signal.SIGSTOP, signal.SIGTSTP)
        await asyncio.to_thread(signal_session, run.pid, run.start_time, number, wake=not is_stop)

    async def _end(self, identity: Identity) -> Observation:
        observation = await self.inspect(*identity)
        await self._finished(identity)
        return observation

    async def _kill(self, identity: Identity, watch: ProcessWatch) -> None:
        """Kill all of the attempt's processes, and wait for its supervisor to exit."""
        async with deadline(
            KILL_WAIT_MS, "not_killed", "the process is still running after SIGKILL"
        ):
            for _ in range(KILL_WAIT_MS // KILL_ROUND_MS // 2):
                known = self._attempts.read(identity)
                await asyncio.to_thread(self._attempts.kill_round, identity, known)
                if await watch.within(KILL_ROUND_MS):
                    return
            # The processes are dead but the supervisor has not exited, so it is stuck.
            LOG.error("process_supervisor_stuck task=%s attempt=%d", *identity)
            watch.kill()
            await watch.over.wait()

    @host_errors
    async def remove(self, task_id: TaskId, *, keep_logs: bool) -> None:
        if not SAFE_ID.fullmatch(task_id):
            return
        async with self._lock(task_id):
            for number in self._attempts.paths(task_id).numbers():
                if (await self.inspect(task_id, number)).state is RunState.RUNNING:
                    raise transient(
                        "still_running", f"attempt {number} of {task_id} is still running"
                    )
                await self._finished((task_id, number))
            self._files.remove(task_id)  # remove the files before the task's user id can be reused
            await asyncio.to_thread(self._attempts.forget_task, task_id, keep_logs=keep_logs)

    # -- logs, exec and stats ----------------------------------------------------------------------

    async def logs(
        self,
        task_id: TaskId,
        *,
        streams: tuple[str, ...],
        tail: int | None,
        since_ms: int,
        follow: bool,
    ) -> AsyncIterator[LogChunk]:
        if not SAFE_ID.fullmatch(task_id):
            return
        directory = self._attempts.paths(task_id).logs
        is_past = follow and tail is not None
        pause_ms = FOLLOW_POLL_MS
        try:
            reader = await in_log_thread(LogReader, directory, streams, tail, since_ms)
            while True:
                is_last_read = not follow or not await self._is_running(task_id)
                while chunks := await in_log_thread(reader.read, READ_BYTES):
                    pause_ms = FOLLOW_POLL_MS // 2
                    for chunk in chunks:
                        yield chunk
                if is_past:
                    yield END_OF_PAST
                is_past = False
                if is_last_read:
                    return
                pause_ms = min(2 * pause_ms, QUIET_POLL_MS)
                await asyncio.sleep(pause_ms / 1000)
        except OSError as error:
            raise refused(error) from error

    async def _is_running(self, task_id: TaskId) -> bool:
        numbers = self._attempts.paths(task_id).numbers()
        if not numbers:
            return False
        # A watched supervisor is still alive, so there is no need to read the attempt's files.
        if (task_id, numbers[-1]) in self._watches:
            return True
        return (await self.inspect(task_id, numbers[-1])).state is RunState.RUNNING

    @host_errors
    async def execute(
        self, task_id: TaskId, attempt: int, argv: tuple[str, ...], timeout_ms: int
    ) -> ExecResult:
        order = orders.exec_order(await self._order_of((task_id, attempt)), argv)
        return await run_exec(order, timeout_ms, f"{task_id}#{attempt} exec")

    @host_errors
    async def stats(self, task_id: TaskId, attempt: int) -> TaskStats:
        identity = (task_id, attempt)
        limit_bytes = self._memory_limits.get(identity)
        if limit_bytes is None:
            order = await self._order_of(identity)
            limit_bytes = self._memory_limits[identity] = int(
                first(order, "memory_limit_bytes") or 0
            )
        return await asyncio.to_thread(self._attempts.usage, identity, limit_bytes)

    @host_errors
    async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> Session:
        identity = (task_id, attempt)
        task_order = await self._order_of(identity)
        session = open_session(task_order, order, f"{task_id}#{attempt} exec")
        open_sessions = {one for one in self._sessions.get(identity, ()) if not one.is_over}
        self._sessions[identity] = open_sessions | {session}
        # the attempt exited while the session was starting
        if self._watch_claimed(identity) is None:
            self._end_sessions(identity)
        return session

    @host_errors
    async def endpoints(self, task_id: TaskId, attempt: int, port: int) -> list[Endpoint]:
        await self._order_of((task_id, attempt))  # fails unless the attempt is running
        return await asyncio.to_thread(self._attempts.endpoints, (task_id, attempt), port)

    @host_errors
    async def traffic_meter(self, task_id: TaskId, attempt: int) -> TrafficMeter:
        identity = (task_id, attempt)
        return ProcessMeter(await asyncio.to_thread(self._attempts.supervisor_pid, identity))

    def _end_sessions(self, identity: Identity) -> None:
        """Kill the attempt's exec sessions.

        Killing the cgroup is not enough, because a session may not have joined it yet, or the host
        may have no cgroups.
        """
        for session in self._sessions.pop(identity, ()):
            session.kill()

    async def _order_of(self, identity: Identity) -> Order:
        """Return the command specification of a running attempt, read from its supervisor's memory."""
        observation = await self.inspect(*identity)
        order = self._attempts.order(identity) if observation.state is RunState.RUNNING else None
        if order is None:
            raise permanent("not_running", f"attempt {identity[1]} of {identity[0]} is not running")
        return order

    async def give_up(self) -> None:
        """Remove this node's cgroups when the node is retired. All of its tasks must have exited."""
        await asyncio.to_thread(self._attempts.cgroups.remove_homes)

    @host_errors
    async def reap(self, removed: Set[NodeId]) -> int:
        """Kill the tasks of nodes that have been removed. See cube.ports.reaper.Reaper."""
        known = {node_id for node_id in removed if SAFE_ID.fullmatch(node_id)} - {self._node_id}
        ended = await asyncio.to_thread(reap, self._cluster_id, known, self._attempts.cgroups)
        self._files.reap(known)
        return ended

    # -- helpers -----------------------------------------------------------------------------------

    def _lock(self, task_id: TaskId) -> asyncio.Lock:
        """Return the lock that serializes a task's start and removal. Unused locks are discarded."""
        return self._locks.setdefault(task_id, asyncio.Lock())


async def _wait_for_exit(supervisor: ProcessWatch) -> None:
    async with deadline(FINISH_WAIT_MS, "supervisor_busy", "the supervisor has not exited"):
        await supervisor.over.wait()
