"""Simulated volumes, each of which holds a counter that its tasks keep incrementing.

The volumes are moved by the production code in cube.volumes.node_loops. Disks, transfers and reads
from backups are simulated. Every write is treated as acknowledged and is checked against the
simulator's own count of writes.
"""

import asyncio
import dataclasses
import functools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from cube.agent.dependencies import Outside
from cube.agent.node import Loops
from cube.agent.volumes import context_of
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.ids import NodeId
from cube.model.job import MountType
from cube.model.launch import Launch, RunState
from cube.model.storage.copy_names import is_test_volume
from cube.model.storage.operations import FailureCode, VolumeOperation, engine_name
from cube.model.storage.requests import (
    StartFailover,
    StartMove,
    StartRestore,
    StartVolumeOperation,
    is_for_drain,
)
from cube.model.storage.standbys import Standby, log_id
from cube.ports.standbys import Promoter, RoundResult
from cube.ports.volumes import LocalVolumes, OnProgress
from cube.volumes.core.standby_rounds import copied_set, may_run
from cube.volumes.failovers import FailoverRunner
from cube.volumes.moves import MoveRunner, PullImage
from cube.volumes.node_loops import VolumeLoops
from cube.volumes.operation_loop import RunningOperation
from cube.volumes.standby_loop import StandbyLoop
from cube.worker.image_prefetch import prefetch_image
from tests.simulation.host import Driver, Host

if TYPE_CHECKING:
    from tests.simulation.agent import Agent
    from tests.simulation.cluster import Cluster

WRITE_INTERVAL_S = 0.7
WRITE_BYTES = 1 << 20
STALL_S = 30.0  # the transfer gives up if the source does not respond for this long
WEDGE_CHANCE = 0.05  # probability that a target hangs forever after the tasks have been stopped
ROUND_S = 4.0  # the longest time that a standby's round takes for one volume
BREAK_CHANCE = 0.3  # probability that a step of a round fails on a host in Volumes.breaking


@dataclasses.dataclass(frozen=True)
class DataDirectory:
    """The files of a simulated PostgreSQL server. Each record in `wal` is a unique number.

    `forks` has the position at which it left each earlier timeline. `major` also serves as the
    system identifier, which an upgrade changes.
    """

    wal: tuple[int, ...] = ()
    major: int = 15
    timeline: int = 1
    forks: tuple[tuple[int, int], ...] = ()
    waits_for: str = ""  # the setting synchronous_standby_names
    password: str = ""  # that of Cube's role
    slots: frozenset[str] = frozenset()
    is_standby: bool = False
    is_shut_down: bool = False


@dataclasses.dataclass
class Data:
    """The contents of one simulated Docker volume.

    `lineage` identifies the data's write history. It stays the same after a move and changes after
    a restore. `is_whole` is False for a copy that is unfinished or was made while tasks could
    write. `times_s` holds the true time of each write, and is used only with failovers.
    `records` identifies each write, and is used only in the year.
    """

    lineage: str = ""
    writes: int = 0
    is_whole: bool = False
    times_s: tuple[float, ...] = ()
    records: tuple[int, ...] = ()
    database: DataDirectory | None = None
    rounds: dict[int, Data] = dataclasses.field(default_factory=dict)  # only in a redo log

    @property
    def size_bytes(self) -> int:
        return (self.writes + (self.database is not None)) * WRITE_BYTES


