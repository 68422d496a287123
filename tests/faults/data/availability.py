"""Give Docker Compose and Cube the same ordinary events, and record what a client sees.

The observer has a host of its own. It sends requests to every service's published port on both
sides, receives Cube's notifications, and reads the problems that `cube status` shows. Each time a
service starts, it asks the observer what to do first, which is how both sides crash equally often
or start equally slowly. tests/faults/data/comparison.py judges the observations.
"""

import contextlib
import itertools
import json
import os
import random
import signal
import socketserver
import string
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from tests.e2e.harness import Json, wait_for
from tests.faults import observer
from tests.faults.data import histories
from tests.faults.data.comparison import Observed, Outages
from tests.faults.data.databases import connect
from tests.faults.data.histories import COMPOSE_HOST, CUBE_HOSTS, MOUNTS, READY, Record
from tests.faults.networked import SERVER, Networked, add_server, ask, empty_hosts
from tests.faults.networks import CLIENTS
from tests.faults.outages import FIRST_PORT, PROBE_TIMEOUT_S
from tests.support.servers.receivers import Inbox, webhook

EVENTS = (
    *("clean_exit", "crash_loop", "dependency_away", "slow_start", "slow_upgrade"),
    *("migration", "other_checkout", "engine_restart", "agent_pause", "host_pause"),
    *("full_disk_deploy", "full_disk_restart"),
)
SIDES = ("compose", "cube")
PROBE_INTERVAL_S, STATUS_INTERVAL_S = 0.2, 1
STEADY_S = 11  # Docker resets its restart delay after a run of ten seconds
LATE_ALARM_S = 5  # how long a notification may take to arrive
RECOVERY_S_MAX = 90  # a service that is down for longer is taken to need a person
# This is longer than three health checks of some services, and ends just after a check of others.
SLOW_START_S = 12
UPGRADE_S = 25  # long enough to be unhealthy for the ten seconds that Cube watches a new task
# Docker restarts a failing container for the seventh time after about 16 s, and for the eighth after
# about 30 s. A return close to either would leave it to chance which side has to wait.
AWAY_S = 23
AGENT_PAUSE_S, HOST_PAUSE_S = 25, 7.5
ORDERS_PORT = 7000
DISK_ALARM = "nearly full"
EXIT_SIGNAL, CRASH_SIGNAL = signal.SIGUSR1, signal.SIGUSR2
PROGRAM = f"""
tell() {{ echo $1 $NAME | nc -w 5 {CLIENTS} {ORDERS_PORT}; }}
crash() {{ tell crash; exit 1; }}
pause() {{ sleep $1 & wait $!; }}
trap 'exit 0' TERM USR1; trap crash USR2
[ ! -e /named/upgrading ] || crash
eval "$(tell start)"
[ -z "$DATABASE" ] || timeout 2 nc $DATABASE 80 -e true || crash
touch /{READY}; server 80 $REVISION abrupt & wait
"""
# Like Alembic, this fails if the schema is newer than the newest that it knows.
MIGRATION = "[ ! -e /schema/$((SCHEMA + 1)) ] && sleep 1 && touch /schema/$SCHEMA"
UPGRADE = f"touch /named/upgrading; pause {UPGRADE_S}; rm /named/upgrading"
_ENGINE = ("--no-live-restore", "--net", "stock")  # as Docker's packages install it


@dataclass
class Service(histories.Service):
    check_interval: str = ""
    needs_database: bool = False


DATABASE = Service("db", ["named"], check_interval="3s")
_SHAPES = (
    Service("app", ["named", "relative"], check_interval="3s", needs_database=True),
    Service("worker", [], needs_database=True),
    Service("wiki", ["relative"]),
    Service("api", [], check_interval="10s"),
    Service("store", ["named"]),
    Service("web", [], check_interval="30s"),
    Service("proxy", []),
)


def generate_services(count: int) -> list[histories.Service]:
    """Return a database and `count - 1` other services."""
    shapes = zip(range(1, count), itertools.cycle(_SHAPES))
    return [replace(DATABASE), *(replace(shape, name=f"{shape.name}{n}") for n, shape in shapes)]


