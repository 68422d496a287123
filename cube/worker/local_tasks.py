"""Operations on this node's tasks (logs, stats, signals, exec), carried out by the node's drivers."""

import asyncio
import contextlib
import logging
import os
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence

from cube.asyncutil.timeouts import within
from cube.model.autoscaling import CpuSample
from cube.model.cluster import ClusterState
from cube.model.diagnostics.forecast import ExternalImage
from cube.model.errors import DriverFailed
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.images.references import canonical, digest_in, digest_named
from cube.model.launch import LogChunk, TaskStats
from cube.model.lifecycle import TaskState
from cube.model.network.egress import Refused
from cube.model.sessions import ExecCaller, ExecOrder
from cube.model.task import Task
from cube.network.egress_loop import EgressLoop
from cube.ports.clock import Clock
from cube.ports.cluster import CheckAnswer, PastStats
from cube.ports.driver import Driver
from cube.ports.images import ImageStore
from cube.ports.kept import OutputKeeper
from cube.ports.session import Session
from cube.ports.task_sockets import Endpoint, TaskSockets
from cube.ports.volumes import VolumeStore
from cube.worker.attachments import Attachments
from cube.worker.checks import CheckAnswers
from cube.worker.frozen_tasks import when_thawed
from cube.worker.interruptions import Interruptions, WatchedSession
from cube.worker.registry_answers import RegistryAnswers
from cube.worker.usage_history import UsageHistory

log = logging.getLogger(__name__)

# maximum number of concurrent exec sessions; each session uses a process, a connection and buffers
SESSIONS_MAX = 32
# Maximum number of concurrent stats requests per driver. They may use only half of a driver's
# threads, so that tasks can still start. The engine may take a second per request.
STATS_REQUESTS_MAX = 4
CPU_SAMPLES_TIMEOUT_S = 2.0  # the leader waits a second longer
# Maximum number of concurrent lookups of a task's port, which leaves most of the drivers' threads
# free during a burst of forwarded connections.
LOOKUPS_MAX = 2
CONNECT_TIMEOUT_S = 2.5  # shorter than the time for which a forwarding node waits
ARGV_CHARS_MAX = 500  # maximum length of a command in the node's log


async def _not_logged(task: Task) -> AsyncIterator[LogChunk]:
    yield LogChunk("stderr", f"cube: the output of {task.name} goes only to its client\n".encode())


async def _unless_deleted(
    chunks: AsyncIterator[LogChunk], keeper: OutputKeeper, task: Task
) -> AsyncIterator[LogChunk]:
    """Yield a finished task's output, or a notice if something like `docker prune` deleted it."""
    is_empty = True
    try:
        async for chunk in chunks:
            is_empty = False
            yield chunk
    finally:
        if isinstance(chunks, AsyncGenerator):
            await chunks.aclose()
    if is_empty and task.id not in await keeper.kept():
        yield LogChunk("stderr", b"", deleted_until_ms=task.finished_at_ms)


