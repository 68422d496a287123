"""Run stacks of real software under Docker Compose and under Cube. See scripts/campaigns/software.

Each directory in stacks/ has a compose file, in which a new value of REV changes the servers, and
a module client.py, which runs in a service of its own and raises an exception on failure:

- `store()` makes a durable write, and returns its key.
- `verify(keys)` checks that the writes are there, and that the stack is whole.
- `use()`, if it exists, does what is special to the software, once.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import docker

from tests.application.base_images import import_image
from tests.campaigns.software.images import IMAGES
from tests.e2e.harness import wait_for
from tests.faults.networked import Networked, empty_hosts
from tests.support.programs import find_program

# Maps each stack to whether it must accept writes while any one host is down.
STACKS = {
    "celery": False,
    "etcd": True,
    "mongo": True,
    "monitor": False,
    "nats": True,
    "redis-cluster": False,  # a primary may share its host with its replica
    "sentinel": True,
    "wordpress": False,
    "zookeeper": True,
}
DEPLOY_TIMEOUT_S = 600
RECOVERY_TIMEOUT_S = 120
CALL_TIMEOUT_S = 40
USE_TIMEOUT_S = 180
WRITE_INTERVAL_S = 1.0
CLIENT_FILE = """
services:
  client:
    image: real/python
    init: true
    restart: always
    command: sleep infinity
    labels: [client=yes]
    volumes: [./client.py:/client.py:ro]
"""
# Two of the three hosts are busier, which tempts the scheduler to put everything on the third.
BUSY_JOB = """
name: busy
services:
  other:
    image: busybox
    init: true
    command: sleep infinity
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}, resources: {reservations: {cpus: "0.5"}}}
"""


class System(ABC):
    """The hosts that run the stacks, and the commands that manage them."""

    hosts: tuple[int, ...]

    def __init__(self, cluster: Networked) -> None:
        self.cluster = cluster
        self.up = set(self.hosts)

    @abstractmethod
    def deploy(self, project: Path) -> None: ...

    @abstractmethod
    def remove(self, project: Path) -> None: ...

    @abstractmethod
    def describe(self, project: Path) -> str:
        """Return the state and the latest output of the project's containers."""

    @abstractmethod
    def host_down(self, host: int) -> contextlib.AbstractContextManager[None]:
        """Cut the host's power until the end of the block."""

    def containers(self) -> Iterator[tuple[int, dict[str, Any]]]:
        """Yield the host and the engine's description of each running container."""
        for host in sorted(self.up):
            engine = self.cluster.network.engine(host)
            with contextlib.closing(docker.APIClient(base_url=engine)) as client:
                for one in client.containers(filters={"status": "running"}):
                    with contextlib.suppress(docker.errors.NotFound):
                        yield host, client.inspect_container(one["Id"])

    def crash(self) -> None:
        """Kill the first process of every container. `docker kill` would count as a stop."""
        _kill(list(self.containers()))

    def call(self, expression: str, timeout_s: int = CALL_TIMEOUT_S) -> str:
        """Evaluate an expression in client.py. Raise AssertionError if that fails."""
        clients = [
            (host, one) for host, one in self.containers() if "client" in one["Config"]["Labels"]
        ]
        assert clients, "the client is not running"
        host, client = clients[0]
        python = ("python3", "-c", f"from client import *; print({expression})")
        return self.cluster.run(
            host, "docker", "exec", client["Id"], "timeout", str(timeout_s), *python
        )


class Compose(System):
    hosts = (1,)

    def __init__(self, cluster: Networked) -> None:
        super().__init__(cluster)
        cluster.network.kill_engine(1)
        cluster.network.start_engine(1, "--net", "stock")

    def _compose(self, project: Path, *args: str) -> str:
        program = find_program("docker-compose")
        assert program, "needs scripts/tools/conda-programs"
        return self.cluster.run(1, program, *_file_options(project), *args)

    def deploy(self, project: Path) -> None:
        self._compose(project, "up", "--detach")

    def remove(self, project: Path) -> None:
        self._compose(project, "down", "--volumes", "--timeout=0")

    def describe(self, project: Path) -> str:
        return self._compose(project, "ps", "--all") + self._compose(project, "logs", "--tail=15")

    @contextlib.contextmanager
    def host_down(self, host: int) -> Iterator[None]:
        containers = list(self.containers())
        self.cluster.network.kill_engine(host)
        _kill(containers)
        yield
        self.cluster.network.start_engine(host, "--net", "stock")