def generate_events(seed: int, project: int, count: int) -> list[str]:
    """Deal events from shuffled decks, so that consecutive projects cover every kind."""
    rng = random.Random(seed)
    decks = (event for _ in itertools.count() for event in rng.sample(EVENTS, len(EVENTS)))
    return list(itertools.islice(decks, (project - 1) * count, project * count))


@dataclass
class Orders:
    """The shell commands for the services' next starts, and the crashes that they have reported.

    Both are keyed by side and service. Each start and crash is added to `story`.
    """

    story: list[str]
    waiting: dict[tuple[str, str], list[str]] = field(default_factory=lambda: defaultdict(list))
    crashed: set[tuple[str, str]] = field(default_factory=set)

    @contextlib.contextmanager
    def served(self, cluster: Networked) -> Iterator[None]:
        """Answer the services from the observer's host until the end of the block."""
        orders = self

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                what, name = self.rfile.readline().decode().split()
                is_compose = self.client_address[0] == cluster.network.address(COMPOSE_HOST)
                key = "compose" if is_compose else "cube", name
                orders.story.append(f"{time.strftime('%T')} {what} of {name} under {key[0]}")
                if what == "crash":
                    orders.crashed.add(key)
                elif orders.waiting[key]:
                    self.wfile.write(orders.waiting[key].pop(0).encode())

        class Server(socketserver.ThreadingTCPServer):
            allow_reuse_address = True
            request_queue_size = 64  # all services start at once

        with cluster.network.outside():
            server = Server((CLIENTS, ORDERS_PORT), Handler)
        with server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield
            finally:
                server.shutdown()


