"""Keep one guard process (see guard.py) running for each container that needs a lease."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from cube.drivers.docker.leases import guard
from cube.drivers.process import lease
from cube.drivers.process.host import boot_id, read_text
from cube.drivers.process.processes import ProcessWatch, read_pipe
from cube.drivers.process.spawning import spawn
from cube.drivers.process.wire import Order, first, pack, unpack
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Launch, LeasedAttempt, Observation, lease_expired
from cube.model.parsing.signals import signal_number

log = logging.getLogger(__name__)

DIRECTORY = "guards"  # holds the guards' records, inside the data directory
READY_TIMEOUT_S = 10.0
RESPAWN_S = 0.25  # limits how often guards that were killed or could not start are replaced
NEVER_MS = -(10**15)  # the start of a lease that has long expired
_RENEWALS = "/proc/self/fd/3"  # the path at which a guard finds Guards._renewals


@dataclass
class _Watched:
    attempt: LeasedAttempt
    process: ProcessWatch | None = None  # None if this agent has no guard with the current terms
    is_ready: bool = False  # whether a guard with these terms has answered

    @property
    def needs_guard(self) -> bool:
        # A guard exits with 0 when its container can no longer run.
        process = self.process
        return process is None or (process.over.is_set() and process.exit_code != 0)


class Guards:
    """The guards of one node's containers. Use it from a single event loop.

    A new agent replaces all guards, so they are its children and run its release.
    """

    def __init__(self, data_dir: str) -> None:
        """Create the object. Without `data_dir`, containers that need a lease cannot start."""
        self._data_dir = Path(data_dir).absolute() if data_dir else None
        self._watched: dict[TaskId, _Watched] = {}
        self._children: set[ProcessWatch] = set()
        self._suspensions = lease.Suspensions()
        self._from_ms: int | None = None
        # A second lease file, in memory, for when the one on disk cannot be written.
        self._renewals = -1
        self._engine_path = ""
        self._spawning = asyncio.Lock()
        self._has_work = asyncio.Event()
        self._keeper: asyncio.Task[None] | None = None

    def open(self, engine_path: str) -> None:
        """Take over the previous agent's guards. This needs neither the engine nor a leader."""
        self._engine_path = engine_path
        self._loop = asyncio.get_running_loop()
        if self._data_dir is None:
            return
        self._renewals = os.memfd_create("cube-lease")
        for path in (self._data_dir / DIRECTORY).glob("*"):
            task_id = TaskId(path.name)
            with contextlib.suppress(msgspec.DecodeError):  # the host lost power after the write
                terms = first(self._record_of(task_id), "terms")
                if not path.suffix:
                    attempt = msgspec.json.decode(terms, type=LeasedAttempt)
                    self._watched[task_id] = _Watched(attempt)
        self._keeper = asyncio.create_task(self._keep(), name="docker guards")

    async def close(self) -> None:
        """Stop managing the guards, which keep running."""
        if self._keeper is not None:
            self._keeper.cancel()
            await asyncio.wait({self._keeper})
            self._keeper = None
            os.close(self._renewals)
            self._renewals = -1
        for child in self._children:
            child.close()

    def enforce(self, from_ms: int, attempts: Mapping[TaskId, LeasedAttempt | None]) -> None:
        """Renew the lease, and update the guards' terms. See cube.ports.leases.LeaseEnforcer."""
        if self._keeper is None:
            return
        self._renew(from_ms)
        for task_id, attempt in attempts.items():
            watched = self._watched.get(task_id)
            if attempt is None:
                if watched is not None:
                    self.release(task_id)
            elif watched is None or (
                watched.attempt != attempt and watched.attempt.handle == attempt.handle
            ):
                self._watched[task_id] = _Watched(attempt)
                self._has_work.set()

    def is_enforced(self, task_id: TaskId, attempt: LeasedAttempt) -> bool:
        """Return True if a guard watches the attempt. See cube.ports.leases.LeaseEnforcer."""
        watched = self._watched.get(task_id)
        if watched is None or watched.attempt != attempt or watched.needs_guard:
            return False
        # A guard that was too slow to answer still writes its record.
        terms = msgspec.json.encode(attempt).decode()
        return watched.is_ready or first(self._record_of(task_id), "terms") == terms

    def _renew(self, from_ms: int) -> None:
        if self._from_ms is None or from_ms > self._from_ms:
            with contextlib.suppress(OSError):  # the guards also read the lease file
                lease.write_lease(f"/proc/self/fd/{self._renewals}", from_ms, self._suspensions)
                self._from_ms = from_ms

    def before_start(self, launch: Launch, container_id: str) -> None:
        """Guard a container that is about to start, or raise DriverFailed. Call it on a thread."""
        if launch.lease is not None:
            guarding = self._guard_new(launch, container_id)
            asyncio.run_coroutine_threadsafe(guarding, self._loop).result(3 * READY_TIMEOUT_S)

    async def _guard_new(self, launch: Launch, container_id: str) -> None:
        assert launch.lease is not None
        if self._keeper is None:
            raise DriverFailed("no_guard", "this driver cannot enforce leases", transient=False)
        from_ms = launch.lease.from_ms
        self._renew(from_ms)
        attempt = LeasedAttempt(
            container_id,
            launch.lease.lost_after_ms,
            launch.stop_signal,
            launch.lease.stop_timeout_ms,
            bool(launch.docker.pre_stop),
        )
        async with self._spawning:
            earlier = self._watched.get(launch.task_id)
            if earlier is not None and earlier.attempt.handle == container_id:
                self.release(launch.task_id)  # its guard may still be stopping the last attempt
            watched = self._watched[launch.task_id] = _Watched(attempt)
            answer = await self._spawn(launch.task_id, watched)
        if not answer:
            raise DriverFailed(
                "no_guard", "cannot start the process that enforces the lease", transient=True
            )
        slept_ms = lease.suspended_ms() - self._suspensions.before_ms(from_ms)
        if answer == guard.TOO_LATE or launch.is_outdated(lease.monotonic_ms() + slept_ms):
            raise lease_expired()

    def release(self, task_id: TaskId) -> None:
        """End the guard of a task that has no running container, or no longer needs a lease."""
        watched = self._watched.pop(task_id, None)
        if watched is not None:
            if watched.process is not None:
                watched.process.kill()
            with contextlib.suppress(OSError):
                self._path_of(task_id).unlink()

    def sweep(self, is_known: Callable[[TaskId], bool]) -> None:
        """Release the tasks for which `is_known` returns False."""
        for task_id in [one for one in self._watched if not is_known(one)]:
            self.release(task_id)

    def has_stopped(self, seen: Observation) -> bool:
        """Return True if a guard has stopped the observed container."""
        record = self._record_of(seen.task_id) if seen.task_id in self._watched else {}
        return (first(record, "container"), first(record, "stage")) == (seen.handle, guard.STOPPED)

    def _path_of(self, task_id: TaskId) -> Path:
        assert self._data_dir is not None
        return self._data_dir / DIRECTORY / task_id

    def _record_of(self, task_id: TaskId) -> Order:
        return unpack(read_text(str(self._path_of(task_id))).encode())

    async def _keep(self) -> None:
        while True:
            self._has_work.clear()
            for task_id, watched in list(self._watched.items()):
                async with self._spawning:
                    if watched.needs_guard and self._watched.get(task_id) is watched:
                        await self._spawn(task_id, watched)
            await asyncio.sleep(RESPAWN_S)
            await self._has_work.wait()

    async def _spawn(self, task_id: TaskId, watched: _Watched) -> bytes:
        """Start a guard, and return what it printed, or b"" if it failed."""
        answer = bytearray()
        try:
            with contextlib.ExitStack() as stack:
                with contextlib.suppress(OSError):  # a guard works without its record
                    self._path_of(task_id).parent.mkdir(mode=0o700, exist_ok=True)
                null = os.open(os.devnull, os.O_WRONLY)
                stack.callback(os.close, null)
                reader, writer = os.pipe()
                stack.callback(os.close, reader)
                try:
                    order = self._order(task_id, watched.attempt)
                    label = f"guard of {task_id}"
                    pid = spawn(guard.BOOTSTRAP, order, writer, null, label, self._renewals)
                finally:
                    os.close(writer)
                process = watched.process = ProcessWatch(os.pidfd_open(pid), self._on_exit)
                self._children.add(process)
                async with asyncio.timeout(READY_TIMEOUT_S):
                    await read_pipe(reader, answer, len(guard.TOO_LATE))
        except (OSError, DriverFailed) as error:
            log.error("lease_guard_failed task=%s cause=%r", task_id, error)
        watched.is_ready = bool(answer)
        if task_id not in self._watched:  # it was released in the meantime
            self._watched[task_id] = watched
            self.release(task_id)
        self._has_work.set()
        return bytes(answer)

    def _on_exit(self) -> None:
        self._children = {child for child in self._children if not child.over.is_set()}
        for task_id, watched in self._watched.items():
            if watched.process is not None and watched.needs_guard:
                log.warning("lease_guard_died task=%s code=%s", task_id, watched.process.exit_code)
        self._has_work.set()

    def _order(self, task_id: TaskId, attempt: LeasedAttempt) -> bytes:
        assert self._data_dir is not None
        record = self._record_of(task_id)
        is_same = first(record, "container") == attempt.handle
        stage = first(record, "stage") if is_same else guard.WATCHING
        is_same_boot = is_same and first(record, "boot") == boot_id()
        # Renewals must not cancel a stop that an earlier guard began.
        is_stopping = stage != guard.WATCHING
        files = () if is_stopping else (self._data_dir / lease.FILE, _RENEWALS)
        from_ms = first(record, "leased_from_ms") if is_stopping and is_same_boot else NEVER_MS
        fields = [
            ("terms", msgspec.json.encode(attempt).decode()),
            ("record", self._path_of(task_id)),
            ("container", attempt.handle),
            ("stage", stage),
            ("leased_from_ms", from_ms),
            *(("lease_file", path) for path in files),
            ("lost_after_ms", attempt.lost_after_ms),
            ("stop_signal", signal_number(attempt.stop_signal) or 0),
            ("stop_timeout_ms", attempt.stop_timeout_ms),
            ("hooks_ms", attempt.stop_timeout_ms // 2 if attempt.has_hooks else 0),
            ("engine_path", self._engine_path),
        ]
        return pack([(key, os.fsencode(str(value))) for key, value in fields])
