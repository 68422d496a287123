"""The programs in the project's containers, and an engine that has their volumes."""

import dataclasses
import functools
import hashlib
from collections.abc import Callable, Collection

from cube.model.diagnostics.refusals import VOLUME_MISSING
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.images.references import digest_in
from cube.model.job import MountType
from cube.model.launch import Launch
from cube.model.lifecycle import NodeStatus
from cube.model.storage import operations
from cube.model.storage.copy_names import is_test_copy, is_test_volume
from cube.model.storage.operations import Contents
from cube.ports.volumes import AnonymousVolume, FoundVolume
from tests.fakes.driver import FakeAttempt
from tests.simulation.cluster import Cluster
from tests.simulation.host import Driver, Host
from tests.simulation.postgres_servers import PGDATA, Process, Servers, Wal
from tests.simulation.volumes import Data, DataDirectory
from tests.simulation.year.builds import release_of
from tests.simulation.year.ledger import Ledger
from tests.simulation.year.project import (
    BUILT_IMAGE,
    DATA_AT,
    DATABASES,
    GUEST,
    MYSQL_DATA,
    STAGING,
    Project,
)

STEP_MS = 1_000  # each program takes one step in this time
NEEDLESS_STEPS_MAX = 20  # a lease that Cube has not ended by then would soon stop its task
RUN_STEPS = 3  # the length of a scheduled run
STALE_STEPS_MAX = 10  # how long Cube may take to stop a service whose data has gone back in time


def volumes_at(launch: Launch) -> dict[str, str]:
    """Return the Docker volume at each path of the task's container."""
    found = {
        mount.target: launch.copy_of(mount.source).engine_name
        for mount in launch.mounts
        if mount.type is MountType.VOLUME
    }
    if launch.image.startswith("mariadb"):
        found.setdefault(MYSQL_DATA, hashlib.sha256(launch.task_id.encode()).hexdigest())
    return found


def tag_of(image: str) -> int:
    """Return the major version that a database's image has."""
    return int(image.partition(":")[2])


@dataclasses.dataclass
class Program:
    """The main process of a container."""

    host: Host
    launch: Launch
    started_s: float
    steps: int = 0
    exit_code: int = 0  # once it has finished
    stale_steps: int = 0  # how long it has been using a database that lacks its migration
    needless_steps: int = 0  # how long it has had a lease although no failover is possible


