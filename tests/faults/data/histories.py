"""Run generated histories under Docker Compose and under Cube, and compare the data that is left.

A history is a service with some kinds of storage, and the steps that it goes through. Several
services share a project, so that one reboot serves them all. After each step, every record that can
be read back under Docker Compose must be readable under Cube.

Records are read and written through /proc/PID/root, which is the container's own view of its files.
"""

import contextlib
import functools
import io
import json
import os
import random
import signal
import subprocess
import tarfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import docker
import docker.errors

from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.failovers import seconds
from tests.faults.networked import TASK_LABEL, Networked, add_built_image, empty_hosts
from tests.support.programs import find_program

COMPOSE = find_program("docker-compose")
CUBE_HOSTS, COMPOSE_HOST = (1, 2, 3), 4
STEP_TIMEOUT_S = 300

# Each kind of storage is mounted at /KIND. The values are the entries in the service's `volumes`.
MOUNTS = {
    "named": "{name}:/named",
    "by-hostname": "{name}-broker:/by-hostname",  # finds its data by its host name, like RabbitMQ
    "nested": "{name}-outer:/nested",  # has a VOLUME inside, like db:/var/lib/postgresql
    "anonymous": "/anonymous",
    "relative": "./{name}:/relative",
    "absolute": "{directory}/host/{name}:/absolute",
}
IMAGE_VOLUMES = ("image", "seeded", "nested/data", "saved")  # "seeded" has a file from the image
KINDS = (*MOUNTS, "image", "seeded", "saved", "layer", "tmpfs")
MEMORY = "dev/shm/memory"  # the service copies it to /saved when it stops, like Redis
READY = "dev/shm/ready"
PROGRAM = (
    f"trap 'cp /{MEMORY}/* /saved; exit 0' TERM; mkdir -p /{MEMORY}; touch /{READY}; "
    "sleep 9999 & wait"
)
SHARED_STEPS = (
    *("crash", "restart", "variable", "image", "failed_update"),
    *("stop_and_start", "engine_restart", "reboot"),
)
CUBE_STEPS = ("drain", "restore", "failover")


class Record(NamedTuple):
    service: str
    kind: str
    name: str


@dataclass
class Service:
    name: str
    kinds: Sequence[str]
    revision: int = 0
    image: int = 0
    is_broken: bool = False


class Running(NamedTuple):
    """A service's running container."""

    host: int
    pid: int
    hostname: str

    @property
    def root(self) -> Path:
        return Path(f"/proc/{self.pid}/root")

    def directory(self, kind: str) -> Path:
        paths = {"by-hostname": f"by-hostname/{self.hostname}", "nested": "nested/data"}
        return self.root / paths.get(kind, kind)

    def write(self, record: Record) -> None:
        directory = self.root / MEMORY if record.kind == "saved" else self.directory(record.kind)
        directory.mkdir(exist_ok=True)
        (directory / record.name).write_text(repr(record))

    def has(self, record: Record) -> bool:
        paths = (one / record.name for one in (self.directory(record.kind), self.root / MEMORY))
        return any(path.exists() and path.read_text() == repr(record) for path in paths)

    def has_on_disk(self, record: Record) -> bool:
        return (self.directory(record.kind) / record.name).exists()


Containers = dict[str, Running]


def generate_services(rng: random.Random, count: int, *, is_movable: bool) -> list[Service]:
    """Return services that together have every kind of storage, if there are enough of them."""
    kinds = [kind for kind in KINDS if kind != "absolute" or not is_movable]
    rng.shuffle(kinds)
    return [
        Service(
            f"s{number}", sorted({*kinds[number::count], *rng.sample(kinds, rng.randint(0, 2))})
        )
        for number in range(count)
    ]


def generate_steps(rng: random.Random, count: int) -> list[str]:
    """Return `count` steps that both sides take and, in most histories, one of Cube's own."""
    steps = rng.choices(SHARED_STEPS, k=count)
    if rng.random() < 0.8:
        steps.insert(rng.randrange(count), rng.choice(CUBE_STEPS))
    return steps