class Cube(System):
    hosts = (1, 2, 3)

    def __init__(self, cluster: Networked) -> None:
        super().__init__(cluster)
        cluster.form(len(self.hosts))
        (cluster.directory / "busy.yaml").write_text(BUSY_JOB)
        cluster.cube("run", str(cluster.directory / "busy.yaml"))

    def deploy(self, project: Path) -> None:
        self.cluster.cube("run", *_file_options(project), timeout_s=DEPLOY_TIMEOUT_S)

    def remove(self, project: Path) -> None:
        self.cluster.cube("rm", "--purge", "--yes", project.name)

    def describe(self, project: Path) -> str:
        commands = (["ps"], ["why"], ["logs", "--tail=15"])
        return "".join(self.cluster.cube(*command, project.name) for command in commands)

    @contextlib.contextmanager
    def host_down(self, host: int) -> Iterator[None]:
        network, agent = self.cluster.network, self.cluster.agents[host - 1]
        self.up.remove(host)
        network.set_plugged(host, False)
        agent.kill()
        network.crash(host)
        try:
            wait_for("the host is marked down", lambda: self._status(host) == "down")
            yield
        finally:
            network.set_plugged(host, True)
            network.start_engine(host)
            self.cluster.start(agent)
            self.up.add(host)
            wait_for("the host is back", lambda: self._status(host) == "ready")

    def _status(self, host: int) -> str:
        other = self.cluster.agents[host % len(self.hosts)]
        return str((other.try_get(f"/v1/nodes/n{host}") or {}).get("status"))


SYSTEMS: dict[str, type[System]] = {"compose": Compose, "cube": Cube}


class Trial:
    """One stack under one system. `keys` lists the writes that were acknowledged."""

    def __init__(self, system: System, stack: str) -> None:
        self.system = system
        self.project = system.cluster.directory / stack
        self.keys: list[str] = []
        shutil.copytree(Path(__file__).with_name("stacks") / stack, self.project)
        (self.project / "client.yaml").write_text(CLIENT_FILE)
        text = CLIENT_FILE + (self.project / "compose.yaml").read_text()
        for image in set(re.findall(r"image: ([\w/:-]+)", text)):
            tagged = image if ":" in image else f"{image}:latest"
            for host in system.hosts:
                import_image(system.cluster.network.engine(host), tagged, IMAGES)

    def steps(self) -> dict[str, Callable[[], float]]:
        """Return the steps. Each returns for how many seconds the client could not write."""
        steps = {"start": self._start, "crash": self._crash, "redeploy": self._redeploy}
        return steps | {f"lose n{host}": partial(self._lose, host) for host in self.system.hosts}

    def verify(self) -> None:
        self._store()
        self._keep_trying(f"verify({self.keys})")

    def _start(self) -> float:
        started_at = time.monotonic()
        self.system.deploy(self.project)
        outage_s = self._store() - started_at
        self.verify()
        self.system.call("'use' in dir() and use()", USE_TIMEOUT_S)
        return outage_s

    def _crash(self) -> float:
        started_at = time.monotonic()
        self.system.crash()
        return self._store() - started_at

    def _redeploy(self) -> float:
        (self.project / ".env").write_text("REV=2\n")
        longest_s, stored_at = 0.0, time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            deploying, is_done = pool.submit(self.system.deploy, self.project), False
            while not is_done:
                time.sleep(WRITE_INTERVAL_S)
                is_done, before = deploying.done(), stored_at
                stored_at = self._store()
                longest_s = max(longest_s, stored_at - before)
        deploying.result()
        return longest_s

    def _lose(self, host: int) -> float:
        started_at = time.monotonic()
        with self.system.host_down(host):
            if len(self.system.hosts) > 1 and STACKS[self.project.name]:
                return self._store() - started_at
        return self._store() - started_at

    def _store(self) -> float:
        """Wait for a write to succeed, and return the monotonic time."""
        self.keys.append(self._keep_trying("store()").strip())
        return time.monotonic()

    def _keep_trying(self, expression: str) -> str:
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while True:
            try:
                return self.system.call(expression)
            except AssertionError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(WRITE_INTERVAL_S)


def run(systems: list[str], stacks: list[str]) -> int:
    """Print a line for each step, and return 1 if a stack fails under Cube, or else 0."""
    failed = set()
    for name in systems:
        # The harness's own grace period is far longer than the default.
        with empty_hosts(len(SYSTEMS[name].hosts), CUBE_CLUSTER_NODE_GRACE="5s") as cluster:
            system = SYSTEMS[name](cluster)
            for stack in stacks:
                if not _passes(Trial(system, stack), f"{name:<8}{stack:<14}"):
                    failed.add(name)
            cluster.check_logs()
    return int("cube" in failed)


def _passes(trial: Trial, label: str) -> bool:
    """Take the steps until one fails, and then remove the stack."""
    try:
        for name, step in trial.steps().items():
            print(f"{label}{name:<10}", end="", flush=True)
            outage_s = step()
            trial.verify()
            print(f"{outage_s:4.0f} s without a write; all {len(trial.keys)} writes are there")
    except (AssertionError, subprocess.TimeoutExpired) as error:
        print("FAILED", flush=True)
        print(error, trial.system.describe(trial.project), sep="\n", file=sys.stderr)
        return False
    finally:
        trial.system.remove(trial.project)
    return True


def _kill(containers: list[tuple[int, dict[str, Any]]]) -> None:
    for _, container in containers:
        if pid := container["State"]["Pid"]:
            os.kill(pid, signal.SIGKILL)


def _file_options(project: Path) -> list[str]:
    return ["-f", str(project / "compose.yaml"), "-f", str(project / "client.yaml")]
