"""Simulated PostgreSQL servers, and the ports through which cube.postgres controls them.

A server outlives the agent, and dies with its task. As in PostgreSQL, commits begin and cease to
wait for a standby only once the checkpointer has read the setting. A position counts WAL records.
"""

import asyncio
import dataclasses
import itertools
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from cube.model.errors import VolumeFailed
from cube.model.ids import TaskId
from cube.model.job import MountSpec
from cube.model.launch import Launch
from cube.model.storage.operations import FailureCode
from cube.model.storage.streams import ServerFault
from cube.model.task import Task
from cube.postgres.core.commits import Replication
from cube.postgres.core.health import Reading
from cube.postgres.core.interface import Following
from cube.postgres.core.reuse import OldCopy, Source
from cube.postgres.core.servers import Server
from tests.simulation.host import Host
from tests.simulation.volumes import BREAK_CHANCE, Data, DataDirectory, Volumes, mounted
from tests.support.postgres import server

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

PGDATA = "/var/lib/postgresql/data"
SLOW_FLUSH_CHANCE = 0.1  # that a standby on a host in Volumes.breaking catches up in a tick
CUT_OFF_S = 30.0  # the guide lets a home stop a database that has lacked its standby for this long
TCP_TIMEOUT_S = 10.0  # how long a primary goes on listing a standby that has vanished
Wal = tuple[int, ...]


@dataclasses.dataclass(eq=False)
class Process:
    """A server in the container of `launch`. `login` is a standby's name and password."""

    host: Host
    launch: Launch
    data: Data
    login: tuple[str, str] | None = None
    is_stopped: bool = False
    is_waiting: bool = False  # the checkpointer's view of `waits_for`
    reads_at_s: float = 0.0  # when the checkpointer next reads the setting
    acknowledged: int = 0  # the position up to which no client is waiting; used only in the year
    alone_s: float = 0.0  # how long it has been set to wait for a standby that does not answer
    # The position that each standby has confirmed, and when it last answered.
    senders: dict[str, tuple[int, float]] = dataclasses.field(default_factory=dict)

    @property
    def volume(self) -> str:
        return data_mount(self.launch).source

    @property
    def files(self) -> DataDirectory:
        assert self.data.database is not None, f"a server runs in an empty {self.volume}"
        return self.data.database

    @property
    def is_alive(self) -> bool:
        attempt = self.host.running().get(self.launch.task_id)
        return attempt is not None and attempt.launch is self.launch and not self.is_stopped

    def change(self, **changes: Any) -> None:
        self.data.database = dataclasses.replace(self.files, **changes)

    def flushed(self, name: str, now_s: float) -> int | None:
        position, at_s = self.senders.get(name, (None, 0.0))
        return position if now_s - at_s < TCP_TIMEOUT_S else None