@dataclass
class Project:
    """The same compose project on Docker Compose's host and in the cluster."""

    cluster: Networked
    name: str
    rng: random.Random
    services: list[Service]
    story: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    _records: set[Record] = field(default_factory=set)
    _compose: Containers = field(default_factory=dict)
    _cube: Containers = field(default_factory=dict)

    def run(self, steps: Sequence[str]) -> None:
        """Take the steps. Raise AssertionError as soon as Cube lacks a record."""
        self.story += [f"{one.name} has {', '.join(one.kinds)}" for one in self.services]
        self._deploy()
        self._settle()
        for number, step in enumerate(steps):
            self._write(f"record{number}")
            before, began_at = self._cube, time.monotonic()
            in_memory = {one for one in self._records if not before[one.service].has_on_disk(one)}
            self.story.append(step)
            getattr(self, f"_{step}")()
            self._settle()
            self._compare(step, before, in_memory)
            self.counts.update({step: 1, f"{step} seconds": round(time.monotonic() - began_at)})

    def remove(self) -> None:
        """Purge the project, and check that no Docker volume of it is left."""
        self._both(["down", "--volumes"], ["rm", "--purge", "--yes", self.name])

        def left() -> list[str]:
            volumes = (self._ask(host, lambda client: client.volumes()) for host in CUBE_HOSTS)
            names = (one["Name"] for listed in volumes for one in listed["Volumes"] or ())
            # A staging copy that an engine's restart has left behind is deleted only later.
            return [name for name in names if not name.startswith("cube-staging-")]

        with contextlib.suppress(AssertionError):
            wait_for("the volumes are deleted", lambda: not left())
        assert not left(), f"the purge has left {left()}"

    # The steps

    def _crash(self) -> None:
        chosen = [one.name for one in self._choose()]
        for name in chosen:
            for container in (self._compose[name], self._cube[name]):
                os.kill(container.pid, signal.SIGKILL)
                wait_for("the container has ended", lambda c=container: not c.root.exists())  # type: ignore[misc]

    def _restart(self) -> None:
        if self.rng.random() < 0.5:
            self._both(["restart"], ["restart", self.name])
        else:
            [name] = (one.name for one in self._choose(1))
            self._both(["restart", name], ["restart", f"{self.name}.{name}.0"])

    def _variable(self) -> None:
        for service in self._choose():
            service.revision += 1
        self._deploy()

    def _image(self) -> None:
        for service in self._choose():
            service.image += 1
        self._deploy()

    def _failed_update(self) -> None:
        """Deploy a command that fails. Cube goes back by itself, and Compose with the old file."""
        [service] = self._choose(1)
        service.is_broken = True
        self._write_files()
        self._run_compose("up", "--detach")
        assert not self.cluster.try_cube("run", str(self._file("cube")))
        service.is_broken = False
        self._write_files()
        self._run_compose("up", "--detach")

    def _stop_and_start(self) -> None:
        self._both(["stop"], ["stop", self.name])
        self._both(["start"], ["start", self.name])

    def _engine_restart(self) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.cluster.network.restart_engine, (*CUBE_HOSTS, COMPOSE_HOST)))

    def _reboot(self) -> None:
        self._wait_for_adoption()
        agent = self._agent_of(self._choose(1)[0])
        self._power_off(agent)
        self.cluster.network.crash(COMPOSE_HOST)
        self.cluster.network.start_engine(COMPOSE_HOST, "--no-live-restore")
        self._power_on(agent)

    def _drain(self) -> None:
        agent = self._agent_of(self._choose(1)[0])
        self.cluster.cube("node", "drain", agent.name, "--yes", timeout_s=STEP_TIMEOUT_S)
        self._settle()
        assert all(one.host != agent.number for one in self._cube.values())
        self.cluster.cube("node", "uncordon", agent.name)

    def _restore(self) -> None:
        self._wait_for_adoption()
        if not (volumes := self._volumes()):
            return
        volume = self.rng.choice(volumes)
        self.story.append(f"of {volume['name']}")
        self.cluster.cube("volume", "backup", volume["name"], timeout_s=STEP_TIMEOUT_S)
        container = self._cube[volume["group"]]
        for record in self._records:
            if record.service == volume["group"] and container.has_on_disk(record):
                (container.directory(record.kind) / record.name).write_text("damaged")
        self.cluster.cube("volume", "restore", volume["name"], "--yes", timeout_s=STEP_TIMEOUT_S)

    def _failover(self) -> None:
        self._wait_for_adoption()
        written_at = time.time()
        file = self._file("cube")
        line = file.with_name("standby.yaml")
        line.write_text("x-cube: {max_loss: 6m, failover: manual}")
        self.cluster.cube(
            "run", "--yes", "-f", str(file), "-f", str(line), timeout_s=STEP_TIMEOUT_S
        )
        self._settle()  # the data has been gathered on one host
        agent = self._agent_of(self._choose(1)[0])
        other = self.cluster.agents[agent.number % len(CUBE_HOSTS)]

        def at_home() -> list[Json]:
            return [one for one in self._volumes(other) if one["node_name"] == agent.name]

        def is_copied(volume: Json) -> bool:
            at = (volume["standby"] or {}).get("good_until")
            return at is not None and seconds(at) >= written_at - 1  # the API rounds down

        wait_for("the standbys are filled", lambda: all(map(is_copied, at_home())), STEP_TIMEOUT_S)
        self._power_off(agent)
        wait_for("the home is down", lambda: all(v["node_status"] == "down" for v in at_home()))
        while volumes := at_home():
            self.cluster.cube("volume", "failover", volumes[0]["name"], "--yes", at=other.number)
        self._power_on(agent)
        self.cluster.cube("run", "--yes", str(file), timeout_s=STEP_TIMEOUT_S)

    # Records

    def _write(self, name: str) -> None:
        """Write to about half of the storage, so that some volumes stay unwritten for a while."""
        for service in self.services:
            for kind in service.kinds:
                if self.rng.random() < 0.5:
                    record = Record(service.name, kind, name)
                    self._records.add(record)
                    self._compose[service.name].write(record)
                    self._cube[service.name].write(record)

    def _compare(self, step: str, before: Containers, in_memory: Collection[Record]) -> None:
        survivors = {one for one in self._records if self._compose[one.service].has(one)}
        lost = {one for one in survivors if not self._cube[one.service].has(one)}

        def is_excused(record: Record) -> bool:
            """Return True for what no volume held when its task moved or got other data."""
            has_moved = before[record.service].host != self._cube[record.service].host
            if step not in CUBE_STEPS and not (step == "reboot" and has_moved):
                return False
            return record.kind in ("layer", "tmpfs") or (record in in_memory and step != "drain")

        unexcused = sorted(one for one in lost if not is_excused(one))
        assert not unexcused, f"Cube has lost {unexcused} after: {'; '.join(self.story)}"
        self.counts["records lost by Compose"] += len(self._records - survivors)
        self.counts["records excused"] += len(lost)
        self._records = survivors - lost
        self.counts["records read back"] += len(self._records)

    def _wait_for_adoption(self) -> None:
        """Wait until Cube has noticed the first writes to anonymous volumes, which takes seconds."""
        written = {
            (one.service, f"/{self._cube[one.service].directory(one.kind).relative_to(root)}")
            for one in self._records
            if one.kind in ("anonymous", "image", "seeded", "nested", "saved")
            and self._cube[one.service].has_on_disk(one)
            for root in [self._cube[one.service].root]
        }
        wait_for(
            f"Cube lists {written}",
            lambda: written <= {(one["group"], one["target"]) for one in self._volumes()},
        )

    # The two sides

    def _choose(self, count: int = 0) -> list[Service]:
        size = len(self.services)
        chosen = self.rng.sample(self.services, count or self.rng.randint((size + 1) // 2, size))
        self.story.append(f"of {', '.join(one.name for one in chosen)}")
        return chosen

    def _file(self, side: str) -> Path:
        return self.cluster.directory / self.name / side / "compose.yaml"

    def _write_files(self) -> None:
        for side in ("compose", "cube"):
            directory, services, volumes = self._file(side).parent, {}, {}  # type: ignore[var-annotated]
            for one in self.services:
                for path in (directory / one.name, directory / "host" / one.name):
                    path.mkdir(parents=True, exist_ok=True)
                mounts = [
                    MOUNTS[kind].format(name=one.name, directory=directory)
                    for kind in one.kinds
                    if kind in MOUNTS
                ]
                volumes |= {text.partition(":")[0]: {} for text in mounts if text[0] == "s"}
                services[one.name] = {
                    "image": f"history:{one.image % 2}",
                    "command": ["sh", "-c", "exit 1" if one.is_broken else PROGRAM],
                    "environment": {"REVISION": str(one.revision)},
                    "restart": "no" if one.is_broken else "always",
                    "volumes": mounts,
                    "tmpfs": ["/tmpfs"],
                    "x-cube": {"update": {"min_healthy": "1s"}},
                }
            tree = {"name": self.name, "services": services, "volumes": volumes}
            self._file(side).write_text(json.dumps(tree))

    def _deploy(self) -> None:
        self._write_files()
        self._both(["up", "--detach"], ["run", str(self._file("cube"))])

    def _both(self, compose: Sequence[str], cube: Sequence[str]) -> None:
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(self._run_compose, *compose)
            self.cluster.cube(*cube, timeout_s=STEP_TIMEOUT_S)
            done.result()

    def _run_compose(self, *args: str) -> None:
        command = [str(COMPOSE), "-f", str(self._file("compose")), *args]
        done = subprocess.run(
            self.cluster.network.wrap(COMPOSE_HOST, command),
            capture_output=True,
            text=True,
            timeout=STEP_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stderr

    def _settle(self) -> None:
        """Wait until each service has one container on each side, and Cube has nothing left to do."""

        def is_settled() -> bool:
            listed = self.cluster.agents[0].try_get(f"/v1/tasks?job={self.name}") or {"items": []}
            states = [one["state"] for one in listed["items"] if not one["finished_at"]]
            if states != ["running"] * len(self.services):
                return False
            self._compose, self._cube = self._find([COMPOSE_HOST]), self._find(CUBE_HOSTS)
            return len(self._compose) == len(self._cube) == len(self.services)

        self.cluster.wait_for("every service runs", is_settled)

    def _find(self, hosts: Sequence[int]) -> Containers:
        """Return the services' containers, or nothing if one is starting, ending or duplicated."""
        found: Containers = {}
        for host in hosts:
            for listed in self._ask(host, lambda client: client.containers()):
                labels = listed["Labels"]
                name = labels.get(TASK_LABEL) or f".{labels.get('com.docker.compose.service', '')}"
                if not (name := name.split(".")[1]):
                    continue  # one of Cube's helpers
                try:
                    info = self._ask(host, lambda client, i=listed: client.inspect_container(i))  # type: ignore[misc]
                except docker.errors.NotFound:
                    return {}
                running = Running(host, info["State"]["Pid"], info["Config"]["Hostname"])
                if name in found or not (running.root / READY).exists():
                    return {}
                found[name] = running
        return found

    def _ask(self, host: int, call: Callable[[docker.APIClient], Any]) -> Any:
        with contextlib.closing(docker.APIClient(self.cluster.network.engine(host), "1.41")) as one:
            return call(one)

    def _volumes(self, at: Agent | None = None) -> list[Json]:
        agent = at or self.cluster.agents[0]
        items = wait_for("the API responds", lambda: agent.try_get("/v1/volumes")) or {}
        return [one for one in items["items"] if one["job"] == self.name and one["name"][0] != "/"]

    def _agent_of(self, service: Service) -> Agent:
        return self.cluster.agents[self._cube[service.name].host - 1]

    def _power_off(self, agent: Agent) -> None:
        agent.kill()
        self.cluster.network.crash(agent.number)

    def _power_on(self, agent: Agent) -> None:
        self.cluster.network.start_engine(agent.number, "--no-live-restore")
        self.cluster.wait_ready(self.cluster.start(agent))
        self.cluster.wait_for("all nodes are ready", lambda: self.cluster.all_ready(3))


@contextlib.contextmanager
def two_sides() -> Iterator[Networked]:
    """Yield a cluster of three hosts with a backup repository, and a fourth host for Compose."""
    variables = {"CUBE_CLUSTER_NODE_GRACE": "10s", "CUBE_DRIVERS_DOCKER_ALLOW": "bind"}
    with empty_hosts(COMPOSE_HOST, has_disks=False, **variables) as cluster:

        def prepare(host: int) -> None:
            cluster.network.restart_engine(host)
            for tag in range(2):
                build = functools.partial(_build_image, tag=tag)
                add_built_image(cluster.network.engine(host), f"history:{tag}", build)

        with ThreadPoolExecutor() as pool:
            list(pool.map(prepare, (*CUBE_HOSTS, COMPOSE_HOST)))
        cluster.form(len(CUBE_HOSTS))
        repository = cluster.directory / "repository"
        repository.mkdir()
        cluster.cube("cluster", "settings", f"volume_repository={repository}")
        yield cluster


def _build_image(client: docker.APIClient, tag: int) -> None:
    lines = (
        "FROM busybox",
        "ADD seed /seeded/",
        f"VOLUME {' '.join(f'/{path}' for path in IMAGE_VOLUMES)}",
        f"LABEL tag={tag}",
    )
    files = {"Dockerfile": "\n".join(lines), "seed": "from the image"}
    context = io.BytesIO()
    with tarfile.open(fileobj=context, mode="w") as tar:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
    context.seek(0)
    log = list(client.build(fileobj=context, custom_context=True, tag=f"history:{tag}", rm=True))
    assert client.images(f"history:{tag}"), log
