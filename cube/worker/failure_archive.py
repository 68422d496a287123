"""Keep this node's failed attempts and the end of their output, independently of their tasks.

The output is copied out of the driver, so the archive holds on to no container, image or volume.
Nothing about it is in the cluster state.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import States
from cube.model.diagnostics.failures import Failure, KeptFailures
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import JobId, TaskId
from cube.model.last_lines import last_lines
from cube.model.launch import LogChunk
from cube.model.security.apps import NameKind, owner_of
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.ports.failures import FailureStore
from cube.worker.core import retention
from cube.worker.core.retention import Retention

WAITING_MAX = 1_000  # failures that wait to be copied; further ones are dropped
COPIERS = 4  # each can hold several MiB of output
COPY_TIMEOUT_S = 30.0
COPY_WAIT_S = 1.0  # how long the task's next attempt waits for the copy
SWEEP_INTERVAL_S = 60.0  # applies only while the archive is not empty
STREAMS = ("stdout", "stderr")

_log = logging.getLogger(__name__)


class FailureArchive:
    """The implementation of cube.ports.failures.LocalFailures. Without a store, it keeps nothing."""

    def __init__(
        self,
        *,
        store: FailureStore | None,
        limits: Retention,
        drivers: Mapping[str, Driver],
        clock: Clock,
        states: States,
        is_caught_up: Callable[[], bool],
    ) -> None:
        self.limits = limits
        self._store = store
        self._drivers = drivers
        self._clock = clock
        self._states = states
        self._is_caught_up = is_caught_up
        self._kept: dict[str, Failure] | None = None  # by id; None until the store has been read
        self._changing = asyncio.Lock()
        self._has_any = asyncio.Event()
        self._waiting = asyncio.Queue[tuple[str, Failure, asyncio.Event]](WAITING_MAX)
        self._copies: dict[TaskId, asyncio.Event] = {}  # set once the task's output has been read

    def add(self, driver: str, failure: Failure) -> None:
        """Start to copy a failed attempt's output from its driver."""
        job = self._states.state.jobs.get(failure.job_id)
        if job is None or self._store is None or not self.limits.keeps_any:
            return
        # A one-off command that fails is no crash, and what was typed into it may be private.
        if job.one_off is not None:
            return
        if self._waiting.full():
            _log.warning("failure_not_kept id=%s too many are waiting", failure.id)
            return
        failure = msgspec.structs.replace(
            failure, job_id=job.parent or job.id, at_ms=self._clock.now_ms()
        )
        copied = self._copies[failure.task_id] = asyncio.Event()
        self._waiting.put_nowait((driver, failure, copied))

    async def wait_until_copied(self, task_id: TaskId) -> None:
        """Wait briefly for the copy of the task's output, before that output is changed."""
        if (copied := self._copies.get(task_id)) is not None:
            await within(COPY_WAIT_S, copied.wait())

    async def run(self) -> None:
        """Copy new failures and delete old ones, until cancelled."""
        if self._store is None:
            return
        async with asyncio.TaskGroup() as group:
            for _ in range(COPIERS):
                group.create_task(self._copy_waiting(self._store))
            while True:
                await self.sweep()
                if self._kept == {}:
                    self._has_any.clear()
                    await self._has_any.wait()
                await within(SWEEP_INTERVAL_S, self._wait_for_removed_job())

    async def sweep(self) -> None:
        """Delete the failures that have expired, exceed the budget or belong to a removed job."""
        try:
            kept = await self._load()
            async with self._changing:
                await self._delete_surplus(kept)
        except Unavailable as error:
            _log.warning("failures_not_swept %s", error)

    def usage(self) -> KeptFailures:
        kept = self._kept or {}
        return KeptFailures(
            count=len(kept),
            size_bytes=sum(map(retention.disk_bytes, kept.values())),
            size_bytes_max=self.limits.size_bytes,
            for_ms=self.limits.for_ms,
        )

    async def of_job(self, job_id: JobId) -> list[Failure]:
        # The state can show a failure before it has been copied.
        if copies := [copied.wait() for copied in self._copies.values()]:
            await within(COPY_WAIT_S, asyncio.gather(*copies))
        found = (failure for failure in (await self._load()).values() if failure.job_id == job_id)
        return sorted(found, key=lambda failure: (failure.at_ms, failure.attempt))

    async def output(
        self, failure: Failure, *, streams: tuple[str, ...], tail: int | None, since_ms: int
    ) -> list[LogChunk]:
        chunks = [] if self._store is None else await self._store.output(failure)
        chunks = [chunk for chunk in chunks if chunk.stream in streams and chunk.at_ms >= since_ms]
        return chunks if tail is None else last_lines(chunks, tail)

    async def _load(self) -> dict[str, Failure]:
        if self._kept is None:
            async with self._changing:
                if self._kept is None:
                    stored = [] if self._store is None else await self._store.load()
                    self._kept = {failure.id: failure for failure in stored}
        return self._kept

    async def _copy_waiting(self, store: FailureStore) -> None:
        while True:
            driver, failure, copied = await self._waiting.get()
            try:
                await self._copy(store, driver, failure, copied)
            except Unavailable as error:
                _log.warning("failure_not_kept id=%s %s", failure.id, error)
            copied.set()
            if self._copies.get(failure.task_id) is copied:
                del self._copies[failure.task_id]

    async def _copy(
        self, store: FailureStore, driver: str, failure: Failure, copied: asyncio.Event
    ) -> None:
        kept = await self._load()
        if failure.id in kept:
            return
        # A driver returns the output of all attempts, so skip what has been copied before.
        copied_ms = (one.output_until_ms for one in kept.values() if one.task_id == failure.task_id)
        output = await self._read(driver, failure, max(copied_ms, default=0) + 1)
        async with self._changing:
            failure = retention.completed(failure, output, kept.values())
            await store.save(failure, output)
            kept[failure.id] = failure
            copied.set()
            self._has_any.set()
            await self._delete_surplus(kept)

    async def _read(self, driver: str, failure: Failure, since_ms: int) -> list[LogChunk]:
        if driver not in self._drivers:
            return []
        try:
            async with asyncio.timeout(COPY_TIMEOUT_S):
                chunks = self._drivers[driver].logs(
                    failure.task_id,
                    streams=STREAMS,
                    tail=retention.OUTPUT_LINES_MAX,
                    since_ms=since_ms,
                    follow=False,
                )
                return retention.last_bytes([chunk async for chunk in chunks])
        except (DriverFailed, TimeoutError) as error:
            _log.warning("failure_without_output id=%s %r", failure.id, error)
            return []

    async def _delete_surplus(self, kept: dict[str, Failure]) -> None:
        # A job that is missing from a stale state may still exist.
        if not kept or self._store is None or not self._is_caught_up():
            return
        budget_bytes = self.limits.budget_bytes(self.usage().size_bytes, self._store.free_bytes())
        oldest_ms = self._clock.now_ms() - self.limits.for_ms
        owners = self._owners({failure.job_id for failure in kept.values()})
        if doomed := retention.surplus(kept.values(), owners, oldest_ms, budget_bytes):
            await self._store.delete(doomed)
            for failure in doomed:
                del kept[failure.id]

    def _owners(self, job_ids: set[JobId]) -> dict[JobId, str]:
        """Map those of the jobs that still exist to their application, or else to their own id."""
        state = self._states.state
        jobs = (state.jobs.get(job_id) for job_id in job_ids)
        return {
            job.id: owner_of(state.apps, NameKind.JOB.of(job.name)) or job.id
            for job in jobs
            if job is not None and not job.deleted
        }

    async def _wait_for_removed_job(self) -> None:
        state = self._states.state
        while True:
            names = state.job_names
            state = await self._states.changed(state.index)
            now = state.job_names
            if now is not names and any(now.get(name) != id_ for name, id_ in names.items()):
                return