class Machines(Servers):
    """The disks and the running programs of all hosts."""

    tick_s = STEP_MS / 1000
    flush_chance = 1.0

    def __init__(self, cluster: Cluster, violate: Callable[[str], None]) -> None:
        super().__init__(cluster)
        self.violate = violate
        self.ledger = Ledger(cluster, self.on, violate)
        self.new_record = self.ledger.new_record
        self.registry: dict[str, str] = {}  # the digest of each image
        self.revisions: list[Project] = []  # of the compose file
        self.served_s: dict[str, float] = {}  # when each service last reached both databases
        self._started_s: dict[tuple[TaskId, int], float] = {}
        self._schema_changes: dict[str, int] = {}  # the migration that each database is to apply

    def driver(self, host: Host, on_event: Callable[[str, Launch], None]) -> Driver:
        return Engine(self, host, on_event)

    def in_use(self, host: Host) -> dict[str, Data]:
        launches = (attempt.launch for attempt in host.running().values())
        names = (name for launch in launches for name in volumes_at(launch).values())
        return {name: self.on(host)[name] for name in names if name in self.on(host)}

    def check_expendable(self, host: Host, data: Data) -> None:
        self.ledger.on_destroyed(host, data)

    def on_task(self, host: Host, event: str, launch: Launch) -> None:
        if is_test_copy(launch.job):
            self._check_copy(host, launch)
            return
        if event != "started":
            if not launch.entrypoint:
                self.shut_down(launch)
            return
        self._started_s[launch.task_id, launch.attempt] = self.now_s
        self._check_image(launch)
        for mount in launch.mounts if launch.job not in ("shop", GUEST["name"]) else ():
            if mount.source.startswith("shop_"):
                self.violate(f"{launch.task_name} mounts {mount.source}, which is not its own")
        for path, engine_name in volumes_at(launch).items():
            data = self.on(host).setdefault(engine_name, Data())
            if not launch.entrypoint:  # Cube's own tasks replace it, and run no program
                self._open(host, launch, path, data)

    def _check_copy(self, host: Host, launch: Launch) -> None:
        """Require that a restore test has only whole copies of its own, and no ports or lease."""
        self.cluster.counts["checked: a task of a restore test"] += 1
        if launch.ports or launch.lease:
            self.violate(f"{launch.task_name} has a port or a lease")
        for mount in launch.mounts:
            data = self.on(host).get(launch.copy_of(mount.source).engine_name)
            if not is_test_volume(mount.source) or (data and data.lineage and not data.is_whole):
                self.violate(f"{launch.task_name} mounts {mount.source}, which is no whole copy")

    def _check_image(self, launch: Launch) -> None:
        """Require that a task has the release which the team built for its revision of the file."""
        state = self.cluster.watch.state
        task = state.tasks.get(launch.task_id)
        job = state.job_named("shop")
        if launch.job != "shop" or launch.image != BUILT_IMAGE or task is None or job is None:
            return
        if (spec := job.spec_of(task.version)) is not None:
            revision = int(spec.groups["clean"].command[-1].removeprefix("revision-"))
            if (found := release_of(launch)) != (wanted := self.revisions[revision].release):
                self.violate(f"{launch.task_name} runs release {found} instead of {wanted}")

    def _open(self, host: Host, launch: Launch, path: str, data: Data) -> None:
        name = DATA_AT.get(path, path)
        if not data.lineage:
            data.lineage = name
            data.is_whole = True
            data.writes = 1
            data.database = DataDirectory(major=tag_of(launch.image)) if path == PGDATA else None
        if not data.is_whole or (data.database and data.database.is_standby):
            self.violate(f"{launch.task_name} starts on an unfinished copy of {name}")
        elif data.database:
            if data.database.major != tag_of(launch.image):
                self.violate(f"{launch.image} starts on the data of version {data.database.major}")
            self.start(Process(host, launch, data, acknowledged=len(data.database.wal)))

    def acknowledge(self, primary: Process, wal: Wal) -> None:
        launch = primary.launch
        self._note_migration("tables", primary.files.wal[-1])
        if len(wal) > primary.acknowledged:
            primary.acknowledged = len(wal)
            started_s = self._started_s[launch.task_id, launch.attempt]
            self.ledger.acknowledge(primary.host, volumes_at(launch)[PGDATA], wal, started_s)

    def _note_migration(self, name: str, record: int) -> None:
        if release := self._schema_changes.pop(name, 0):
            self.ledger.migrations.setdefault(name, {})[record] = release

    # Programs

    def program(self, host: Host, launch: Launch) -> Program:
        """Return the main process of a container that has just started."""
        return Program(host, launch, self.now_s)

    def step(self, program: Program) -> bool:
        """Let the program work for a moment, and return True if it has finished."""
        if program.launch.job == STAGING or is_test_copy(program.launch.job):
            return False
        program.steps += 1
        self._check_lease(program)
        service = program.launch.group
        for path, engine_name in volumes_at(program.launch).items():
            if path != PGDATA and not program.host.disk.is_broken:
                self._write_file(program, engine_name)
        if service == "migrate":
            return self._migrate(program)
        if service in ("web", "worker"):
            self._serve(program)
        if is_finished := service in ("clean", "nightly") and program.steps >= RUN_STEPS:
            self.served_s[service] = self.now_s
        return is_finished

    def _check_lease(self, program: Program) -> None:
        """Require that no lease can stop the program while its data could not fail over."""
        host = program.host
        guard = host.guards.get(program.launch.task_id)
        is_needless = guard is not None and guard.watch and self._rules_out_failover(host)
        program.needless_steps = program.needless_steps + 1 if is_needless else 0
        if program.needless_steps == NEEDLESS_STEPS_MAX:
            self.violate(f"{program.launch.task_name} has a lease while no failover is possible")

    def _rules_out_failover(self, host: Host) -> bool:
        """Return True if the log shows that no failover is possible, and the host can know that."""
        if len(self.cluster.busy) > 1 or not self._is_in_order(host):
            return False
        state = self.cluster.watch.state
        up = {node.id for node in state.nodes.values() if node.status is not NodeStatus.DOWN}
        own = (standby for standby in state.storage.standbys if standby.source == host.node_id)
        holders = {standby.copy.node_id for standby in own if standby.copy}
        return len(up | {host.node_id}) < 3 or holders.isdisjoint(up)

    def _write_file(self, program: Program, engine_name: str) -> None:
        data = self.on(program.host)[engine_name]
        data.records += (self.new_record(),)
        self._note_migration(data.lineage, data.records[-1])
        self.ledger.acknowledge(program.host, engine_name, data.records, program.started_s)

    def _reachable(self, host: Host) -> list[str]:
        """Return the databases that answer a program on the host."""
        return [
            name
            for name in DATABASES
            if (current := self.ledger.current.get(name))
            if self.now_s - current.written_s <= self.tick_s
            if (host.name, current.host.name) not in self.cluster.network.cut
            if (current.host.name, host.name) not in self.cluster.network.cut
        ]

    def _migrate(self, program: Program) -> bool:
        release = release_of(program.launch)
        reachable = self._reachable(program.host)
        behind = [name for name in reachable if self.ledger.schema(name) < release]
        self._schema_changes |= dict.fromkeys(behind, release)
        return len(reachable) == len(DATABASES) and not behind

    def _serve(self, program: Program) -> None:
        launch = program.launch
        reachable = self._reachable(program.host)
        if len(reachable) == len(DATABASES):
            self.served_s[launch.group] = self.now_s
        behind = [name for name in reachable if self.ledger.schema(name) < release_of(launch)]
        # Cube cannot stop a task on a host that is out of order.
        is_stale = behind and self._is_in_order(program.host)
        program.stale_steps = program.stale_steps + 1 if is_stale else 0
        if program.stale_steps == STALE_STEPS_MAX:
            cause = self.ledger.why_unmigrated(behind[0], release_of(launch))
            self.violate(
                f"{cause}, release {release_of(launch)} runs on {behind[0]} from before its migration"
            )

    def _is_in_order(self, host: Host) -> bool:
        network = self.cluster.network
        is_connected = not (network.cut or network.late or network.stalled)
        is_working = not (host.tasks.engine_down or host.disk.is_broken)
        return is_connected and is_working and host.name not in self.cluster.busy