@dataclass
class Project(histories.Project):
    """A project whose services answer requests. Each event is a method with its name."""

    inbox: Inbox = field(default_factory=Inbox)
    _orders: Orders = field(init=False)
    _clients: dict[tuple[str, str], observer.Service] = field(default_factory=dict)
    _revisions: dict[tuple[str, str], int] = field(default_factory=dict)  # as last answered
    _problems: dict[str, str] = field(default_factory=dict)
    _undone: list[str] = field(default_factory=list)
    _checkout: int = 0
    _schema: int = 1

    def observe(self, events: Sequence[str]) -> Iterator[Observed]:
        """Yield the observations of each event. Stop early if Cube does not recover from one."""
        self._create_repositories()
        self._orders = Orders(self.story)
        with self._orders.served(self.cluster), self._watched():
            self._deploy()
            assert self._recover() and not self._undone, self._undone
            for number, event in enumerate(events):
                self._write(f"record{number}")
                self.story.append(f"{time.strftime('%T')} {event}")
                began_s, first_message = time.time(), len(self.inbox.messages)
                self._problems.clear()
                self._undone.clear()
                getattr(self, f"_{event}")()
                has_recovered = self._recover()
                lost = self._find_lost() if has_recovered else []
                yield self._observed(event, began_s, first_message, lost)
                if not has_recovered:
                    return

    # The events

    def _clean_exit(self) -> None:
        """Make services exit with 0 several times, as workers with a limit on their jobs do."""
        for service in self._choose_applications():
            runs_s = self.rng.choice(([2] * 4, [STEADY_S]))
            self._order(service, *(f"(sleep {run_s}; kill -USR1 $$) &" for run_s in runs_s))
            self._signal(service, EXIT_SIGNAL)

    def _crash_loop(self) -> None:
        for service in self._choose_applications():
            self._order(service, *["crash"] * self.rng.randint(2, 6))
            self._signal(service, CRASH_SIGNAL)

    def _dependency_away(self) -> None:
        """Crash the database, which recovers slowly. Its clients crash until it is back."""
        self._order(self.services[0], f"pause {AWAY_S}")
        for service in self._shaped():
            if service.name == DATABASE.name or service.needs_database:
                self._signal(service, CRASH_SIGNAL)

    def _slow_start(self) -> None:
        """Start services slowly, after a crash or in a deploy."""
        for service in self.services[1:]:
            self._order(service, f"pause {SLOW_START_S}")
            if self.rng.random() < 0.5:
                self._signal(service, CRASH_SIGNAL)
            else:
                service.revision += 1
        self._deploy()

    def _slow_upgrade(self) -> None:
        """Deploy versions that convert their data first. No version starts on half-converted data."""
        for service in self.services[1:]:
            if "named" in service.kinds:
                self._order(service, UPGRADE)
                service.revision += 1
        self._deploy()

    def _migration(self) -> None:
        """Deploy a release with a migration, and go back to the previous one without undoing it."""
        changed = [service for service in self._shaped() if service.needs_database]
        self._schema += 1
        for service in changed:
            service.revision += 1
        self._deploy()
        for service in changed:
            service.revision -= 1
        self._write_files()
        names = [service.name for service in changed]
        self._command(["up", "--detach", "--no-deps", *names], ["rollback", self.name])

    def _other_checkout(self) -> None:
        """Deploy from a fresh clone, which lacks the files that Git ignores."""
        sources = [self._file(side).parent for side in SIDES]
        self._checkout += 1
        for side, source in zip(SIDES, sources, strict=True):
            _git(source, "clone", ".", str(self._file(side).parent))
            _git(self._file(side).parent, "remote", "set-url", "origin", self._remote())
        for service in self._choose_applications():
            service.revision += 1
        self._deploy()

    def _engine_restart(self) -> None:
        restart_engines(self.cluster)

    def _agent_pause(self) -> None:
        agent = self._agent_of(self._choose(1)[0])
        with _stopped([agent.pid, self.cluster.network.engine_pid(COMPOSE_HOST)]):
            time.sleep(AGENT_PAUSE_S)

    def _host_pause(self) -> None:
        """Freeze a host on each side, as a live migration of its virtual machine does."""
        network = self.cluster.network
        hosts = (self._agent_of(self._choose(1)[0]).number, COMPOSE_HOST)
        with _stopped([pid for host in hosts for pid in network.pids(host)]):
            for host in hosts:
                network.set_plugged(host, False)
            time.sleep(HOST_PAUSE_S)
            for host in hosts:
                network.set_plugged(host, True)

    def _full_disk_deploy(self) -> None:
        """Deploy a release with a migration while every disk is nearly full."""
        self._schema += 1
        for service in self.services[1:]:
            service.revision += 1
        with _nearly_full_disks(self.cluster):
            self._deploy()

    def _full_disk_restart(self) -> None:
        with _nearly_full_disks(self.cluster):
            self._command(["up", "--detach", "--force-recreate"], ["restart", self.name])

    def _shaped(self) -> list[Service]:
        return [service for service in self.services if isinstance(service, Service)]

    def _choose_applications(self) -> list[histories.Service]:
        others = self.services[1:]
        chosen = self.rng.sample(others, (len(others) + 1) // 2)
        self.story.append(f"of {', '.join(service.name for service in chosen)}")
        return chosen

    def _order(self, service: histories.Service, *commands: str) -> None:
        for side in SIDES:
            self._orders.waiting[side, service.name] += commands

    def _signal(self, service: histories.Service, number: signal.Signals) -> None:
        for containers in (self._compose, self._cube):
            os.kill(containers[service.name].pid, number)

    # The observer

    @contextlib.contextmanager
    def _watched(self) -> Iterator[None]:
        is_over = threading.Event()

        def repeat(step: Callable[[], None], interval_s: float) -> None:
            while not is_over.wait(interval_s):
                step()

        steps = [(self._read_problems, float(STATUS_INTERVAL_S))]
        for port, service in enumerate(self.services, FIRST_PORT):
            for side, host in zip(SIDES, (COMPOSE_HOST, self.rng.choice(CUBE_HOSTS)), strict=True):
                key = side, service.name
                self._clients[key] = observer.Service(self.name, service.name)
                steps.append((partial(self._request, key, host, port), PROBE_INTERVAL_S))
        with ThreadPoolExecutor(len(steps)) as pool:
            watchers = [pool.submit(repeat, *step) for step in steps]
            try:
                yield
            finally:
                is_over.set()
        for watcher in watchers:
            watcher.result()

    def _request(self, key: tuple[str, str], host: int, port: int) -> None:
        network, probes, began_s = self.cluster.network, self._clients[key].probes, time.time()
        try:
            with network.dial(network.address(host), port, PROBE_TIMEOUT_S) as connection:
                self._revisions[key] = int(ask(connection, is_last=True)[0].split()[0])
        except OSError:
            # The wait for a timeout is a part of the outage.
            probes += [observer.Probe(began_s, None), observer.Probe(time.time(), None)]
        else:
            probes.append(observer.Probe(time.time(), began_s))

    def _read_problems(self) -> None:
        for agent in self.cluster.agents:
            for item in (agent.try_get("/v1/attention") or {"items": []})["items"]:
                if not item["expected"]:
                    self._problems[item["key"]] = f"{item['summary']}\n{item['detail']}"

    def _unsteady(self, side: str) -> list[str]:
        """Return the services that have not answered with their revision for a while."""

        def is_steady(service: histories.Service) -> bool:
            key = side, service.name
            outages = self._clients[key].outages()
            return (
                self._revisions.get(key) == service.revision
                and not self._orders.waiting[key]
                and (not outages or time.time() - outages[-1].ended_s > STEADY_S)
            )

        return [service.name for service in self.services if not is_steady(service)]

    def _recover(self) -> bool:
        """Wait until both sides serve steadily, and return False if Cube does not."""
        time.sleep(LATE_ALARM_S)
        with contextlib.suppress(AssertionError):
            wait_for("all serve", lambda: not any(map(self._unsteady, SIDES)), RECOVERY_S_MAX)
        assert not self._unsteady("compose"), f"{self._unsteady('compose')} fail under Compose"
        if names := self._unsteady("cube"):
            self._undone.append(f"the expected version of {', '.join(names)} does not serve")
            return False
        self._settle()
        return True

    def _find_lost(self) -> list[Record]:
        """Return the records that Cube has lost. Compose deletes nothing from these mounts."""
        lost = {record for record in self._records if not self._cube[record.service].has(record)}
        self._records -= lost
        self.counts["records read back"] += len(self._records)
        return sorted(lost)

    def _observed(
        self, event: str, began_s: float, first_message: int, lost: Sequence[Record]
    ) -> Observed:
        def lengths_s(side: str, name: str) -> list[float]:
            outages = self._clients[side, name].outages()
            return [outage.length_s for outage in outages if outage.ended_s >= began_s]

        def unexpected(alarms: Iterable[str]) -> list[str]:
            return [text for text in alarms if not (DISK_ALARM in text and "full_disk" in event)]

        messages = [(began_s, body) for _, body in self.inbox.messages[first_message:]]
        alarms = observer.Round([], messages=messages).alarms()
        return Observed(
            event,
            self.name,
            {
                service.name: Outages(*(lengths_s(side, service.name) for side in SIDES))
                for service in self.services
            },
            crashed=[name for side, name in list(self._orders.crashed) if side == "cube"],
            notifications=unexpected(text for _, text in alarms),
            problems=unexpected(self._problems.values()),
            lost_files=["/".join(record) for record in lost],
            undone=list(self._undone),
        )

    # The two sides

    def _file(self, side: str) -> Path:
        return self.cluster.directory / self.name / f"{side}{self._checkout}" / "compose.yaml"

    def _remote(self) -> str:
        return f"https://git.example.com/team/{self.name}.git"

    def _create_repositories(self) -> None:
        """Create each side's first checkout, with a tracked and an ignored file in each directory."""
        names = [service.name for service in self.services if "relative" in service.kinds]
        records = [Record(name, "relative", file) for name in names for file in ("ini", "key")]
        self._records.update(records)
        for side in SIDES:
            directory = self._file(side).parent
            directory.mkdir(parents=True)
            (directory / ".gitignore").write_text("key\nrecord*\n")
            for record in records:
                (directory / record.service).mkdir(exist_ok=True)
                (directory / record.service / record.name).write_text(repr(record))
            _git(directory, "init")
            _git(directory, "remote", "add", "origin", self._remote())
            _git(directory, "add", ".")
            _git(directory, "commit", "--message", "Start")

    def _write_files(self) -> None:
        migrate = {
            "image": SERVER,
            "command": ["sh", "-c", MIGRATION.replace("$", "$$")],
            "environment": {"SCHEMA": str(self._schema)},
            "volumes": ["schema:/schema"],
        }
        ports = enumerate(self._shaped(), FIRST_PORT)
        services = {service.name: _definition(service, port) for port, service in ports}
        volumes = [service.name for service in self.services if "named" in service.kinds]
        tree = {
            "name": self.name,
            "services": {"migrate": migrate, **services},
            "volumes": {name: {} for name in ("schema", *volumes)},
        }
        for side in SIDES:
            self._file(side).write_text(json.dumps(tree))

    def _deploy(self) -> None:
        self._write_files()
        self._command(["up", "--detach"], ["run", str(self._file("cube"))])

    def _command(self, compose: Sequence[str], cube: Sequence[str]) -> None:
        """Run a command on each side at once. Only Compose's has to succeed."""
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(self._run_compose, *compose)
            try:
                self.cluster.cube(*cube, timeout_s=histories.STEP_TIMEOUT_S)
            except AssertionError as error:
                self._undone.append(str(error).partition("\n--- ")[0])  # without the agents' logs
            done.result()


def _definition(service: Service, port: int) -> Json:
    """Return the service's entry in the compose file, which has no settings for Cube."""
    environment = {"NAME": service.name, "REVISION": str(service.revision)}
    definition: Json = {
        "image": service.name.rstrip(string.digits),
        "command": ["sh", "-c", PROGRAM.replace("$", "$$")],
        "environment": environment,
        "ports": [f"{port}:80"],
        "restart": "always" if port % 2 else "unless-stopped",
        "volumes": [MOUNTS[kind].format(name=service.name) for kind in service.kinds],
    }
    if service.check_interval:
        test = ["CMD", "nc", "127.0.0.1", "80", "-e", "true"]
        definition["healthcheck"] = {"test": test, "interval": service.check_interval}
    if service.needs_database:
        environment["DATABASE"] = DATABASE.name
        definition["depends_on"] = {
            DATABASE.name: {"condition": "service_healthy"},
            "migrate": {"condition": "service_completed_successfully"},
        }
    return definition


def _git(directory: Path, *args: str) -> None:
    author = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com")
    subprocess.run(["git", *author, *args], cwd=directory, check=True, capture_output=True)


@contextlib.contextmanager
def _stopped(pids: Sequence[int]) -> Iterator[None]:
    def send(number: signal.Signals) -> None:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    try:
        send(signal.SIGSTOP)
        yield
    finally:
        send(signal.SIGCONT)


@contextlib.contextmanager
def _nearly_full_disks(cluster: Networked) -> Iterator[None]:
    """Raise the agents' threshold above the free space, which is safer than filling a disk."""

    def configure(text: str, *, is_low: bool) -> None:
        def is_reported() -> bool:
            nodes = cluster.agents[0].get("/v1/nodes")["items"]
            return all(node["drivers"]["docker"]["healthy"] is not is_low for node in nodes)

        cluster.configure(text)
        cluster.wait_for("every node reports its disk", is_reported)

    configure('[gc]\ndisk_free_min = "900TiB"\n', is_low=True)
    try:
        yield
    finally:
        configure("", is_low=False)


def restart_engines(cluster: Networked) -> None:
    """Restart Docker on all hosts at once, as unattended upgrades do."""

    def restart(host: int) -> None:
        cluster.network.kill_engine(host, signal.SIGTERM)
        cluster.network.start_engine(host, *_ENGINE)

    with ThreadPoolExecutor() as pool:
        list(pool.map(restart, (*CUBE_HOSTS, COMPOSE_HOST)))


@contextlib.contextmanager
def two_sides() -> Iterator[tuple[Networked, Inbox]]:
    """Yield three hosts with Cube's default settings, a fourth for Compose, and the notifications."""
    with empty_hosts(COMPOSE_HOST) as cluster, contextlib.ExitStack() as stack:
        del cluster.environment["CUBE_CLUSTER_NODE_GRACE"]
        cluster.configure("")
        restart_engines(cluster)
        for host in (*CUBE_HOSTS, COMPOSE_HOST):
            add_server(cluster.network.engine(host))
            with connect(cluster.network.engine(host)) as client:
                for shape in (DATABASE, *_SHAPES):  # or Cube would update them in turn, as peers
                    client.tag(SERVER, shape.name)
        cluster.form(len(CUBE_HOSTS))
        with cluster.network.outside():
            inbox = stack.enter_context(webhook(CLIENTS))
        cluster.cube("notify", "add", "observer", f"json://{CLIENTS}:{inbox.port}")
        yield cluster, inbox
