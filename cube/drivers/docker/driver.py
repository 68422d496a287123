"""cube.ports.driver.Driver on a Docker Engine. The parts are in docker_engine/; see its DESIGN.md.

This file is what an event loop sees: order, locks, and who is told what. It blocks nowhere.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import AsyncIterator, Callable, Sequence, Set
from functools import partial

import msgspec

from cube.drivers.docker import containers, image_store, mesh, networks
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.failures import engine_down
from cube.drivers.docker.engine.settings import DockerSettings, OwnRegistry
from cube.drivers.docker.events import EventStream, say_if_died
from cube.drivers.docker.exec import Prepared, execute, kill_exec, left_over
from cube.drivers.docker.exit_causes import Ends
from cube.drivers.docker.health import Standing, standing_of
from cube.drivers.docker.images import Images
from cube.drivers.docker.labels import Found, Marks, Raw, gone, network_names
from cube.drivers.docker.output import LogRequest, read_output
from cube.drivers.docker.parent_cgroup import ParentGroup, start_below
from cube.drivers.docker.reaping import reap
from cube.drivers.docker.request import check_allowed, container_config
from cube.drivers.docker.revived import Revived
from cube.drivers.docker.session import open_session
from cube.drivers.docker.stopping import Stops
from cube.drivers.docker.storage import volumes
from cube.drivers.docker.storage.file_mounts import FileMounts
from cube.drivers.docker.storage.files import open_files
from cube.drivers.docker.usage import Usages
from cube.drivers.process.host import boot_id
from cube.drivers.task_files import TaskFiles
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.images.references import ImagePulled, ImageSeen
from cube.model.job import MountType, Protocol
from cube.model.launch import (
    DriverInfo,
    ExecResult,
    Launch,
    LogChunk,
    Observation,
    RunState,
    TaskStats,
)
from cube.model.security import privileges
from cube.model.sessions import ExecOrder
from cube.ports.clock import Clock
from cube.ports.session import Session

__all__ = ["DockerDriver", "DockerSettings"]

log = logging.getLogger(__name__)

PENDING_MAX = 1_000  # events not looked at yet; above it everything is looked at once instead
LOOKS_AT_ONCE = 4  # of recover(): half of the engine's threads stay for others
RELOOK_S = 1.0  # after a look that failed
SWEEP_S = 60.0  # until an unused network goes: a job's next version has its tasks on it by then
IMAGES_MS = 20_000  # a person waits for it, perhaps through another node that waits for 30 s
IMAGE_REMOVAL_MS = 300_000  # image_store bounds each step of it

Identity = tuple[TaskId, int]


class DockerDriver:
    """One node's containers. Used on one event loop."""

    name = "docker"

    def __init__(
        self,
        cluster_id: ClusterId,
        node_id: NodeId,
        settings: DockerSettings,
        clock: Clock,
        files: TaskFiles | None = None,
        registry: OwnRegistry = OwnRegistry(),  # noqa: B008 - frozen
        on_answer: Callable[[str, float], None] = lambda _operation, _seconds: None,
        identities: mesh.Identities | None = None,
    ) -> None:
        """`files`: where secrets and configs are put. `on_answer`: see Engine."""
        self._on_answer = on_answer
        self._identities = identities
        self._settings, self._registry = settings, registry
        self._files = files or TaskFiles(node_id, self.name)
        self._clock = clock
        self._cluster_id, self._node_id = cluster_id, node_id
        self._marks = Marks(cluster_id, node_id, boot_id())
        self._usages = Usages(self._marks)
        self._maybe_engine: Engine | None = None
        self._maybe_images: Images | None = None
        self._events: EventStream | None = None
        self._ends = Ends(lambda: self._engine, clock.now_ms)
        self._stops = Stops(self._marks, self._ends, self.inspect, clock)
        self._revived = Revived(lambda: self._engine)
        self._parent_group = ParentGroup(lambda: self._engine)
        self._observer: asyncio.Task[None] | None = None
        self._ending: asyncio.Task[None] | None = None
        self._sweeping: asyncio.Task[None] | None = None
        self._must_sweep = False
        self._on_change: Callable[[Observation], None] = lambda _: None
        # What start(), recover() or on_change last said of each attempt that was not removed.
        self._told: dict[Identity, Standing] = {}
        # Highest attempt that has a container, once `_is_listed`: complete, for only we make them.
        self._attempts: dict[TaskId, int] = {}
        self._is_listed = False
        self._starting: set[Identity] = set()
        self._locks: weakref.WeakValueDictionary[TaskId, asyncio.Lock] = (
            weakref.WeakValueDictionary()
        )
        # For the observer: what the engine's events named, and whether to look at everything.
        self._pending: dict[Identity, None] = {}
        self._must_look = False
        self._news = asyncio.Event()
        self._listens = asyncio.Event()
        self._on_pulled: Callable[[ImagePulled], None] = lambda _: None
        self._file_mounts = FileMounts(self._marks, self._files)
        self._making_mesh = asyncio.Lock()
        self._meshes_made = 0

    def permit(self, allow: tuple[str, ...]) -> None:
        """What tasks may ask for, from the next one on."""
        self._settings = msgspec.structs.replace(self._settings, allow=allow)

    # -- life -------------------------------------------------------------------------------------

    async def open(self, on_change: Callable[[Observation], None]) -> None:
        """As the port says; an engine that is not there yet is waited for in the background."""
        assert self._maybe_engine is None, "opened twice"
        self._on_change = on_change
        engine = self._maybe_engine = Engine(self._settings, self._on_answer)
        self._maybe_images = Images(engine, self._settings, self._registry)
        self._maybe_images.on_pulled = lambda pulled: self._on_pulled(pulled)
        self._observer = asyncio.create_task(self._observe(), name="docker observer")
        self._observer.add_done_callback(say_if_died)
        self._events = EventStream(
            engine, self._marks, self._on_connect, self._on_event, self._on_start, self._ends
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._settings.ping_timeout_ms / 1000):
                if not await engine.ping():  # where none answers, nobody waits
                    await self._listens.wait()

    async def close(self) -> None:
        for task in (self._observer, self._ending, self._sweeping):
            if task is not None:
                task.cancel()
                await asyncio.wait({task})
        await self._revived.close()
        await self._parent_group.close()
        if self._events is not None:
            await self._events.close()
        if self._maybe_engine is not None:
            await self._maybe_engine.close()

    async def fingerprint(self) -> DriverInfo:
        if self._maybe_engine is None:
            return DriverInfo(self.name, healthy=False, reason="the driver is not open")
        reason = await self._engine.ping()
        if reason:
            return DriverInfo(self.name, healthy=False, reason=reason)
        try:
            facts = await self._engine.facts()
        except DriverFailed as failure:
            return DriverInfo(self.name, healthy=False, reason=failure.message)
        allow = ",".join(sorted(self._settings.allow))
        return DriverInfo(self.name, healthy=True, attributes={**facts, privileges.ALLOW: allow})

    async def recover(self) -> list[Observation]:
        found = await self._engine.call(partial(containers.listing, marks=self._marks))
        self._note(found)
        seen = await self._look_at_each([one for one in found if not one.is_kept])
        for one in seen:
            self._told[one.task_id, one.attempt] = standing_of(one)
        self._sweep_soon()
        tasks = {one.task_id for one in seen}
        self._ends.keep(self._attempts.keys())
        self._files.sweep(lambda task_id: task_id in tasks or task_id in self._locks)
        return seen

    async def _look_at_each(self, found: list[Found]) -> list[Observation]:
        """Those that are there, or were. Each is a call with a deadline of its own: many containers
        are no slow engine."""
        looks = asyncio.Semaphore(LOOKS_AT_ONCE)
        left: list[Prepared] = []  # commands of an agent that was killed

        def act(client: Client, one: Found) -> Observation:
            seen, inspected = containers.recover(client, self._marks, one)
            if inspected is not None and seen.state is RunState.RUNNING:
                left.extend(left_over(client, inspected, self._engine.commands))
                if self._identities is not None:  # the last agent may not have done it
                    mesh.confine(self._identities, inspected)
            return seen

        async def look(one: Found) -> Observation:
            async with looks:
                if (one.task_id, one.attempt) in self._starting:
                    return gone(one.task_id, one.attempt)  # its start says what it is
                if not one.is_unstarted:
                    return await self._ends.judge(await self._engine.call(partial(act, one=one)))
                async with self._lock(one.task_id):
                    return await self._engine.call(partial(act, one=one))

        try:
            async with asyncio.TaskGroup() as group:
                asked = [group.create_task(look(one)) for one in found]
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None  # the others failed of the same
        if left and (self._ending is None or self._ending.done()):
            self._ending = asyncio.create_task(self._end_commands(left), name="docker leftovers")
        return [seen for one in asked if (seen := one.result()).state is not RunState.GONE]

    async def _end_commands(self, left: list[Prepared]) -> None:
        """Nobody waits for it: tasks are looked after meanwhile. What is missed comes up again."""
        for one in left:
            log.warning("docker_exec_left_over exec=%s container=%s", one.exec_id, one.container_id)
            await kill_exec(self._engine, one)

    # -- attempts ---------------------------------------------------------------------------------

    async def prepare(self, launch: Launch) -> str:
        check_allowed(launch, self._settings.allow)
        mode = launch.docker.network_mode
        if privileges.is_named_network(mode):
            await self._engine.call(partial(containers.check_network, mode=mode))
        names = {one.source for one in launch.mounts if one.type is MountType.VOLUME}
        if names and "volumes" not in self._settings.allow:
            await self._engine.call(partial(volumes.check_ours, marks=self._marks, names=names))
        digest = await self._images.ensure(launch)
        if launch.volume_claims:  # after the pull, so that a wrong image leaves no volume behind
            await self._engine.call(partial(volumes.claim, marks=self._marks, launch=launch))
        if network_names(launch):  # last: a pull takes minutes, and what is unused meanwhile goes
            await self._engine.call(partial(networks.make, launch=launch))
        return digest

    async def start(self, launch: Launch) -> Observation:
        check_allowed(launch, self._settings.allow)
        identity = (launch.task_id, launch.attempt)
        async with self._lock(launch.task_id):
            await self._revived.over(launch.task_id)
            self._starting.add(identity)
            try:
                seen = await self._start(launch)
            finally:
                self._starting.discard(identity)
                self._parent_group.update_soon()
            self._forget_told(launch.task_id)
            self._told[identity] = standing_of(seen)
            self._attempts[launch.task_id] = launch.attempt
        return seen

    async def _start(self, launch: Launch) -> Observation:
        is_first = self._is_listed and launch.task_id not in self._attempts
        mended: set[str] = set()
        while True:
            try:
                return await self._try_start(launch, is_first=is_first)
            except DriverFailed as failure:
                if failure.code in mended or not await self._mend(launch, failure.code):
                    raise
                mended.add(failure.code)

    async def _try_start(self, launch: Launch, *, is_first: bool) -> Observation:
        facts, image = await self._engine.facts(), await self._images.name_of(launch)
        launch = await self._file_mounts.provide(
            self._engine, mesh.with_resolver(launch), image, facts["userns"]
        )
        has_address = launch.network is not None and launch.network.address
        identities = self._identities if has_address else None
        try:
            mac = "" if identities is None else identities.mac_address(launch.task_id)
        except Unavailable as error:
            raise DriverFailed("network_not_ready", str(error), transient=True) from error
        config = container_config(launch, self._marks, self._settings, facts["log_driver"], mac)
        config["Image"] = image
        parent = self._parent_group.name(facts)

        def start(client: Client) -> Observation:
            def start_with(request: Raw) -> Observation:
                return containers.start(client, self._marks, launch, request, is_first=is_first)

            seen = start_below(parent, config, start_with)
            if identities is not None:
                inspected = containers.find(client, self._marks, launch.task_id, launch.attempt)
                mesh.confine(identities, inspected)
            return seen

        return await self._ends.judge(await self._engine.call(start))

    async def _mend(self, launch: Launch, code: str) -> bool:
        """What was there at prepare() time, and has been removed since, is there again."""
        if code == "image_missing" and self._images.forget(launch):
            await self._images.ensure(launch)
            return True
        if code == "network_missing" and launch.network is not None and launch.network.address:
            await self._make_mesh(partial(mesh.make, launch=launch, network=launch.network))
            return True
        if code == "network_missing" and network_names(launch):
            await self._engine.call(partial(networks.make, launch=launch))
            return True
        return False

    async def _make_mesh(self, make: Callable[[Client], None]) -> None:
        """Once for all tasks that lack it at the same moment: another would take it for a broken one."""
        made = self._meshes_made
        async with self._making_mesh:
            if made == self._meshes_made:
                await self._engine.call(make)
                self._meshes_made += 1

    async def inspect(self, task_id: TaskId, attempt: int) -> Observation:
        look = partial(containers.look, marks=self._marks, task_id=task_id, attempt=attempt)
        return await self._ends.judge(await self._ends.ask(task_id, attempt, look))

    async def stop(
        self, task_id: TaskId, attempt: int, stop_signal: str, timeout_ms: int
    ) -> Observation:
        return await self._stops.stop(task_id, attempt, stop_signal, timeout_ms)

    async def signal(self, task_id: TaskId, attempt: int, name: str) -> None:
        act = partial(
            containers.signal_running,
            marks=self._marks, task_id=task_id, attempt=attempt, name=name,
        )  # fmt: skip
        with self._ends.asked(task_id, attempt):
            await self._engine.call(act)

    async def remove(self, task_id: TaskId, *, keep_logs: bool) -> None:
        async with self._lock(task_id):
            # Before the engine is asked: its news of what we remove is no news.
            told = self._forget_told(task_id)
            try:
                await self._engine.call(
                    partial(
                        containers.remove, marks=self._marks, task_id=task_id, keep_logs=keep_logs
                    )
                )
            except BaseException:
                self._told = told | self._told
                self._look_soon()
                raise
            self._files.remove(task_id)
            self._sweep_soon()
            if not keep_logs:
                self._attempts.pop(task_id, None)

    def _sweep_soon(self) -> None:
        """Networks that no task is on any more are removed."""
        self._must_sweep = True
        if self._sweeping is None or self._sweeping.done():
            self._sweeping = asyncio.create_task(self._sweep(), name="docker networks")

    async def _sweep(self) -> None:
        while self._must_sweep:
            await asyncio.sleep(SWEEP_S)
            self._must_sweep = False
            try:
                await self._engine.call(partial(networks.sweep, cluster_id=self._cluster_id))
            except DriverFailed as failure:
                log.info("docker_networks_left code=%s", failure.code)
                self._must_sweep = True

    async def kept(self) -> list[TaskId]:
        """As cube.ports.kept.OutputKeeper has it."""
        return await self._engine.call(partial(containers.kept, marks=self._marks))

    async def remove_kept(self) -> None:
        """No output of removed tasks is left either, nor unused networks: for a node that is given up."""
        await self._engine.call(partial(containers.remove_kept, marks=self._marks))
        await self._engine.call(partial(networks.sweep, cluster_id=self._cluster_id))

    async def reap(self, removed: Set[NodeId]) -> int:
        """As cube.ports.reaper.Reaper has it: of every agent that used this engine."""
        others = removed - {self._node_id}
        ended = await self._engine.call(partial(reap, cluster_id=self._cluster_id, removed=others))
        self._files.reap(others)
        return ended

    def _forget_told(self, task_id: TaskId) -> dict[Identity, Standing]:
        """Nothing more is told of the task's attempts. Returns what was known of them."""
        told = {key: state for key, state in self._told.items() if key[0] == task_id}
        for identity in told:
            del self._told[identity]
        return told

    # -- beside the task --------------------------------------------------------------------------

    def logs(
        self,
        task_id: TaskId,
        *,
        streams: tuple[str, ...],
        tail: int | None,
        since_ms: int,
        follow: bool,
    ) -> AsyncIterator[LogChunk]:
        wanted = LogRequest(streams, tail, max(0, since_ms) * 1_000_000, follow)
        return read_output(self._engine, self._marks, task_id, wanted)

    async def execute(
        self, task_id: TaskId, attempt: int, argv: tuple[str, ...], timeout_ms: int
    ) -> ExecResult:
        return await execute(self._engine, self._marks, task_id, attempt, argv, timeout_ms)

    async def stats(self, task_id: TaskId, attempt: int) -> TaskStats:
        return await self._engine.call(
            partial(self._usages.look, task_id=task_id, attempt=attempt, at_ms=self._clock.now_ms())
        )

    async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> Session:
        engine, marks = self._engine, self._marks
        if order.files is not None:
            session = await open_files(engine, marks, task_id, attempt, order.files)
            if session is not None:
                return session
        return await open_session(engine, marks, task_id, attempt, order)

    async def publisher_of(self, port: int, protocol: Protocol) -> str:
        """As cube.ports.host_ports.PortPublisher has it."""
        return await self._engine.call(
            partial(containers.publisher_of, port=port, protocol=protocol)
        )

    async def volume_names(self) -> list[str]:
        return await self._engine.call(partial(volumes.volume_names, marks=self._marks))

    async def remove_volume(self, name: str) -> bool:
        return await self._engine.call(
            lambda client: volumes.remove_volume(client, self._marks, name)
        )

    def tell_pulls(self, on_pulled: Callable[[ImagePulled], None]) -> None:
        """As cube.ports.images.ImageStore has it."""
        self._on_pulled = on_pulled

    async def images(self) -> list[ImageSeen]:
        return await self._engine.call(image_store.images, timeout_ms=IMAGES_MS)

    async def digest_of(self, image: str, login: str) -> str:
        return await self._images.digest_of(image, login)

    async def remove_image(self, image_id: str, names: Sequence[str]) -> bool:
        self._images.forget_all()  # or prepare() would say that it is here
        try:
            return await self._engine.call(
                partial(image_store.remove_image, image_id=image_id, names=names),
                timeout_ms=IMAGE_REMOVAL_MS,
            )
        finally:
            self._images.forget_all()  # somebody may have looked meanwhile

    # -- what the engine says ---------------------------------------------------------------------

    def _on_connect(self) -> None:
        """The event stream is open. Whatever happened before it was is unknown."""
        self._listens.set()
        self._ends.on_connect()
        self._images.forget_all()  # perhaps it is another engine, with other images
        self._look_soon()

    def _look_soon(self) -> None:
        self._must_look = True
        self._news.set()

    def _on_event(self, task_id: TaskId, attempt: int) -> None:
        self._stops.on_event(task_id, attempt)
        self._parent_group.update_soon()
        if len(self._pending) < PENDING_MAX:
            self._pending[task_id, attempt] = None
        else:
            self._must_look = True
        self._news.set()

    def _on_start(self, task_id: TaskId, attempt: int, container_id: str, is_kept: bool) -> None:
        runs, _ = self._told.get((task_id, attempt), (True, None))
        if is_kept or not runs:
            self._revived.end(task_id, container_id)

    async def _observe(self) -> None:
        """Tells on_change what is true after each event, and after each reconnection."""
        while True:
            await self._news.wait()
            self._news.clear()
            try:
                while self._pending:
                    identity = next(iter(self._pending))
                    del self._pending[identity]
                    if identity in self._told or identity in self._starting:
                        self._tell(await self.inspect(*identity))
                if self._must_look:
                    self._must_look = False
                    await self._look_at_everything()
            except DriverFailed as failure:
                log.debug("docker_look_failed code=%s", failure.code)
                self._must_look = True
                await asyncio.sleep(RELOOK_S)
                self._news.set()

    async def _look_at_everything(self) -> None:
        """Tells what differs from what was told before: what ended or vanished while we were deaf."""
        before = dict(self._told)
        found = await self._engine.call(partial(containers.listing, marks=self._marks))
        self._note(found)
        now = {(one.task_id, one.attempt): one for one in found if not one.is_kept}
        for identity, standing in before.items():
            one = now.get(identity)
            if one is None or one.standing != standing:
                self._tell(await self.inspect(*identity))

    def _note(self, found: list[Found]) -> None:
        """`found` is everything of ours that the engine has."""
        for one in found:
            if one.is_kept and one.is_running:
                self._revived.end(one.task_id, one.id)
            known = self._attempts.get(one.task_id, 0)
            self._attempts[one.task_id] = max(known, one.attempt)
        self._is_listed = True
        self._parent_group.update_soon()

    def _tell(self, seen: Observation) -> None:
        """Of attempts that were told before, or are being started; others are nobody's concern:
        removed meanwhile, or not yet asked for by recover()."""
        identity = (seen.task_id, seen.attempt)
        if identity not in self._told and identity not in self._starting:
            return
        if seen.state is RunState.GONE:
            if self._told.pop(identity, None) is None:
                return  # created, could not start, removed again
        else:
            self._told[identity] = standing_of(seen)
        self._on_change(seen)

    # -- small things -----------------------------------------------------------------------------

    @property
    def _engine(self) -> Engine:
        if self._maybe_engine is None:
            raise engine_down("the driver is not open")
        return self._maybe_engine

    @property
    def _images(self) -> Images:
        if self._maybe_images is None:
            raise engine_down("the driver is not open")
        return self._maybe_images

    def _lock(self, task_id: TaskId) -> asyncio.Lock:
        """One start or remove of a task at a time; forgotten when nobody holds it."""
        lock = self._locks.get(task_id)
        if lock is None:
            lock = self._locks[task_id] = asyncio.Lock()
        return lock