class Engine(Driver):
    """A driver that runs the programs, with the port for volumes."""

    def __init__(
        self, machines: Machines, host: Host, on_event: Callable[[str, Launch], None]
    ) -> None:
        super().__init__(host, on_event)
        self.machines = machines
        self.host = host
        self._disk = machines.on(host)
        host.tasks.digests = machines.registry

    async def _misbehave(self, launch: Launch, step: str) -> None:
        await super()._misbehave(launch, step)
        for name, copy in launch.volume_copies.items() if step == "START" else ():
            expected = max(copy.expected, Contents.EMPTY if copy.must_exist else Contents.ABSENT)
            if self._look_into(copy.engine_name).contents < expected:
                raise DriverFailed(VOLUME_MISSING, f"{name} has no data", transient=False)

    async def digest_of(self, image: str, login: str, *, is_anonymous: bool = False) -> str:
        """Look an image up in a registry, which keeps the digests that a tag has had."""
        return digest_in(image) or await super().digest_of(image, login)

    def _run(self, launch: Launch) -> FakeAttempt:
        attempt = super()._run(launch)
        if not launch.entrypoint:
            program = self.machines.program(self.host, launch)
            self._later(attempt, STEP_MS, functools.partial(self._step, attempt, program))
        return attempt

    def _step(self, attempt: FakeAttempt, program: Program) -> None:
        if self.machines.step(program):
            self._end(attempt.launch.task_id, program.exit_code, False)
        else:
            attempt.timers[:] = [one for one in attempt.timers if one.when() > self._engine.time()]
            self._later(attempt, STEP_MS, functools.partial(self._step, attempt, program))

    def _look_into(self, engine_name: str) -> FoundVolume:
        if (data := self._disk.get(engine_name)) is None:
            return FoundVolume(Contents.ABSENT)
        databases = (operations.DataDirectory("", data.database.major),) if data.database else ()
        return FoundVolume(Contents.FILLED if data.lineage else Contents.EMPTY, "", databases)

    def _launches(self, task_ids: Collection[TaskId]) -> list[Launch]:
        self._check_engine()
        return [attempt.launch for attempt in map(self._attempt, sorted(task_ids)) if attempt]

    async def volume_names(self) -> list[str]:
        self._check_engine()
        return sorted(self._disk)

    async def remove_volume(self, name: str, app: str = "") -> bool:
        self._check_engine()
        if name in self.machines.in_use(self.host):
            raise DriverFailed("volume_in_use", f"{name} is in use", transient=False)
        if (data := self._disk.pop(name, None)) is not None:
            self.machines.check_expendable(self.host, data)
        return data is not None

    async def anonymous_volumes(
        self, task_ids: Collection[TaskId]
    ) -> dict[TaskId, list[AnonymousVolume]]:
        return {
            launch.task_id: [
                AnonymousVolume(path, engine_name, is_written=True)
                for path, engine_name in volumes_at(launch).items()
                if all(mount.target != path for mount in launch.mounts)
            ]
            for launch in self._launches(task_ids)
        }

    async def volume_paths(self, task_ids: Collection[TaskId]) -> dict[TaskId, set[str]]:
        return {launch.task_id: set(volumes_at(launch)) for launch in self._launches(task_ids)}

    async def volume_contents(self, names: Collection[str]) -> dict[str, FoundVolume]:
        self._check_engine()
        return {name: self._look_into(name) for name in names}

    async def unchanged_volumes(self, names: Collection[str]) -> set[str]:
        return set()
