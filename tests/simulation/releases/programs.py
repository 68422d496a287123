"""The programs of project.py in simulated containers, and the visitors of the site."""

import asyncio
import dataclasses
import enum
import hashlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast
from urllib.parse import urlsplit

from msgspec.structs import replace

from cube.model.ids import TaskId
from cube.model.images.references import pinned
from cube.model.launch import ExecResult, Launch
from cube.network.core.plan import Planner
from cube.network.core.values import NodeNetwork
from cube.ports.traffic import Listener, Traffic
from tests.simulation.cluster import Cluster
from tests.simulation.host import Driver, Host, wall_ms
from tests.simulation.postgres_servers import Process
from tests.simulation.releases.project import (
    CHECK_RETRIES,
    IMAGES,
    NAME,
    PORT,
    STATIC,
    UPGRADE_S,
    UPLOADS,
    App,
    Build,
)
from tests.simulation.volumes import Data
from tests.simulation.year.adapters import Shell, World
from tests.simulation.year.builds import release_of
from tests.simulation.year.engine import Engine, Program, volumes_at
from tests.simulation.year.ledger import records_of

# A program takes one step a second.
DATABASE_START_STEPS = 4
WEB_START_STEPS = 2
ONE_SHOT_STEPS = 2  # it connects, and then does its work
PULL_S = 5.0
UNHEALTHY_S = CHECK_RETRIES * 3  # at the longest interval of a check
REFUSED = "connection refused"


class Trouble(enum.StrEnum):
    """The reason why a request or a program fails."""

    SILENCE = "nothing answers"
    NO_DATABASE = "cannot reach the database"
    WRONG_PASSWORD = "password authentication failed"
    OLD_SCHEMA = "a table does not exist"
    NEWER_SCHEMA = "cannot locate the database's revision"
    BAD_DATA = "duplicate key value"
    BUG = "the program has a bug"


Answer = int | Trouble  # the number of the release that has answered, if one has


class Visit(NamedTuple):
    at_s: float
    answers: frozenset[Answer]  # of every task that the request could have reached


@dataclasses.dataclass(eq=False)
class Run(Program):
    """One start of a container of the project."""

    service: str = ""  # "db", "files", or the argument of `shop`
    app: App | None = None
    digest: str = ""
    started_ms: int = 0  # on the calendar
    ready_s: float | None = None  # when it began to listen, or completed
    ended_s: float | None = None
    trouble: Trouble | None = None  # why it has failed
    connection: Run | None = None  # to the database
    found_schema: int = 0  # of a migration, when it connected
    check: tuple[str, ...] = ()  # the last health check
    failing_since_s: float | None = None
    unhealthy_s: list[float] = dataclasses.field(default_factory=list)  # its long-failing checks
    writes: int = 0

    @property
    def is_running(self) -> bool:
        attempt = self.host.running().get(self.launch.task_id)
        return attempt is not None and attempt.launch is self.launch

    @property
    def is_listening(self) -> bool:
        return self.ready_s is not None and self.is_running

    @property
    def password(self) -> str:
        env = self.launch.env
        return env.get("POSTGRES_PASSWORD") or urlsplit(env["DATABASE_URL"]).password or ""

    def log(self, line: str) -> None:
        host = self.host
        now_ms = host.clock.now_ms()
        host.tasks.write(host.node_id, self.launch.task_id, "stderr", f"{line}\n", now_ms)