class Servers(Volumes):
    """Simulated volumes in which servers run. A subclass checks the commits that they acknowledge."""

    discards_mounted_copies = True
    tick_s = 0.25  # each primary commits once in this time
    flush_chance = 0.6  # that a standby catches up in a tick

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.wedge_chance = 0.0
        self.on_checkpoint: Callable[[Process], None] = lambda _: None
        self.on_step: Callable[[str, str], None] = lambda _step, _volume: None
        self.processes: list[Process] = []
        self.faults: dict[tuple[str, str], ServerFault] = {}  # of primaries, by host and volume
        self.new_record: Callable[[], int] = itertools.count().__next__
        self.committed_ms: dict[int, int] = {}  # by record, on the clock of the server's host
        cluster.main.call_soon(self._tick)

    @property
    def now_s(self) -> float:
        return self.cluster.time.now_s

    def acknowledge(self, primary: Process, wal: Wal) -> None:
        """Tell the primary's client that the commits in `wal` have succeeded."""

    def on_tick(self) -> None:
        """Do what is due after each round of commits."""

    def fault_of(self, primary: Process) -> ServerFault | None:
        return self.faults.get((primary.host.name, primary.volume))

    def works(self, primary: Process) -> bool:
        """Return True if the server commits. If its postmaster is paused, its sessions go on."""
        return self.fault_of(primary) in (None, ServerFault.PAUSED)

    def data_in(self, host: Host, launch: Launch) -> Data:
        return self.on(host)[launch.copy_of(data_mount(launch).source).engine_name]

    def process_in(self, launch: Launch) -> Process | None:
        return next((one for one in self.processes if one.launch is launch and one.is_alive), None)

    def primary_for(self, host: Host, launch: Launch, password: str = "") -> Process | None:
        """Return the primary that a standby's task reaches, and that accepts any given password."""
        for one in reversed(self.processes):
            links = {(host.name, one.host.name), (one.host.name, host.name)}
            if one.login is None and one.volume in mounted(launch) and one.is_alive:
                is_reachable = links.isdisjoint(self.cluster.network.cut) and self.works(one)
                if is_reachable and password in ("", one.files.password):
                    return one
        return None

    def start(self, process: Process) -> None:
        if any(one.data is process.data and one.is_alive for one in self.processes):
            self.cluster.fail(f"two servers run in one copy of {process.volume}")
        process.change(is_shut_down=False)
        process.is_waiting = bool(process.files.waits_for)
        self.processes.append(process)

    def shut_down(self, launch: Launch) -> None:
        """Stop the task's server cleanly, unless it ignores the signal."""
        if (process := self.process_in(launch)) and launch.env.get("FAKE_IGNORE_SIGTERM") != "1":
            process.change(wal=(*process.files.wal, self.new_record()), is_shut_down=True)
            for standby in self.processes:
                if standby.login and standby.volume == process.volume and standby.is_alive:
                    self._stream(standby, flush_chance=1.0)

    def _tick(self) -> None:
        self.processes = [one for one in self.processes if one.is_alive]
        for one in self.processes:
            if one.login is not None:
                is_slow = one.host.name in self.breaking
                self._stream(one, SLOW_FLUSH_CHANCE if is_slow else self.flush_chance)
        for one in self.processes:
            if one.login is None:
                self._commit(one)
                self._allow_stop_if_cut_off(one)
        self.on_tick()
        self.cluster.main.call_later(self.tick_s, self._tick)

    def _allow_stop_if_cut_off(self, primary: Process) -> None:
        name = primary.files.waits_for
        _, answered_s = primary.senders.get(name, (0, 0.0))
        primary.alone_s = primary.alone_s + self.tick_s if name and answered_s < self.now_s else 0.0
        if primary.alone_s >= CUT_OFF_S:
            self.cluster.watch.held.add(TaskId(primary.launch.task_id))

    def _stream(self, standby: Process, flush_chance: float) -> None:
        assert standby.login is not None
        name = standby.login[0]
        primary = self.primary_for(standby.host, standby.launch)
        if primary is None or name not in primary.files.slots or standby.host.disk.is_broken:
            return
        files, own = primary.files, standby.files
        # The password is checked only when the standby connects, and is read from a file.
        is_admitted = files.password.startswith(standby.login[1].partition("/")[0])
        if primary.flushed(name, self.now_s) is None and not is_admitted:
            return
        if own.timeline > files.timeline or not extends(files.wal, own.wal):
            return
        if standby.host.rng.random() < flush_chance:
            standby.change(wal=files.wal, timeline=files.timeline, forks=files.forks)
            standby.data.lineage = primary.data.lineage
        primary.senders[name] = len(standby.files.wal), self.now_s

    def _commit(self, primary: Process) -> None:
        if self.now_s >= primary.reads_at_s:
            primary.is_waiting = bool(primary.files.waits_for)
        if primary.host.disk.is_broken or not self.works(primary):
            return
        primary.change(wal=(*primary.files.wal, self.new_record()))
        self.committed_ms[primary.files.wal[-1]] = primary.host.clock.now_ms()
        wal = primary.files.wal
        if primary.is_waiting:
            wal = wal[: primary.flushed(primary.files.waits_for, self.now_s) or 0]
        self.acknowledge(primary, wal)


def extends(wal: Wal, earlier: Wal) -> bool:
    """Return True if `wal` begins with `earlier`. Records are unique, so the last one tells."""
    return len(wal) >= len(earlier) and (not earlier or wal[len(earlier) - 1] == earlier[-1])


def data_mount(launch: Launch) -> MountSpec:
    """Return the mount that has the data directory of the task's server."""
    return next((one for one in launch.mounts if one.target == PGDATA), launch.mounts[0])