class DriverTasks:
    """The implementation of ports.cluster.LocalTasks that uses this node's drivers."""

    def __init__(
        self,
        drivers: Mapping[str, Driver],
        clock: Clock,
        on_exec: Callable[[Task, ExecOrder, ExecCaller], None] = lambda *_: None,
        login_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        """Create the service.

        `login_of` returns the registry credentials stored in a secret, and may raise DriverFailed.
        """
        self._login_of = login_of
        self.attachments: Attachments | None = None  # set once the worker loop exists
        self.egress: EgressLoop | None = None  # set if this agent filters containers' traffic
        self.interruptions = Interruptions()  # replaced by that of the worker loop
        self._drivers = drivers
        self._clock = clock
        self._on_exec = on_exec
        self.checks = CheckAnswers(clock)
        self.registries = RegistryAnswers(self._look_up, login_of, clock)
        self.usage = UsageHistory(self.stats)
        self._stats_limits = defaultdict[str, asyncio.Semaphore](
            lambda: asyncio.Semaphore(STATS_REQUESTS_MAX)
        )
        self._lookups = asyncio.Semaphore(LOOKUPS_MAX)
        self._sessions: list[JobId] = []  # the job of each open exec session
        self._closing: set[asyncio.Task[None]] = set()
        self._session_number = 0

    def logs(
        self, task: Task, *, streams: tuple[str, ...], tail: int | None, since_ms: int, follow: bool
    ) -> AsyncIterator[LogChunk]:
        if self.attachments is not None and self.attachments.is_attached(task.id):
            return _not_logged(task)
        driver = self._driver(task)
        chunks = driver.logs(task.id, streams=streams, tail=tail, since_ms=since_ms, follow=follow)
        is_wanted = task.released and task.started_at_ms and task.finished_at_ms > since_ms
        if is_wanted and isinstance(driver, OutputKeeper):
            return _unless_deleted(chunks, driver, task)
        return chunks

    async def stats(self, task: Task) -> TaskStats:
        driver = self._driver(task)
        async with self._stats_limits[driver.name]:
            found = await driver.stats(task.id, task.attempt)
        self.usage.note(task, found)
        return found

    async def cpu_samples(self, state: ClusterState, node_id: NodeId) -> tuple[CpuSample, ...]:
        """Sample the node's running tasks of autoscaled groups. Omit any that fail or are late."""
        samples: list[CpuSample] = []

        async def sample(task: Task) -> None:
            with contextlib.suppress(DriverFailed):
                stats = await self.stats(task)
                if stats.cpu_ms is not None:
                    samples.append(CpuSample(task.id, task.attempt, stats.at_ms, stats.cpu_ms))

        tasks = [
            task
            for task in state.tasks_of_node(node_id)
            if task.live
            and task.state is TaskState.RUNNING
            and (group := state.jobs[task.job_id].spec.groups.get(task.group))
            and group.autoscale
        ]
        await within(CPU_SAMPLES_TIMEOUT_S, asyncio.gather(*map(sample, tasks)))
        return tuple(samples)

    def has_sessions(self, job_id: JobId) -> bool:
        return job_id in self._sessions

    def past_stats(self, task: Task) -> tuple[PastStats, ...]:
        return self.usage.of(task)

    async def refusals(self, tasks: Sequence[TaskId]) -> set[tuple[TaskId, Refused]]:
        return set() if self.egress is None else await self.egress.refusals(tasks)

    def last_answer(self, task: Task, check: str) -> CheckAnswer | None:
        return self.checks.of(task, check)

    async def signal(self, task: Task, name: str, actor: str) -> None:
        await self._driver(task).signal(task.id, task.attempt, name)
        log.info(
            "signal_sent actor=%s task=%s task_id=%s signal=%s", actor, task.name, task.id, name
        )

    @contextlib.asynccontextmanager
    async def exec(
        self, task: Task, order: ExecOrder, caller: ExecCaller
    ) -> AsyncIterator[Session]:
        """Open an exec session in the task, and record the caller and command in the node's local log.

        An attacker with access to the cluster state cannot alter that log. `on_exec` may record the
        exec elsewhere too. The session's input and output are not recorded.
        """
        with self.interruptions.watch(task) as watch:
            async with self._session(task, order, caller) as session:
                # A copy that reports success is complete, even if its task is being stopped.
                yield session if order.files else WatchedSession(session, self._driver(task), watch)

    @contextlib.asynccontextmanager
    async def _session(
        self, task: Task, order: ExecOrder, caller: ExecCaller
    ) -> AsyncIterator[Session]:
        if len(self._sessions) >= SESSIONS_MAX:
            raise DriverFailed(
                "too_many_sessions",
                f"this node is already running {SESSIONS_MAX} commands in tasks",
                transient=True,
            )
        self._sessions.append(task.job_id)
        try:
            session = await self._open_session(task, order)
        except BaseException as error:
            self._sessions.remove(task.job_id)
            # The caller disconnected while the command was starting, so the command may have run.
            if not isinstance(error, DriverFailed):
                self._on_exec(task, order, caller)
            raise
        self._on_exec(task, order, caller)
        self._session_number += 1
        number = self._session_number
        started_ms = self._clock.monotonic_ms()
        log.info(
            "exec_started session=%d actor=%s task=%s task_id=%s tty=%s argv=%r files=%r",
            number,
            caller.actor,
            task.name,
            task.id,
            order.tty,
            " ".join(order.argv)[:ARGV_CHARS_MAX],
            "" if order.files is None else f"{order.files.action} {order.files.path}",
        )
        try:
            yield session
        finally:
            # Close the session in a separate asyncio task, because the caller may be cancelled, and
            # the session must count towards the limit until it has ended.
            closing = asyncio.create_task(
                self._close_session(session, task.job_id, number, caller.actor, started_ms)
            )
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
            await asyncio.shield(closing)

    async def _open_session(self, task: Task, order: ExecOrder) -> Session:
        if not order.attach:
            driver = self._driver(task)
            return await when_thawed(lambda: driver.open_exec(task.id, task.attempt, order))
        assert self.attachments is not None
        return await self.attachments.open(self._driver(task), task, order)

    async def _close_session(
        self, session: Session, job_id: JobId, number: int, actor: str, started_ms: int
    ) -> None:
        try:
            await session.close()
        finally:
            self._sessions.remove(job_id)
            duration_ms = self._clock.monotonic_ms() - started_ms
            log.info("exec_ended session=%d actor=%s lasted_ms=%d", number, actor, duration_ms)

    async def connect(self, task: Task, port: int) -> Endpoint:
        driver = self._driver(task)
        if not isinstance(driver, TaskSockets):
            why = f"the {task.driver} driver cannot forward ports"
            raise DriverFailed("no_driver", why, transient=False)
        async with self._lookups:
            endpoints = await driver.endpoints(task.id, task.attempt, port)
        why = f"{task.name} is not listening on port {port}"
        try:
            for endpoint in endpoints:
                try:
                    async with asyncio.timeout(CONNECT_TIMEOUT_S):
                        await endpoint.connect(port)
                except TimeoutError:
                    why = f"{task.name} is not responding on port {port}"
                except OSError:
                    continue
                else:
                    endpoints.remove(endpoint)
                    return endpoint
        finally:
            for unused in endpoints:
                unused.close()
        raise DriverFailed("port_closed", why, transient=False)

    async def image_digest(self, image: str, secret: str, *, is_anonymous: bool = False) -> str:
        store = self._image_store()
        login = self._login_of(secret) if secret else ""
        return await store.digest_of(image, login, is_anonymous=is_anonymous)

    async def image_platforms(
        self, image: str, secret: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        store = self._image_store()
        login = self._login_of(secret) if secret else ""
        return await store.platforms_of(image, login, is_anonymous=is_anonymous)

    def _image_store(self) -> ImageStore:
        for _, driver in sorted(self._drivers.items()):
            if isinstance(driver, ImageStore):
                return driver
        raise DriverFailed(
            "no_driver", "this node has no driver that can run images", transient=False
        )

    async def absent(self, needs: Collection[str]) -> list[str]:
        paths = {one for one in needs if one.startswith("/")}
        images = set(needs) - paths
        present: set[str] = set()
        for driver in self._drivers.values():
            if images and isinstance(driver, ImageStore):
                names = (name for image in await driver.images() for name in image.names)
                present.update(digest_named(name) or canonical(name) for name in names)
        found = [image for image in images if (digest_in(image) or canonical(image)) not in present]
        return found + await asyncio.to_thread(lambda: list(filter(_is_missing, paths)))

    async def unavailable(self, images: Collection[ExternalImage], *, is_fresh: bool) -> set[str]:
        return await self.registries.unavailable(images, is_fresh=is_fresh)

    async def _look_up(self, image: ExternalImage) -> str:
        return await self.image_digest(
            image.reference, image.secret, is_anonymous=image.is_anonymous
        )

    async def volume_names(self) -> list[str]:
        found: set[str] = set()
        for store in self._stores():
            found.update(await store.volume_names())
        return sorted(found)

    async def remove_volume(self, name: str, app: str = "") -> bool:
        is_removed = False
        for store in self._stores():
            is_removed = await store.remove_volume(name, app) or is_removed
        if is_removed:
            log.info("volume_removed name=%s", name)
        return is_removed

    def _stores(self) -> list[VolumeStore]:
        drivers = (self._drivers[name] for name in sorted(self._drivers))
        return [driver for driver in drivers if isinstance(driver, VolumeStore)]

    def _driver(self, task: Task) -> Driver:
        driver = self._drivers.get(task.driver)
        if driver is None:
            raise DriverFailed(
                "no_driver", f"this node has no {task.driver} driver", transient=False
            )
        return driver


def _is_missing(path: str) -> bool:
    try:
        os.stat(path)
    except OSError as error:  # the engine may be allowed to look where the agent is not
        return isinstance(error, FileNotFoundError)
    return False