class Shop(World):
    """The hosts with the project's programs. `visits` gets an entry every second."""

    def __init__(self, cluster: Cluster, violate: Callable[[str], None]) -> None:
        super().__init__(cluster, violate)
        self.apps: dict[int, App] = {}
        self.repaired: set[App] = set()
        self.upgraded: set[App] = set()  # the slow builds that have finished with the uploads
        self.runs: list[Run] = []
        self.visits: list[Visit] = []
        self.written_s: dict[str, float] = {}  # by Docker volume
        self._values: dict[str, dict[int, Any]] = {}  # what each record has stored, by key
        self._planners: dict[str, Planner] = {}
        self._networks: dict[str, NodeNetwork | None] = {}

    def driver(self, host: Host, on_event: Callable[[str, Launch], None]) -> Driver:
        return ShopEngine(self, host, on_event)

    def publish(self, image: str, edition: int) -> None:
        self.registry[image] = digest_of(image, edition)

    def running(self, service: str = "") -> list[Run]:
        live = (run for run in self.runs if run.ended_s is None and run.is_running)
        return [run for run in live if service in ("", run.service)]

    # Data

    def value(self, data: Data, key: str) -> Any:
        """Return what was last stored in this copy of a volume, or None."""
        records = records_of(data)
        stored = reversed(self._values.get(key, {}).items())
        return next((value for record, value in stored if record in records), None)

    def commit(self, server: Process, key: str, value: object) -> None:
        record = self.new_record()
        self._values.setdefault(key, {})[record] = value
        self.committed_ms[record] = server.host.clock.now_ms()
        server.change(wal=(*server.files.wal, record))

    def server_of(self, database: Run) -> Process:
        server = self.process_in(database.launch)
        assert server is not None
        return server

    def schema_of(self, database: Run) -> int:
        return self.value(self.server_of(database).data, "schema") or 0

    def accepts_only(self, database: Run, password: str) -> bool:
        data = self.server_of(database).data
        return self.value(data, "password") == password and not self.value(data, "admitted")

    def static_files_of(self, run: Run) -> int | None:
        """Return the number of the release whose files the container sees."""
        return cast("int | None", self.value(self._static(run), "static"))

    def _static(self, run: Run) -> Data:
        return self.on(run.host)[volumes_at(run.launch)[STATIC]]

    # The network

    def _behind(self, host: Host, group: str) -> Iterator[Run]:
        """Yield the listening programs to which the host's rules send a service's connections."""
        if agent := self.cluster.agents.get(host.name):
            planner = self._planners.setdefault(host.name, Planner(host.node_id))
            self._networks[host.name] = planner.plan(agent.feed.state)
        network = self._networks.get(host.name)
        addresses = {
            endpoint.address
            for service in (network.services if network else ())
            if (service.job, service.group) == (NAME, group)
            for endpoint in service.endpoints
        }
        for run in self.running():
            if run.is_listening and run.launch.network and run.launch.network.address in addresses:
                yield run

    def _connect(self, client: Run) -> Trouble | None:
        """Log in to the database, unless the client is still connected."""
        if client.connection and client.connection.is_running:
            return None
        if (database := next(self._behind(client.host, "db"), None)) is None:
            return Trouble.NO_DATABASE
        data = self.server_of(database).data
        is_admitted = client.launch.task_id in (self.value(data, "admitted") or ())
        if client.password != self.value(data, "password") and not is_admitted:
            return Trouble.WRONG_PASSWORD
        client.connection = database
        return None

    def on_tick(self) -> None:
        if names := sorted(self.cluster.agents):
            entry = self.cluster.hosts[names[len(self.visits) % len(names)]]
            answers = frozenset(map(self._answer, self._behind(entry, "web")))
            self.visits.append(Visit(self.now_s, answers or frozenset({Trouble.SILENCE})))

    def _answer(self, web: Run) -> Answer:
        if trouble := self._connect(web):
            return trouble
        assert web.app and web.connection
        if self.schema_of(web.connection) < web.app.schema:
            return Trouble.OLD_SCHEMA
        self._write_uploads(web)
        return web.app.number

    def _write_uploads(self, web: Run) -> None:
        if engine_name := volumes_at(web.launch).get(UPLOADS):
            self._write_file(web, engine_name)
            self.written_s[engine_name] = self.now_s
            web.writes += 1

    # Programs

    def _check_image(self, launch: Launch) -> None: ...

    def on_task(self, host: Host, event: str, launch: Launch) -> None:
        for run in self.running() if event != "started" else ():
            if run.launch is launch:
                run.ended_s = self.now_s
        super().on_task(host, event, launch)

    def program(self, host: Host, launch: Launch) -> Run:
        run = Run(
            host, launch, self.now_s, service=launch.group, started_ms=wall_ms(self.cluster.time)
        )
        run.digest = host.tasks.images.find(pinned(launch.image, launch.image_digest)) or ""
        if launch.image.startswith(IMAGES.app):
            run.service = launch.command[1]
            run.app = self.apps[release_of(launch)]
        elif launch.group == "db" and not self.value(self.server_of(run).data, "password"):
            self.commit(self.server_of(run), "password", run.password)
        self.runs.append(run)
        run.log("starting")
        return run

    def step(self, program: Program) -> bool:
        run = cast("Run", program)
        run.steps += 1
        if run.app is None:
            self._listen_after(run, DATABASE_START_STEPS if run.service == "db" else 1)
        elif run.service == "serve":
            self._run_web(run, run.app)
        else:
            run.trouble = self._run_one_shot(run, run.app)
            if run.trouble is None and run.steps == ONE_SHOT_STEPS:
                run.ready_s = self.now_s
                return True
        if run.trouble:
            run.exit_code = 1
            run.log(run.trouble)
        return run.trouble is not None

    def _listen_after(self, run: Run, steps: int) -> None:
        if run.ready_s is None and run.steps >= steps:
            run.ready_s = self.now_s

    def is_upgrading(self, run: Run) -> bool:
        is_slow = run.app is not None and run.app.build is Build.UPGRADES_SLOWLY
        return is_slow and run.service == "serve" and run.app not in self.upgraded

    def _run_web(self, run: Run, app: App) -> None:
        if app.build is Build.CRASHES:
            run.trouble = Trouble.BUG
        elif self.is_upgrading(run):
            self._write_uploads(run)
            if run.steps >= UPGRADE_S:
                self.upgraded.add(app)
        elif app.build is not Build.NEVER_ANSWERS:
            self._listen_after(run, WEB_START_STEPS)

    def _run_one_shot(self, run: Run, app: App) -> Trouble | None:
        if run.service == "collectstatic":
            record = self.new_record()
            self._values.setdefault("static", {})[record] = app.number
            self._static(run).records += (record,)
            return None
        if run.connection and not run.connection.is_running:
            return Trouble.NO_DATABASE
        if trouble := self._connect(run):
            return trouble
        assert run.connection
        stumbles = (
            Build.HOOK_NEEDS_REPAIR if run.service == "hook" else Build.MIGRATION_NEEDS_REPAIR
        )
        if app.build is stumbles and app not in self.repaired:
            return Trouble.BAD_DATA
        if run.service == "migrate" and run.steps == 1:
            run.found_schema = self.schema_of(run.connection)
            if run.found_schema > app.schema and app.refuses_newer_schema:
                return Trouble.NEWER_SCHEMA
            if run.found_schema < app.schema:
                self.commit(self.server_of(run.connection), "schema", app.schema)
        return None