class _Exec:
    """The commands that an agent runs in a task's container."""

    def __init__(self, world: Servers, host: Host, task: Task) -> None:
        self._world, self._host, self._task = world, host, task

    async def _run(self, longest_s: float = 0.05) -> Launch:
        """Let some time pass, and return the container unless a fault is in the way."""
        await asyncio.sleep(longest_s * self._host.rng.random() ** 3)
        attempt = self._host.running().get(self._task.id)
        if self._host.tasks.engine_down or attempt is None:
            raise VolumeFailed(FailureCode.ENGINE, "the container does not answer")
        return attempt.launch

    async def _write(self, longest_s: float = 0.05) -> Launch:
        launch = await self._run(longest_s)
        if self._host.disk.is_broken:
            raise VolumeFailed(FailureCode.REPLICATION, "No space left on device")
        return launch


class FakePrimary(_Exec):
    """A simulated implementation of cube.postgres.core.interface.Primary."""

    _process: Process | None = None

    async def open(self) -> bool:
        self._process = self._world.process_in(await self._run(0.5))
        return self._process is not None

    async def _server(self, *, writes: bool = False) -> Process:
        await (self._write() if writes else self._run())
        if self._process is None or not self._process.is_alive:
            raise VolumeFailed(FailureCode.REPLICATION, "the server has closed the connection")
        fault = self._world.fault_of(self._process)
        if fault in (ServerFault.DOWN, ServerFault.RECOVERING):
            raise VolumeFailed(FailureCode.NOT_POSTGRES, "the database system is in recovery mode")
        if fault is ServerFault.HUNG and writes:
            raise VolumeFailed(FailureCode.REPLICATION, "a command timed out")
        return self._process

    async def inspect(self) -> Server:
        process = await self._server()
        waits_for, directory = process.files.waits_for, data_mount(process.launch).target
        return server(synchronous_standby_names=waits_for, data_directory=directory)

    async def prepare(self, password: str) -> None:
        if (await self._server()).files.password == password:
            return
        process = await self._server(writes=True)
        if self._host.name in self._world.breaking:
            raise VolumeFailed(FailureCode.REPLICATION, "a statement has failed")
        process.change(password=password)

    async def replication(self, name: str) -> Replication:
        process = await self._server()
        files, flushed = process.files, process.flushed(name, self._world.now_s)
        is_there = flushed is not None
        is_synchronous = is_there and files.waits_for == name
        return Replication(
            files.waits_for, len(files.wal), flushed, flushed or 0, is_there, is_synchronous
        )

    async def wait_for(self, name: str) -> None:
        process, rng = await self._server(writes=True), self._host.rng
        self._world.on_step("joining" if name else "leaving", process.volume)
        process.change(waits_for=name)
        # A checkpointer that is busy flushing reads the setting much later.
        delay_s = rng.uniform(0, 15 if name and rng.random() < 0.3 else 0.3)
        process.reads_at_s = self._world.now_s + delay_s

    async def stop_waiting(self) -> None:
        await self.wait_for("")

    async def checkpoint(self) -> None:
        process = await self._server()
        await asyncio.sleep(max(0.0, process.reads_at_s - self._world.now_s))
        await self._server()
        process.is_waiting = bool(process.files.waits_for)
        self._world.on_checkpoint(process)

    async def restore_slot(self, name: str) -> None:
        process = await self._server()
        process.change(slots=process.files.slots | {name})

    async def drop_slots(self, kept: str) -> None:
        process = await self._server()
        process.change(slots=process.files.slots & {kept})

    async def undo_preparation(self) -> None:
        (await self._server(writes=True)).change(password="")

    async def close(self) -> None:
        self._process = None


class FakeProbe(_Exec):
    """A simulated implementation of cube.postgres.core.interface.Probe."""

    async def examine(self, *, pings: bool, timeout_s: float | None = None) -> Reading | None:
        try:
            process = self._world.process_in(await self._run())
        except VolumeFailed:
            return None
        if self._host.disk.is_broken:
            return Reading(ServerFault.NO_SPACE)
        return Reading(self._world.fault_of(process) if process else ServerFault.DOWN)

    async def aclose(self) -> None: ...


