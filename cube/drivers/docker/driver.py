"""The Docker Engine implementation of cube.ports.driver.Driver. See DESIGN.md.

This module is the part that runs on the event loop. It handles ordering, locking and notifications,
and never blocks. The other modules of the package do the blocking work.
"""

import asyncio
import contextlib
import logging
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence, Set
from functools import partial

import msgspec

from cube.drivers.docker import attach, containers, image_store, layers, mesh, networks, restarts
from cube.drivers.docker.confinement import Confinement, Identities
from cube.drivers.docker.containers import Attachable
from cube.drivers.docker.endpoints import endpoints, traffic_meter
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.failures import engine_down
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.engine.settings import DockerSettings, OwnRegistry
from cube.drivers.docker.events import EventStream, report_if_crashed
from cube.drivers.docker.exec import Commands, Prepared, kill_leftovers, left_over
from cube.drivers.docker.exit_causes import ExitTracker
from cube.drivers.docker.footprints import Footprints
from cube.drivers.docker.health import ContainerStatus, container_status
from cube.drivers.docker.images import Images
from cube.drivers.docker.labels import (
    Found,
    IsAdopted,
    NodeLabels,
    gone,
    network_names,
    observe_listed,
)
from cube.drivers.docker.leases.guards import Guards
from cube.drivers.docker.output import LogRequest, read_output
from cube.drivers.docker.parent_cgroup import ParentGroup, start_below
from cube.drivers.docker.reaping import reap
from cube.drivers.docker.request import check_allowed, container_config, with_mac_address
from cube.drivers.docker.revived import RevivedContainers
from cube.drivers.docker.session import open_session
from cube.drivers.docker.stopping import ContainerStopper
from cube.drivers.docker.storage import contents, volumes, writes
from cube.drivers.docker.storage.bundles import Bundles, has_bundles
from cube.drivers.docker.storage.edits import EditFinder
from cube.drivers.docker.storage.file_mounts import FileMounts
from cube.drivers.docker.storage.files import open_files
from cube.drivers.docker.storage.image_checks import blocks_engine
from cube.drivers.docker.usage import UsageReader
from cube.drivers.process.host import boot_id
from cube.drivers.task_files import TaskFiles
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.images.references import ImagePulled, ImageSeen
from cube.model.job import Hook, Protocol
from cube.model.launch import (
    DriverInfo,
    ExecResult,
    Launch,
    LogChunk,
    Observation,
    RunState,
    TaskStats,
)
from cube.model.lifecycle import Health
from cube.model.security import privileges
from cube.model.sessions import ExecOrder
from cube.ports.clock import Clock
from cube.ports.session import Session
from cube.ports.task_sockets import Endpoint
from cube.ports.traffic import TrafficMeter
from cube.ports.volumes import AnonymousVolume, FoundVolume

__all__ = ["DockerDriver", "DockerSettings"]

log = logging.getLogger(__name__)

PENDING_MAX = 1_000  # maximum unhandled events; beyond this, all containers are rescanned instead
# concurrent inspections in recover(); this leaves half of the thread pool free for other calls
CONCURRENT_INSPECTS = 4
# A start may have to restore its image and its network, and until the container runs, a sweep or
# another start can remove that network again.
RESTORES_MAX = 4
INSPECT_RETRY_S = 1.0  # delay after a failed inspection
# Keep this timeout short, because a user is waiting, possibly through another node that gives up
# after 30 s.
LIST_IMAGES_TIMEOUT_MS = 20_000
# overall timeout for removing an image; image_store applies its own timeout to each step
IMAGE_REMOVAL_MS = 300_000
_FILES_BLOCK = "files_block_engine"  # the files of a resumed task must be dropped

Identity = tuple[TaskId, int]