class Upkeep:
    """A simulated cube.postgres.core.interface.Upkeep."""

    def __init__(self, shell: Shell) -> None:
        machines, _, self._task = shell.place
        self._shop = cast("Shop", machines)

    async def _database(self) -> Run | None:
        await asyncio.sleep(0.3)
        runs = (run for run in self._shop.running("db") if run.launch.task_id == self._task.id)
        return next((run for run in runs if run.is_listening), None)

    async def set_password(self, wanted: Any) -> object:
        # Imported late, so that the judge also runs on releases that lack it.
        from cube.model.servers import PasswordStatus

        if (database := await self._database()) is None:
            return None
        server = self._shop.server_of(database)
        self._shop.commit(server, "password", wanted.password)
        self._shop.commit(server, "admitted", {client.task_id for client in wanted.clients})
        return PasswordStatus.SET

    async def stale_collations(self) -> tuple[str, ...] | None:
        return () if await self._database() else None


class _Meter(NamedTuple):
    """A simulated cube.ports.traffic.TrafficMeter. Requests take no time, so none is ever open."""

    run: Run | None

    async def listeners(self) -> tuple[Listener, ...]:
        if self.run is None or not self.run.is_listening:
            return ()
        return (Listener("0.0.0.0", {"serve": PORT, "db": 5432}.get(self.run.service, 80)),)

    async def read(self) -> Traffic:
        ports = frozenset(listener.port for listener in await self.listeners())
        return Traffic(bool(ports), 0, ports=ports)


class ShopEngine(Engine):
    """An engine whose pulls take time, and which can look into the programs."""

    machines: Shop

    def _run_of(self, task_id: TaskId) -> Run | None:
        return next((run for run in self.machines.running() if run.launch.task_id == task_id), None)

    async def prepare(self, launch: Launch) -> str:
        local = self.host.tasks.images.find(pinned(launch.image, launch.image_digest))
        if local is None:
            await asyncio.sleep(PULL_S)
        elif launch.docker.pull != "always":  # a tag that is here is not looked up again
            launch = replace(launch, image_digest=local)
        return await super().prepare(launch)

    async def execute(
        self, task_id: TaskId, attempt: int, argv: tuple[str, ...], timeout_ms: int
    ) -> ExecResult:
        result = await super().execute(task_id, attempt, argv, timeout_ms)
        run = self._run_of(task_id)
        if run is None or argv[0] not in ("shop", "pg_isready"):
            return result
        run.check = argv
        if run.is_listening and (run.service == "db" or argv[-1] == str(PORT)):
            run.failing_since_s = None
            return result
        now_s = self.machines.now_s
        run.failing_since_s = run.failing_since_s or now_s
        if now_s >= run.failing_since_s + UNHEALTHY_S:
            run.unhealthy_s.append(now_s)
        return ExecResult(1, REFUSED.encode())

    async def traffic_meter(self, task_id: TaskId, attempt: int) -> _Meter:
        return _Meter(self._run_of(task_id))

    async def written_bytes(self, task_id: TaskId, attempt: int) -> int | None:
        run = self._run_of(task_id)
        return None if run is None else 4096 * (run.steps if run.service == "db" else run.writes)

    async def has_changed_data(self, task_id: TaskId, attempt: int, within_ms: int) -> bool | None:
        if (run := self._run_of(task_id)) is None:
            return None
        since_s = self.machines.now_s - within_ms / 1000
        names = volumes_at(run.launch).values()
        times_s = (self.machines.written_s.get(name, 0.0) for name in names)
        return run.service == "db" or any(at_s >= since_s for at_s in times_s)


def digest_of(image: str, edition: int) -> str:
    """Return the digest that a tag has after it has moved `edition` times."""
    return f"sha256:{hashlib.sha256(f'{image}/{edition}'.encode()).hexdigest()}"