class FakeReplica(_Exec):
    """A simulated implementation of cube.postgres.core.interface.Replica."""

    def __init__(self, world: Servers, host: Host, task: Task, login: tuple[str, str]) -> None:
        super().__init__(world, host, task)
        self._login = login

    def _data(self, launch: Launch) -> Data:
        return self._world.data_in(self._host, launch)

    def _primary(self, launch: Launch) -> Process:
        primary = self._world.primary_for(self._host, launch, self._login[1])
        is_breaking = self._host.name in self._world.breaking
        if primary is None or (is_breaking and self._host.rng.random() < BREAK_CHANCE):
            raise VolumeFailed(FailureCode.REPLICATION, "cannot connect to the primary")
        return primary

    def _stop(self, launch: Launch) -> None:
        if process := self._world.process_in(launch):
            process.is_stopped = True
            if primary := self._world.primary_for(self._host, launch, self._login[1]):
                primary.senders.pop(self._login[0], None)

    def _start(self, launch: Launch) -> bool:
        if self._world.process_in(launch) is None and not self._host.disk.is_broken:
            self._world.start(Process(self._host, launch, self._data(launch), self._login))
        return self._world.process_in(launch) is not None

    async def follow(self, *, asks_primary: bool) -> Following:
        launch = await self._run(0.5)
        if (files := self._data(launch).database) is None:
            return Following.EMPTY
        if not files.is_standby:
            return Following.PROMOTED
        condition = Following.IDLE if self._start(launch) else Following.STOPPED
        if not asks_primary:
            return condition
        primary, name = self._primary(await self._run(0.5)), self._login[0]
        waits_for = primary.files.waits_for
        self._change(launch, waits_for=waits_for)
        if name not in primary.files.slots:
            return Following.LOST
        is_active = primary.flushed(name, self._world.now_s) is not None
        return Following.STREAMING if is_active else condition

    async def last_error(self) -> str:
        return "PANIC: the disk is broken"

    def _change(self, launch: Launch, **changes: Any) -> None:
        data = self._data(launch)
        if data.database is None:
            raise VolumeFailed(FailureCode.REPLICATION, "a refill has erased the copy")
        data.database = dataclasses.replace(data.database, **changes)

    async def reserve(self) -> Source:
        launch = await self._run(0.5)
        primary = self._primary(launch)
        self._stop(launch)
        primary.change(slots=primary.files.slots | {self._login[0]})
        files = primary.files
        return Source(str(files.major), files.timeline, dict(files.forks), "", 1 << 20)

    async def old_copy(self) -> OldCopy | None:
        if (files := self._data(await self._run()).database) is None:
            return None
        return OldCopy(str(files.major), files.is_shut_down, files.timeline, len(files.wal) - 1, "")

    async def _overwrite(self) -> Data:
        launch = await self._write()
        self._world.check_expendable(self._host, data := self._data(launch))
        data.is_whole, data.database = False, None
        return data

    async def _fetch(self, data: Data, how: str) -> None:
        primary = self._primary(await self._write())
        self._world.on_step(f"being {how}", primary.volume)
        files = dataclasses.replace(primary.files, slots=frozenset())
        self._primary(await self._write(10.0))
        data.lineage, data.database, data.is_whole = primary.data.lineage, files, True
        self._world.cluster.counts[f"standby: {how}"] += 1

    async def rewind(self, copy: OldCopy, source: Source) -> bool:
        try:
            await self._fetch(await self._overwrite(), "rewound")
        except VolumeFailed:
            return False
        return True

    async def erase(self) -> None:
        await self._overwrite()

    async def seed(
        self, rate_bytes_per_s: int, on_percent: Callable[[int], Awaitable[None]]
    ) -> None:
        data = self._data(await self._write())
        await on_percent(50)
        await self._fetch(data, "seeded")

    async def finish_fill(self) -> None:
        self._change(await self._write(), is_standby=True, slots=frozenset())

    async def has_unlogged_tables(self) -> bool:
        await self._run()
        return False

    async def lacks_files(self) -> bool:
        return False

    async def promote(self) -> None:
        self._world.on_step("promoting", data_mount(await self._run()).source)
        launch = await self._write(2.0)
        if (files := self._data(launch).database) is None:
            raise VolumeFailed(FailureCode.REPLICATION, "the standby's copy is empty")
        if files.is_standby:
            self._stop(launch)
            forks = (*files.forks, (files.timeline, len(files.wal)))
            self._change(launch, is_standby=False, timeline=files.timeline + 1, forks=forks)
            self._change(launch, wal=(*files.wal, self._world.new_record()), is_shut_down=True)
        self._change(await self._write(2.0), waits_for="")