class Volumes:
    """The simulated volumes of all hosts, with checks that no writes are lost."""

    discards_mounted_copies = False  # True if a copy may be given up while its task is stopping

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.is_writing = True
        self.wedge_chance = WEDGE_CHANCE
        self.acknowledged: dict[str, int] = {}  # the number of writes, by lineage
        self.homes: dict[
            str, str
        ] = {}  # the host of each volume's newest writer, if faults need it
        self.breaking: set[str] = set()  # the hosts on which many rounds break
        self.on_overwrite: Callable[[], None] = lambda: None  # called when a round begins to write
        self._counted: set[str] = set()
        self._disks: dict[str, dict[str, Data]] = {}
        cluster.watch.on_operation = self._count

    def _count(self, operation: VolumeOperation) -> None:
        request, failure = operation.request, operation.failure
        kind = "drain's move" if is_for_drain(request) else request.kind.value
        what = f"{kind} {operation.step}" + ("" if failure is None else f", {failure.code}")
        self.cluster.note(f"{what}: {request.id} {request.names} to {request.target}")
        # A correction of the time changes finished operations again.
        if not operation.is_active and request.id not in self._counted:
            self._counted.add(request.id)
            self.cluster.counts[f"volume: {what}"] += 1

    def on(self, host: Host) -> dict[str, Data]:
        """Return the host's volumes, keyed by Docker volume name."""
        return self._disks.setdefault(host.name, {})

    def driver(self, host: Host, on_event: Callable[[str, Launch], None]) -> Driver:
        return Driver(host, on_event)

    def services(self, agent: Agent) -> LocalVolumes | None:
        """Return what a new agent's API uses to reach volumes and backups, if anything."""
        return None

    def loops(self, agent: Agent, outside: Outside) -> Loops:
        """Return an agent's loops, assembled as in cube.agent.volumes."""
        disk, node = Disk(self, agent.host), agent.node
        pull_image = functools.partial(prefetch_image, node.id, outside.drivers, outside.values)
        promoter, database_loops = self.database_loops(agent, outside, disk, pull_image)
        get_promoter = None if promoter is None else lambda: promoter
        context = context_of(node, outside)
        standbys = StandbyLoop(
            context,
            disk=lambda: disk,
            transfer=lambda standby: Rounds(self, agent.host, disk, standby),
            pull_image=pull_image,
        )
        failover = FailoverRunner(
            settle=standbys.settle, disk=lambda: disk, pull_image=pull_image, promoter=get_promoter
        )
        move = MoveRunner(
            disk=lambda: disk,
            transfer=lambda request: Transfer(self, agent.host, request),
            pull_image=pull_image,
            clock=outside.time,
            refresh=standbys.refresh,
            promoter=get_promoter,
        )
        loops = VolumeLoops(
            context,
            disk=lambda: disk,
            runners={
                StartMove: move,
                StartRestore: disk.restore,
                StartFailover: failover,
            },
            # Simulated transfers end long before the watchdog's timeout.
            is_serving=lambda _id: False,
        )
        by_name = {**loops.by_name, "standbys": standbys.run}
        return {name: run() for name, run in by_name.items()} | dict(database_loops)

    def database_loops(
        self, agent: Agent, outside: Outside, disk: Disk, pull_image: PullImage
    ) -> tuple[Promoter | None, Loops]:
        """Return an agent's parts for a streaming standby, if the scenario has any."""
        return None, {}

    def check_expendable(self, host: Host, data: Data) -> None:
        """Fail if the copy, which is about to be deleted or overwritten, must be kept."""

    async def ask[T](
        self, target: Host, node_id: NodeId, ask: Callable[[Agent], Awaitable[T]]
    ) -> T:
        """Send a transfer's request from the target to the source node, or raise VolumeFailed."""
        cluster, source = self.cluster, node_id.removeprefix("id-")

        async def answer() -> T:
            agent = cluster.agents.get(source)
            if agent is None or agent.view.joined() is not None:
                raise Unavailable(f"{source} is not ready")
            return await ask(agent)

        try:
            return await cluster.network.ask(target.name, f"{source}:7700", answer, STALL_S)
        except Unavailable as error:
            raise VolumeFailed(FailureCode.TRANSFER, str(error)) from error

    def read(self, source: Agent, names: Iterable[str]) -> dict[str, Data]:
        """Return a snapshot of the copies that the agent believes to be current."""
        found = {}
        for name in names:
            current = source.feed.state.storage.data_of(source.host.node_id, name)
            data = self.on(source.host).get(current.engine_name)
            if data is None:
                raise VolumeFailed(FailureCode.NO_DATA, name)
            found[name] = dataclasses.replace(data)
        return found

    def on_task(self, host: Host, event: str, launch: Launch) -> None:
        if event == "started":
            self._mount(host, launch)
            host.engine.call_later(WRITE_INTERVAL_S, self._keep_writing, host, launch)
        self._write(host, launch)  # like a database, a task also writes when it stops

    def _mount(self, host: Host, launch: Launch) -> None:
        for volume, name in mounted(launch).items():
            if name not in self.on(host):
                if volume in self.acknowledged:
                    self.cluster.fail(f"{launch.task_name} starts on an empty volume {name}")
                self.acknowledged[volume] = 0
                self.on(host)[name] = Data(volume, is_whole=True)
            data = self.on(host)[name]
            if not data.is_whole:
                self.cluster.fail(f"{launch.task_name} starts on the unfinished copy {name}")
            for other in self.cluster.hosts.values():
                if any(used.lineage == data.lineage for used in self.in_use(other).values()):
                    self.cluster.fail(f"{volume} has writers on {other.name} and {host.name}")

    def in_use(self, host: Host) -> dict[str, Data]:
        """Return the volumes that the host's running tasks mount."""
        launches = (attempt.launch for attempt in host.running().values())
        return {name: self.on(host)[name] for one in launches for name in mounted(one).values()}

    def _keep_writing(self, host: Host, launch: Launch) -> None:
        attempt = host.tasks.attempts.get((host.node_id, launch.task_id))
        is_current = attempt is not None and attempt.launch is launch
        if self.is_writing and attempt and is_current and attempt.seen.state is RunState.RUNNING:
            self._write(host, launch)
            host.engine.call_later(WRITE_INTERVAL_S, self._keep_writing, host, launch)

    def _write(self, host: Host, launch: Launch) -> None:
        for name in mounted(launch).values():
            data = self.on(host)[name]
            if lost := self.acknowledged.get(data.lineage, 0) - data.writes:
                self.cluster.fail(f"{name} on {host.name} lacks {lost} acknowledged writes")
            self.acknowledged[data.lineage] = data.writes = data.writes + 1