class DockerDriver:
    """The driver that manages one node's containers. Use it from a single event loop."""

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
        identities: Identities | None = None,
        is_adopted: IsAdopted = lambda _: False,
    ) -> None:
        """Create the driver.

        `files` stores secrets and configs. `on_answer` receives the duration of each engine
        request, on any thread.
        """
        self._on_answer = on_answer
        self._confinement = Confinement(lambda: self._engine, identities)
        self._settings = settings
        self._registry = registry
        self._files = files or TaskFiles(node_id, self.name)
        self._clock = clock
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._labels = NodeLabels(cluster_id, node_id, boot_id(), is_adopted)
        self._usages = UsageReader(self._labels)
        self._maybe_engine: Engine | None = None
        self._maybe_images: Images | None = None
        self._events: EventStream | None = None
        self._guards = Guards(settings.data_dir)
        self.enforce_leases = self._guards.enforce  # see cube.ports.leases.LeaseEnforcer
        self.is_lease_enforced = self._guards.is_enforced
        self._ends = ExitTracker(lambda: self._engine, clock.now_ms, self._guards.has_stopped)
        self._stops = ContainerStopper(
            lambda: self._engine, self._labels, self._ends, self.inspect, clock
        )
        self._revived = RevivedContainers(lambda: self._engine)
        self._parent_group = ParentGroup(lambda: self._engine)
        self._observer: asyncio.Task[None] | None = None
        self._ending: asyncio.Task[None] | None = None
        self._networks = networks.NetworkSweeper(lambda: self._engine, cluster_id)
        self._on_change: Callable[[Observation], None] = lambda _: None
        # The last reported state of each attempt, whether it came from start(), recover() or
        # on_change. Removed attempts are dropped.
        self._reported: dict[Identity, ContainerStatus] = {}
        # The highest attempt number that has a container, for each task. The map is complete once
        # `_is_listed` is set, because only this driver creates the containers.
        self._attempts = self._labels.attempts
        self._is_listed = False
        self._commands = Commands(self._labels)
        self._starting: set[Identity] = set()
        self._locks: weakref.WeakValueDictionary[TaskId, asyncio.Lock] = (
            weakref.WeakValueDictionary()
        )
        # Pending work for the observer task: the attempts that engine events referred to, and a
        # flag that requests a full rescan.
        self._pending: dict[Identity, None] = {}
        self._must_rescan = False
        self._wakeup = asyncio.Event()
        self._is_listening = asyncio.Event()
        self._edits = EditFinder()
        self._writes = writes.Writes(lambda: self._engine, self._labels)
        self._on_pulled: Callable[[ImagePulled], None] = lambda _: None
        self._on_doubt: Callable[[], None] = lambda: None
        self._ghosts: set[Identity] = set()  # as of the last call of _expose_ghosts()
        self._footprints = Footprints("", "")  # replaced once the engine's address is known
        self._file_mounts = FileMounts(
            self._labels, self._files, Bundles(node_id, registry, boot_id())
        )
        self._mesh = mesh.MeshMaker()

    def permit(self, allow: tuple[str, ...]) -> None:
        """Set the privileges that tasks may request. Tasks that have already started are unaffected."""
        self._settings = msgspec.structs.replace(self._settings, allow=allow)

    # -- lifecycle ---------------------------------------------------------------------------------

    async def open(self, on_change: Callable[[Observation], None]) -> None:
        """Open the driver. If the engine is not running yet, wait for it in the background."""
        assert self._maybe_engine is None, "opened twice"
        self._on_change = on_change
        engine = self._maybe_engine = Engine(self._settings, self._on_answer)
        engine.report_hangs_over(self._rescan_soon)
        self._guards.open(engine.socket_path)
        self._footprints = Footprints(self._settings.data_dir, engine.address)
        self._maybe_images = Images(engine, self._settings, self._registry)
        self._maybe_images.on_pulled = lambda pulled: self._on_pulled(pulled)
        self._observer = asyncio.create_task(self._observe(), name="docker observer")
        self._observer.add_done_callback(report_if_crashed)
        self._events = EventStream(
            engine,
            self._labels,
            self._on_connect,
            lambda: self._on_doubt(),
            self._on_event,
            self._on_start,
            self._ends,
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._settings.ping_timeout_ms / 1000):
                if not await engine.ping():  # do not wait if the engine is not responding
                    await self._is_listening.wait()

    async def close(self) -> None:
        for task in (self._observer, self._ending):
            if task is not None:
                task.cancel()
                await asyncio.wait({task})
        await self._guards.close()
        await self._networks.close()
        await self._revived.close()
        await self._confinement.close()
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
            self._on_doubt()
            return DriverInfo(self.name, healthy=False, reason=reason)
        try:
            facts = await self._engine.facts()
        except DriverFailed as failure:
            return DriverInfo(self.name, healthy=False, reason=failure.message)
        await self._expose_ghosts()
        allow = ",".join(sorted(self._settings.allow))
        return DriverInfo(self.name, healthy=True, attributes={**facts, privileges.ALLOW: allow})

    async def _expose_ghosts(self) -> None:
        """Deal with containers that have no process, although the engine says that they run.

        The engine misses exits while containerd is gone, even if that returns later. A harmless
        request shows whether it is gone. If the container lingers, a kill makes the engine notice.
        """
        running = {id_: attempt for (id_, attempt), (runs, _) in self._reported.items() if runs}
        before, self._ghosts = self._ghosts, set()
        if not (doubtful := self._footprints.doubtful(running)):
            return
        look = partial(self._footprints.stopped, doubtful, may_resume=True)
        self._ghosts = {(id_, running[id_]) for id_ in await asyncio.to_thread(look)}
        for task_id, attempt in self._ghosts:
            # Ask every time, because the first error may not name containerd.
            top = partial(Client.top, container=self._labels.name_of(task_id, attempt))
            await self._doubt_on_failure(self._engine.call(top))
            if (task_id, attempt) in before:
                await self._doubt_on_failure(self.signal(task_id, attempt, "SIGKILL"))

    async def _doubt_on_failure(self, request: Awaitable[object]) -> None:
        try:
            async with asyncio.timeout(self._settings.ping_timeout_ms / 1000):
                await request
        except DriverFailed, TimeoutError:
            self._on_doubt()

    def report_outages(self, on_doubt: Callable[[], None]) -> None:
        self._on_doubt = on_doubt

    async def survey(self, task_ids: Collection[TaskId]) -> frozenset[TaskId] | None:
        """Look for the tasks' processes if the engine is down. See cube.ports.outages."""
        if self._maybe_engine is None or not await self._engine.ping():
            return None
        look = partial(self._footprints.stopped, task_ids, may_resume=not self._engine.is_absent)
        return await asyncio.to_thread(look)

    async def recover(self) -> list[Observation]:
        await self._images.arrivals.review()
        found = await self._engine.call(partial(containers.listing, node_labels=self._labels))
        self._record_listing(found)
        seen = await self._inspect_all([item for item in found if not item.is_kept])
        for item in seen:
            self._reported[item.task_id, item.attempt] = container_status(item)
        self._networks.sweep_soon()
        tasks = {item.task_id for item in seen}
        self._ends.keep(self._attempts.keys())
        self._files.sweep(lambda task_id: task_id in tasks or task_id in self._locks)
        self._guards.sweep(self._is_known)
        running = {item.task_id: item.handle for item in seen if item.state is RunState.RUNNING}
        await asyncio.to_thread(self._footprints.update, running, self._is_known)
        return seen

    def _is_known(self, task_id: TaskId) -> bool:
        return task_id in self._attempts or task_id in self._locks

    async def _inspect_all(self, found: list[Found]) -> list[Observation]:
        """Inspect the listed containers, and return observations for the ones that still exist.

        Each inspection has its own deadline. With a shared deadline, a large number of containers
        would look like a slow engine.
        """
        semaphore = asyncio.Semaphore(CONCURRENT_INSPECTS)
        leftovers: list[Prepared] = []  # exec processes left behind by an agent that was killed

        def act(client: Client, item: Found) -> Observation:
            seen, inspected = containers.recover(client, self._labels, item)
            if inspected is not None and seen.state is RunState.RUNNING:
                leftovers.extend(left_over(client, inspected, self._engine.commands))
                self._confinement.confine(inspected)  # the previous agent may not have done so
            return seen

        async def inspect(item: Found) -> Observation:
            async with semaphore:
                if (item.task_id, item.attempt) in self._starting:
                    # the attempt is still starting, and start() will report its state
                    return gone(item.task_id, item.attempt)
                try:
                    if not item.is_unstarted:
                        return await self._ends.with_exit_cause(
                            await self._engine.call(partial(act, item=item))
                        )
                    async with self._lock(item.task_id):
                        return await self._engine.call(partial(act, item=item))
                except ContainerHung as hung:
                    # Skipping it is safe, because the task's starts and removals fail as well.
                    return self._while_hung(hung) or gone(item.task_id, item.attempt)

        try:
            async with asyncio.TaskGroup() as group:
                inspections = [group.create_task(inspect(item)) for item in found]
        except ExceptionGroup as failures:
            # raise only the first failure, because the others have the same cause
            raise failures.exceptions[0] from None
        if leftovers and (self._ending is None or self._ending.done()):
            self._ending = asyncio.create_task(
                kill_leftovers(self._engine, leftovers), name="docker leftovers"
            )
        return [seen for task in inspections if (seen := task.result()).state is not RunState.GONE]

    # -- attempts ---------------------------------------------------------------------------------

    async def prepare(self, launch: Launch) -> str:
        check_allowed(launch, self._settings.allow)
        self._confinement.expect(launch)
        mode = launch.docker.network_mode
        if privileges.is_named_network(mode):
            await self._engine.call(partial(containers.check_network, mode=mode))
        if volumes.engine_names(launch) and "volumes" not in self._settings.allow:
            check = partial(volumes.check_owned_by_cluster, node_labels=self._labels, launch=launch)
            await self._engine.call(check)
        digest = await self._images.ensure(launch)
        launch = await self._only_declared(launch)
        # do this after the pull, so that a bad image does not leave a volume behind
        if launch.volume_claims:
            await self._engine.call(partial(volumes.claim, node_labels=self._labels, launch=launch))
        if has_bundles(launch):
            await self._file_mounts.unpack(self._engine, launch, await self._images.name_of(launch))
        # Do this last, because an unused network could be removed during a long pull.
        if network_names(launch):
            await self._engine.call(partial(networks.make, launch=launch))
        return digest

    async def start_attached(self, launch: Launch, order: ExecOrder) -> tuple[Observation, Session]:
        return await attach.start_attached(self._engine, order, partial(self.start, launch))

    async def start(self, launch: Launch, session: Attachable | None = None) -> Observation:
        check_allowed(launch, self._settings.allow)
        identity = (launch.task_id, launch.attempt)
        async with self._lock(launch.task_id):
            await self._revived.over(launch.task_id)
            self._starting.add(identity)
            self._labels.task_names[launch.task_id] = launch.task_name
            try:
                seen = await self._start(launch, session)
            finally:
                self._starting.discard(identity)
                self._parent_group.update_soon()
            self._forget_reported(launch.task_id)
            self._commands.forget(launch.task_id)
            self._reported[identity] = container_status(seen)
            self._attempts[launch.task_id] = launch.attempt
        return seen

    async def _start(self, launch: Launch, session: Attachable | None) -> Observation:
        is_first = self._is_listed and launch.task_id not in self._attempts
        for _ in range(RESTORES_MAX):
            try:
                return await self._try_start(launch, session, is_first=is_first)
            except DriverFailed as failure:
                if failure.code == _FILES_BLOCK:
                    log.warning("container_files_dropped task=%s cause=accounts", launch.task_id)
                    launch = msgspec.structs.replace(launch, resumes=TaskId(""))
                elif not await self._restore_missing(launch, failure.code):
                    raise
        return await self._try_start(launch, session, is_first=is_first)

    async def _try_start(
        self, launch: Launch, session: Attachable | None, *, is_first: bool
    ) -> Observation:
        facts = await self._engine.facts()
        image = await self._images.name_of(launch)
        own_image = image
        launch = await self._only_declared(launch)
        if launch.resumes and launch.task_id not in self._attempts:
            image = await self._with_files_of(launch.resumes, image)
        launch = await self._file_mounts.provide(
            self._engine, mesh.with_resolver(launch), image, facts
        )
        if launch.partner:
            restrict = partial(containers.restrict_for_partner, launch=launch)
            launch = await self._engine.call(restrict)
        parent = self._parent_group.prepare(facts)

        def start(client: Client, endpoint: mesh.Endpoint) -> Observation:
            def before_start(launch: Launch, container_id: str) -> None:
                if image != own_image and blocks_engine(client, container_id):
                    raise DriverFailed(
                        _FILES_BLOCK, "the container's files would make Docker hang", transient=True
                    )
                self._before_start(launch, container_id)

            start_with = partial(
                restarts.start,
                client,
                self._labels,
                launch,
                is_first=is_first,
                session=session,
                before_start=before_start,
            )
            log_driver = facts["log_driver"]
            config = container_config(launch, self._labels, self._settings, log_driver, endpoint)
            mac_address = launch.mac_address or endpoint.mac_address
            config = with_mac_address(config, mac_address, client.api_version)
            seen = start_below(parent, config | {"Image": image}, start_with)
            if seen.handle:
                self._footprints.started(launch.task_id, seen.handle)
            if endpoint.mac_address or (launch.mac_address and launch.network is None):
                inspected = containers.find(client, self._labels, launch.task_id, launch.attempt)
                if not endpoint.mac_address:
                    self._confinement.restore_mac_address(inspected, launch.mac_address)
                self._confinement.confine(inspected)
            return seen

        async with self._confinement.starting(launch) as endpoint:
            seen = await self._engine.call(partial(start, endpoint=endpoint))
        return await self._ends.with_exit_cause(seen)

    def _before_start(self, launch: Launch, container_id: str) -> None:
        """Record and guard a container that is about to start. Call it on a thread."""
        self._footprints.starting(launch.task_id, container_id)
        if (launch.task_id, launch.attempt) not in self._starting:
            # The thread has outlived its call, and the task may have been given up since.
            raise engine_down("the engine responded too late")
        self._guards.before_start(launch, container_id)

    async def _only_declared(self, launch: Launch) -> Launch:
        image = await self._images.name_of(launch)
        return await self._engine.call(partial(volumes.only_declared, launch=launch, image=image))

    async def _with_files_of(self, task_id: TaskId, image: str) -> str:
        """Return the image, extended by the files that an ended task left in its container."""

        def commit(client: Client) -> str:
            found = containers.listing(client, self._labels, task_id)
            return layers.commit_layer(client, found[-1].id, image) if found else image

        extended = await self._engine.call(commit, layers.COMMIT_TIMEOUT_MS)
        if extended != image:
            await self._images.arrivals.settle(extended)
        return extended

    async def _restore_missing(self, launch: Launch, code: str) -> bool:
        """Restore an image or network that was removed after prepare() ran.

        Return True if anything was restored.
        """
        if code == "image_missing" and self._images.forget(launch):
            await self._images.ensure(launch)
            return True
        if code == "network_missing" and launch.network is not None and launch.network.address:
            await self._mesh.make(self._engine, launch, launch.network)
            return True
        if code == "network_missing" and network_names(launch):
            await self._engine.call(partial(networks.make, launch=launch))
            return True
        return False

    async def inspect(self, task_id: TaskId, attempt: int) -> Observation:
        observe = partial(
            containers.observe, node_labels=self._labels, task_id=task_id, attempt=attempt
        )
        try:
            return await self._ends.with_exit_cause(await self._ends.ask(task_id, attempt, observe))
        except ContainerHung as hung:
            if seen := self._while_hung(hung):
                return seen
            raise

    def _while_hung(self, hung: ContainerHung) -> Observation | None:
        """Return what the engine's list says about a hung container, or None unless it runs."""
        found = self._labels.found(hung.listed)
        if found is None or not found.is_running:
            return None
        seen = observe_listed(hung.listed, found.task_id, found.attempt)
        if seen.health is Health.NONE or hung.hung_s * 1000 < self._settings.call_timeout_ms:
            return seen
        # The engine's own health check hangs too, so its last result would stand forever.
        return msgspec.structs.replace(seen, health=Health.UNHEALTHY, health_message=hung.message)

    async def stop(
        self, task_id: TaskId, attempt: int, stop_signal: str, timeout_ms: int
    ) -> Observation:
        return await self._stops.stop(task_id, attempt, stop_signal, timeout_ms)

    async def signal(self, task_id: TaskId, attempt: int, name: str) -> None:
        act = partial(
            containers.signal_running,
            node_labels=self._labels,
            task_id=task_id,
            attempt=attempt,
            name=name,
        )
        with self._ends.asked(task_id, attempt):
            await self._engine.call(act)

    async def remove(self, task_id: TaskId, *, keep_logs: bool) -> None:
        async with self._lock(task_id):
            # Forget the task first, so that the events caused by this removal are not reported.
            reported = self._forget_reported(task_id)
            try:
                await self._engine.call(
                    lambda client: containers.remove(
                        client, self._labels, task_id, keep_logs=keep_logs
                    )
                )
            except BaseException:
                self._reported = reported | self._reported
                self._rescan_soon()
                raise
            self._files.remove(task_id)
            self._guards.release(task_id)
            self._commands.forget(task_id)
            self._confinement.forget(task_id)
            self._networks.sweep_soon()
            if not keep_logs:
                self._attempts.pop(task_id, None)
                self._labels.task_names.pop(task_id, None)
        await self._file_mounts.bundles.release(self._engine, task_id)

    async def kept(self) -> list[TaskId]:
        """Return the removed tasks whose logs are still stored. See cube.ports.kept.OutputKeeper."""
        return await self._engine.call(partial(containers.kept, node_labels=self._labels))

    async def remove_kept(self) -> None:
        """Delete all unused networks and the logs of removed tasks. Called when retiring the node."""
        await self._engine.call(partial(containers.remove_kept, node_labels=self._labels))
        await self._file_mounts.bundles.sweep(self._engine)
        await self._engine.call(partial(networks.sweep, cluster_id=self._cluster_id))

    async def reap(self, removed: Set[NodeId]) -> int:
        """Delete the containers of nodes that have been removed. See cube.ports.reaper.Reaper."""
        others = removed - {self._node_id}
        ended = await self._engine.call(
            partial(
                reap,
                cluster_id=self._cluster_id,
                removed=others,
                is_adopted=self._labels.is_adopted,
            )
        )
        self._files.reap(others)
        return ended

    def _forget_reported(self, task_id: TaskId) -> dict[Identity, ContainerStatus]:
        """Stop reporting on the task's attempts, and return their last reported states."""
        reported = {key: state for key, state in self._reported.items() if key[0] == task_id}
        for identity in reported:
            del self._reported[identity]
        return reported

    # -- logs, exec and other operations -----------------------------------------------------------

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
        return read_output(self._engine, self._labels, task_id, wanted)

    async def execute(
        self, task_id: TaskId, attempt: int, argv: tuple[str, ...], timeout_ms: int
    ) -> ExecResult:
        return await self.run_hook(task_id, attempt, Hook(argv), timeout_ms)

    async def run_hook(
        self, task_id: TaskId, attempt: int, hook: Hook, timeout_ms: int
    ) -> ExecResult:
        return await self._commands.run(self._engine, task_id, attempt, hook, timeout_ms)

    async def stats(self, task_id: TaskId, attempt: int) -> TaskStats:
        now_ms = self._clock.now_ms()
        sample = partial(self._usages.sample, task_id=task_id, attempt=attempt, at_ms=now_ms)
        return await self._engine.call(sample)

    async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> Session:
        if order.files is not None:
            lock = self._file_mounts.scratch_lock
            session = await open_files(
                self._engine, self._labels, task_id, attempt, order.files, lock
            )
            if session is not None:
                return session
        return await open_session(self._engine, self._labels, task_id, attempt, order)

    async def endpoints(self, task_id: TaskId, attempt: int, port: int) -> list[Endpoint]:
        return await self._engine.call(lambda c: endpoints(c, self._labels, task_id, attempt, port))

    async def traffic_meter(self, task_id: TaskId, attempt: int) -> TrafficMeter:
        return await self._engine.call(lambda c: traffic_meter(c, self._labels, task_id, attempt))

    async def publisher_of(self, port: int, protocol: Protocol) -> str:
        """Describe the container that publishes a port. See cube.ports.host_ports.PortPublisher."""
        return await self._engine.call(
            partial(containers.publisher_of, port=port, protocol=protocol)
        )

    async def volume_names(self) -> list[str]:
        return await self._engine.call(partial(volumes.volume_names, node_labels=self._labels))

    async def remove_volume(self, name: str, app: str = "") -> bool:
        remove = partial(volumes.remove_volume, node_labels=self._labels, name=name, app=app)
        return await self._engine.call(remove)

    async def anonymous_volumes(
        self, task_ids: Collection[TaskId]
    ) -> dict[TaskId, list[AnonymousVolume]]:
        find = partial(contents.anonymous_volumes, node_labels=self._labels, task_ids=task_ids)
        return await self._engine.call(find)

    async def volume_paths(self, task_ids: Collection[TaskId]) -> dict[TaskId, set[str]]:
        return await self._engine.call(lambda c: contents.volume_paths(c, self._labels, task_ids))

    async def volume_contents(self, names: Collection[str]) -> dict[str, FoundVolume]:
        # A half-finished copy would look like a task's changes.
        names = [name for name in names if name not in self._file_mounts.bundles.filling]
        return await self._engine.call(partial(contents.contents_by_name, names=names))

    async def unchanged_volumes(self, names: Collection[str]) -> set[str]:
        running = {identity for identity, (runs, _) in self._reported.items() if runs}
        return await self._engine.call(partial(self._edits.unchanged, names=names, running=running))

    async def written_bytes(self, task_id: TaskId, attempt: int) -> int | None:
        return await self._writes.written_bytes(task_id, attempt)

    async def has_changed_data(self, task_id: TaskId, attempt: int, within_ms: int) -> bool | None:
        return await self._writes.has_changed_data(task_id, attempt, within_ms)

    def report_pulls(self, on_pulled: Callable[[ImagePulled], None]) -> None:
        """Register a callback for completed image pulls. See cube.ports.images.ImageStore."""
        self._on_pulled = on_pulled

    async def images(self, expected: Collection[str] = ()) -> list[ImageSeen]:
        listing = partial(image_store.images, expected=expected)
        return await self._engine.call(listing, timeout_ms=LIST_IMAGES_TIMEOUT_MS)

    async def digest_of(self, image: str, login: str, *, is_anonymous: bool = False) -> str:
        return await self._images.digest_of(image, login, is_anonymous=is_anonymous)

    async def platforms_of(
        self, image: str, login: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        return await self._images.platforms_of(image, login, is_anonymous=is_anonymous)

    async def remove_image(self, image_id: str, names: Sequence[str]) -> bool:
        self._images.forget_all()  # otherwise prepare() would assume that the image is present
        try:
            return await self._engine.call(
                partial(image_store.remove_image, image_id=image_id, names=names),
                timeout_ms=IMAGE_REMOVAL_MS,
            )
        finally:
            self._images.forget_all()  # the image cache may have been refilled during the removal

    # -- engine events -----------------------------------------------------------------------------

    def _on_connect(self) -> None:
        """Rescan all containers after the event stream connects, in case events were missed."""
        self._is_listening.set()
        self._ends.on_connect()
        self._images.forget_all()  # this may be a different engine with different images
        self._rescan_soon()

    def _rescan_soon(self) -> None:
        self._must_rescan = True
        self._wakeup.set()

    def _on_event(self, task_id: TaskId, attempt: int) -> None:
        self._stops.on_event(task_id, attempt)
        self._parent_group.update_soon()
        if len(self._pending) < PENDING_MAX:
            self._pending[task_id, attempt] = None
        else:
            self._must_rescan = True
        self._wakeup.set()

    def _on_start(self, task_id: TaskId, attempt: int, container_id: str, is_kept: bool) -> None:
        runs, _ = self._reported.get((task_id, attempt), (True, None))
        if is_kept or not runs:
            self._revived.end(task_id, container_id)
        if (task_id, attempt) not in self._starting:
            self._confinement.renew_soon(container_id)

    async def _observe(self) -> None:
        """Call on_change with the current state after each event and each reconnection."""
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            try:
                while self._pending:
                    identity = next(iter(self._pending))
                    del self._pending[identity]
                    if identity in self._reported or identity in self._starting:
                        await self._look_at(identity)
                if self._must_rescan:
                    self._must_rescan = False
                    await self._rescan()
            except DriverFailed as failure:
                log.debug("docker_look_failed code=%s", failure.code)
                self._must_rescan = True
                await asyncio.sleep(INSPECT_RETRY_S)
                self._wakeup.set()

    async def _rescan(self) -> None:
        """Report all containers that changed or disappeared while events were not being received."""
        before = dict(self._reported)
        found = await self._engine.call(partial(containers.listing, node_labels=self._labels))
        self._record_listing(found)
        now = {
            (container.task_id, container.attempt): container
            for container in found
            if not container.is_kept
        }
        for identity, run_status in before.items():
            container = now.get(identity)
            if container is None or container.run_status != run_status:
                await self._look_at(identity)

    async def _look_at(self, identity: Identity) -> None:
        with contextlib.suppress(ContainerHung):  # a rescan follows the end of the hang
            self._report(await self.inspect(*identity))

    def _record_listing(self, found: list[Found]) -> None:
        """Update the known attempts from `found`, the full list of this node's containers."""
        for container in found:
            if container.is_kept and container.is_running:
                self._revived.end(container.task_id, container.id)
            known = self._attempts.get(container.task_id, 0)
            self._attempts[container.task_id] = max(known, container.attempt)
            self._labels.task_names[container.task_id] = container.task_name
        self._is_listed = True
        self._parent_group.update_soon()

    def _report(self, observation: Observation) -> None:
        """Pass an observation to on_change if its attempt is known or is starting.

        Other attempts are ignored. They have been removed, or recover() has not returned them yet.
        """
        identity = (observation.task_id, observation.attempt)
        if identity not in self._reported and identity not in self._starting:
            return
        if observation.state is RunState.GONE:
            if self._reported.pop(identity, None) is None:
                return  # the container was created, failed to start and was removed
        else:
            self._reported[identity] = container_status(observation)
        self._on_change(observation)

    # -- helpers -----------------------------------------------------------------------------------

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
        """Return the lock that serializes a task's start and removal. Unused locks are discarded."""
        return self._locks.setdefault(task_id, asyncio.Lock())