def mounted(launch: Launch) -> dict[str, str]:
    """Return the Docker name of each named volume that the task mounts."""
    names = [mount.source for mount in launch.mounts if mount.type is MountType.VOLUME]
    return {name: launch.copy_of(name).engine_name for name in names}


class Disk:
    """A simulated implementation of cube.ports.volumes.VolumeDisk."""

    def __init__(self, volumes: Volumes, host: Host) -> None:
        self._volumes = volumes
        self._host = host
        self.mounted: set[str] = set()  # the volumes that helper containers use

    async def _engine(self) -> dict[str, Data]:
        await asyncio.sleep(self._host.rng.uniform(0.01, 0.3))
        if self._host.tasks.engine_down:
            raise VolumeFailed(FailureCode.ENGINE, "the fake engine is down")
        return self._volumes.on(self._host)

    async def names(self) -> list[str]:
        return sorted(await self._engine())

    async def size_bytes(self, name: str) -> int | None:
        data = (await self._engine()).get(name)
        return None if data is None else data.size_bytes

    async def has_changed(self, names: Sequence[str], within_ms: int) -> bool:
        await self._engine()
        return True  # simulated files have no times

    async def free_bytes(self) -> int:
        await self._engine()
        return 0 if self._host.disk.is_broken else 1 << 40

    async def create(self, name: str, app: str = "") -> None:
        (await self._engine()).setdefault(name, Data())

    async def copy(self, source: str, target: str) -> None:
        volumes = await self._engine()
        if source not in volumes:
            raise VolumeFailed(FailureCode.NO_DATA, source)
        volumes[target] = dataclasses.replace(volumes[source], is_whole=False)  # not flushed

    async def remove(self, name: str, app: str = "") -> None:
        is_in_use = await self.is_in_use(name)
        if is_in_use and not self._volumes.discards_mounted_copies:
            self._volumes.cluster.fail(f"{self._host.name} deletes {name}, which is in use")
        if is_in_use or name in self.mounted:
            raise VolumeFailed(FailureCode.ENGINE, "volume is in use")
        self._volumes.cluster.note(f"{self._host.name} deletes {name}")
        data = self._volumes.on(self._host).pop(name, Data())
        if not is_test_volume(name):  # that has only what the repository has
            self._volumes.check_expendable(self._host, data)

    async def is_in_use(self, name: str) -> bool:
        await self._engine()
        return name in self._volumes.in_use(self._host)

    async def replay(self, names: Sequence[str], copy_id: str, committed: int) -> None:
        volumes = await self._engine()
        for name in names:
            copy = engine_name(name, copy_id)
            rounds = volumes.get(engine_name(name, log_id(copy_id)), Data()).rounds
            for number in sorted(rounds):
                if number > committed or number not in rounds or copy not in volumes:
                    continue
                if copy in self._volumes.in_use(self._host):
                    self._volumes.cluster.fail(f"a round is applied to {copy}, which is in use")
                data = volumes[copy] = dataclasses.replace(rounds[number], is_whole=False)
                self._volumes.on_overwrite()
                await asyncio.sleep(self._host.rng.uniform(0.01, 0.5))
                data.is_whole = True
                rounds.pop(number, None)

    async def restore(self, operation: RunningOperation[StartRestore]) -> None:
        """Fill the operation's new Docker volumes from a simulated backup."""
        names = [engine_name(name, operation.request.id) for name in operation.request.names]
        for name in names:
            await self.create(name)
        await asyncio.sleep(self._host.rng.uniform(0.1, 10.0))
        for name in names:
            self._volumes.on(self._host)[name] = Data(name, is_whole=True)
            self._volumes.acknowledged[name] = 0


class Transfer:
    """A simulated implementation of cube.ports.volumes.VolumeTransfer."""

    def __init__(self, volumes: Volumes, target: Host, request: StartVolumeOperation) -> None:
        self._volumes = volumes
        self._target = target
        self._request = request

    async def measure(self) -> int:
        found = await self._ask(self._read)
        return sum(data.size_bytes for data in found.values())

    async def copy_live(self, on_progress: OnProgress) -> int:
        found = await self._ask(self._read)
        await asyncio.sleep(self._target.rng.uniform(0.1, 8.0))
        return self._store(found, is_whole=False)

    async def copy_final(self, on_progress: OnProgress) -> None:
        async def read_when_held(source: Agent) -> dict[str, Data]:
            await source.node.wait_until_held(self._request.id)
            return await self._read(source)

        found = await self._ask(read_when_held)
        if self._target.rng.random() < self._volumes.wedge_chance:
            self._volumes.cluster.counts["fault: wedged target"] += 1
            await asyncio.Event().wait()
        await asyncio.sleep(self._target.rng.uniform(0.1, 8.0))
        self._store(found, is_whole=True)

    async def _ask[T](self, ask: Callable[[Agent], Awaitable[T]]) -> T:
        return await self._volumes.ask(self._target, self._request.source, ask)

    async def _read(self, source: Agent) -> dict[str, Data]:
        return self._volumes.read(source, self._request.names)

    def _store(self, found: dict[str, Data], *, is_whole: bool) -> int:
        """Write the data to the target node's volumes, and return the size of the changes."""
        disk, changed_bytes = self._volumes.on(self._target), 0
        for volume, data in found.items():
            name = engine_name(volume, self._request.id)
            changed_bytes += (data.writes - disk[name].writes) * WRITE_BYTES
            disk[name] = dataclasses.replace(data, is_whole=is_whole)
        return changed_bytes


class Rounds:
    """A simulated implementation of cube.ports.standbys.StandbyTransfer."""

    def __init__(self, volumes: Volumes, target: Host, disk: Disk, standby: Standby) -> None:
        self._volumes = volumes
        self._target = target
        self._disk = disk
        self._standby = standby
        self._mounted: set[str] = set()
        self._new: set[str] = set()  # the volumes without a good copy
        self.is_open = False
        self.arriving = None

    async def open(self, standby: Standby) -> None:
        await self._ask_source()
        self._mounted = {
            engine_name(name, id_) for name in standby.names for id_ in standby.copy_ids
        }
        self._disk.mounted |= self._mounted
        await self._disk.replay(
            standby.own_names, standby.copy_id, standby.copy.round if standby.copy else 0
        )
        for name in standby.names:
            self._log(name).clear()
        self._new = set(standby.names) - set(standby.own_names)
        self.is_open = True

    async def poll(self) -> None:
        pass

    async def fill(self, number: int, move_id: str = "", *, may_freeze: bool = True) -> RoundResult:
        self.is_open = False
        if move_id:
            await self._volumes.ask(
                self._target,
                self._standby.source,
                lambda source: source.node.wait_until_held(move_id),
            )
        found, disk = await self._ask_source(), self._volumes.on(self._target)
        copies = {name: engine_name(name, self._standby.copy_id) for name in found}
        for name, data in found.items():
            if copies[name] not in disk:
                raise VolumeFailed(FailureCode.NO_DATA, name)
            if name in self._new:
                disk[copies[name]] = dataclasses.replace(data, is_whole=False)
            self._volumes.on_overwrite()
            await asyncio.sleep(0.05 + ROUND_S * self._target.rng.random() ** 3)
            await self._ask_source()
            if name not in self._new:
                self._log(name)[number] = data
        while self._new:
            disk[copies[self._new.pop()]].is_whole = True
        self.is_open = True
        size_bytes = sum(data.size_bytes for data in found.values())
        return RoundResult(size_bytes=size_bytes, sent_bytes=size_bytes)

    async def apply(self, committed: int) -> None:
        self.is_open = False
        await self._disk.replay(self._standby.names, self._standby.copy_id, committed)
        self.is_open = True

    async def close(self) -> None:
        self.is_open = False
        self._disk.mounted -= self._mounted

    def _log(self, name: str) -> dict[int, Data]:
        disk = self._volumes.on(self._target)
        return disk.get(engine_name(name, log_id(self._standby.copy_id)), Data()).rounds

    async def _ask_source(self) -> dict[str, Data]:
        """Return the source's data at one instant, or fail as a fault on either host would."""

        async def read(source: Agent) -> dict[str, Data]:
            state, standby = source.feed.state, self._standby
            if not may_run(state, standby) or copied_set(state, standby) is None:
                raise VolumeFailed(FailureCode.JOB_CHANGED)
            self._check(source.host)
            return self._volumes.read(source, standby.names)

        self._check(self._target)
        return await self._volumes.ask(self._target, self._standby.source, read)

    def _check(self, host: Host) -> None:
        if host.disk.is_broken:
            raise VolumeFailed(FailureCode.NO_SPACE, f"{WRITE_BYTES} 0")
        if host.tasks.engine_down:
            raise VolumeFailed(FailureCode.ENGINE, "the fake engine is down")
        if host.name in self._volumes.breaking and host.rng.random() < BREAK_CHANCE:
            raise VolumeFailed(FailureCode.TRANSFER, "the simulated helper has crashed")
