"""A multi-host cluster with a task network, and clients inside and outside that network."""

import contextlib
import io
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import docker
import pytest

from tests.faults.cluster import Agent, FaultCluster
from tests.faults.engines import CHECKOUT, HostsWithEngines, why_no_engines
from tests.faults.networks import inside
from tests.raft.disks import directory_for_disks
from tests.support.engine_exec import exec_output

TASK_LABEL = "cube.task_name"
SERVER = "server"  # name of both the image and its program; see server.c
INTERFACE = f"t{os.getpid()}"  # unique, because all hosts share wireguard-go's socket directory
# A shell loop that keeps connecting to db by name and prints "ok" or "failed" each time.
CONNECT_LOOP = (
    "while :; do nc -w 5 db $PORT </dev/null >/dev/null && echo ok || echo failed; sleep 0.1; done"
)
# This timeout can be generous, because a lost connection is reset immediately.
RESPONSE_TIMEOUT_S = 20.0
PAUSE_S = 0.01  # pause between a client's requests, to leave CPU for the servers


class Networked(FaultCluster):
    network: HostsWithEngines

    def add(self, name: str = "") -> Agent:
        agent = super().add(name)
        has_disks = isinstance(self.network, HostsWithEngines)  # some tests pass plain Hosts
        if has_disks and (root := self.network.root(agent.number)).is_mount():
            agent.directory.parent.symlink_to(root)
        return agent

    def cube(self, *args: str, at: int = 1, timeout_s: float = 120) -> str:
        """Run a `cube` command on host `at` as the cluster's operator and return its stdout."""
        first = self.agents[0]
        where = self.agents[at - 1].address
        environment = {"CUBE_ADDR": where, "CUBE_DATA_DIR": str(first.directory)}
        done = subprocess.run(
            self.network.wrap(at, [sys.executable, "-m", "cube", *args]),
            cwd=CHECKOUT,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            env=os.environ | environment,
        )
        assert done.returncode == 0, f"cube {' '.join(args)}: {done.stderr}\n{self.logs()}"
        return done.stdout

    def try_cube(self, *args: str) -> bool:
        """Run a `cube` command and return True if it succeeds."""
        try:
            self.cube(*args)
        except AssertionError:
            return False
        return True

    def tasks(self, group: str) -> list[dict[str, Any]]:
        """Return the group's running tasks, according to the first node that responds."""
        found = next(filter(None, (one.try_get("/v1/tasks") for one in self.running())), None)
        items = found["items"] if found else []
        return [one for one in items if one["group"] == group and one["state"] == "running"]

    def homes(self, group: str) -> list[str]:
        """Return the ids of the nodes that run the group's healthy tasks."""
        return [one["node_id"] for one in self.tasks(group) if one["health"] == "healthy"]

    def address_of(self, service: str) -> str:
        """Return the virtual IP address of a service, which is given as JOB.GROUP."""
        found = self.agents[0].get("/v1/services")
        [address] = {one["vip"] for one in found["items"] if one["name"].startswith(service)}
        return str(address)

    def containers(self, agent: Agent, name: str) -> list[Container]:
        """Return the running containers of a group, such as `shop.web`, on the agent's host."""
        client = docker.APIClient(base_url=self.network.engine(agent.number))
        with contextlib.closing(client):
            found = client.containers(filters={"status": "running"})
            return [
                Container(self.network.engine(agent.number), one["Id"])
                for one in found
                if str(one["Labels"].get(TASK_LABEL)).startswith(f"{name}.")
            ]

    def pull_plug(self, agent: Agent) -> None:
        """Take the host off the network first, or its kernel would close connections politely."""
        self.network.set_plugged(agent.number, False)
        agent.kill()
        self.network.crash(agent.number)

    def power_on(self, agent: Agent) -> None:
        self.network.set_plugged(agent.number, True)
        self.network.start_engine(agent.number)
        self.wait_ready(self.start(agent))

    def run(self, host: int, *command: str) -> str:
        done = subprocess.run(
            self.network.wrap(host, list(command)), capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
        return done.stdout


class Container:
    def __init__(self, engine: str, id_: str) -> None:
        self._engine, self._id = engine, id_
        with contextlib.closing(docker.APIClient(base_url=engine)) as client:
            found = client.inspect_container(id_)
        self._pid = found["State"]["Pid"]
        self.host_name = str(found["Config"]["Hostname"])
        self.name = str(found["Name"]).removeprefix("/")

    def restart(self) -> None:
        """Restart the container through the engine, without involving Cube."""
        with contextlib.closing(docker.APIClient(base_url=self._engine)) as client:
            client.restart(self._id, timeout=0)

    def run(self, script: str, *, detach: bool = False) -> str:
        client = docker.APIClient(base_url=self._engine)
        with contextlib.closing(client):
            exec_instance = client.exec_create(self._id, ["sh", "-c", script])
            if detach:
                client.exec_start(exec_instance["Id"], detach=True)
                return ""
            return exec_output(client, exec_instance["Id"]).decode()

    def rules(self) -> str:
        """Return the nftables rules of the container's own network namespace."""
        return self.nft("list ruleset")

    def nft(self, arguments: str) -> str:
        command = ["nsenter", f"--net=/proc/{self._pid}/ns/net", "nft", arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def start_connect_loop(self, port: int) -> None:
        """Start a background loop in the container that keeps connecting to the `db` service."""
        self.run(f"({CONNECT_LOOP.replace('$PORT', str(port))}) >/tmp/asked", detach=True)

    def asked(self) -> tuple[int, int]:
        """Return the counts of successful and failed attempts to connect to the `db` service."""
        lines = self.run("cat /tmp/asked").split()
        return lines.count("ok"), lines.count("failed")

    def dial(self, address: str, port: int) -> socket.socket:
        """Open a TCP connection from the container's network namespace."""
        with inside(f"/proc/{self._pid}/ns/net"):
            sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        sock.settimeout(RESPONSE_TIMEOUT_S)
        try:
            sock.connect((address, port))
        except OSError:
            sock.close()
            raise
        return sock


def ask(one: socket.socket, *, is_last: bool = False) -> tuple[str, bool]:
    """Send a request to server.c. Return the response body and whether the connection is still open.

    Raise OSError if the connection fails.
    """
    one.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n%s\r\n" % (b"Connection: close\r\n" * is_last))
    received = b""
    while not received.endswith(b"\n") or b"\r\n\r\n" not in received or received.endswith(b"\r\n"):
        part = one.recv(4096)
        if not part:
            raise ConnectionResetError(f"closed after {received!r}")
        received += part
    head, _, body = received.partition(b"\r\n\r\n")
    return body.decode().strip(), b"Connection: close" not in head


class Clients:
    """A context manager that runs external clients against a published port on each host.

    Each host gets two clients. One opens a new connection for every request, and the other reuses
    its connection. `failures` lists the unanswered requests, and `responses` counts the responses
    per task.
    """

    def __init__(self, network: HostsWithEngines, port: int, hosts: tuple[int, ...]) -> None:
        self.failures: list[str] = []
        self.responses: Counter[str] = Counter()
        self._network = network
        self._port = port
        self._over = threading.Event()
        self._lock = threading.Lock()
        self._threads = [
            threading.Thread(target=self._run, args=(host, keeps), daemon=True)
            for host in hosts
            for keeps in (False, True)
        ]

    def __enter__(self) -> Clients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _run(self, host: int, keeps: bool) -> None:
        one: socket.socket | None = None
        while not self._over.wait(PAUSE_S):
            started_at = time.monotonic()
            output, failure, is_open = "", "", False
            try:
                if one is None:
                    address = self._network.address(host)
                    one = self._network.dial(address, self._port, RESPONSE_TIMEOUT_S)
                output, is_open = ask(one, is_last=not keeps)
            except OSError as error:
                kind = "kept" if keeps else "new"
                failure = f"{kind} at {host} after {time.monotonic() - started_at:.2f} s: {error!r}"
            if one is not None and not is_open:
                one.close()
                one = None
            with self._lock:
                if failure:
                    self.failures.append(failure)
                else:
                    self.responses[output.rpartition(" ")[0]] += 1
        if one is not None:
            one.close()


_archives: dict[str, bytes] = {}
_archives_lock = threading.Lock()


def add_built_image(engine: str, name: str, build: Callable[[docker.APIClient], None]) -> None:
    """Build an image on the first engine that needs it, and load that build into any other.

    Two builds differ in their files' times, and a standby's node must have the home's image.
    """
    with _archives_lock, contextlib.closing(docker.APIClient(base_url=engine)) as client:
        if name in _archives:
            load_log = list(client.load_image(_archives[name]))  # type: ignore[no-untyped-call]
            assert client.images(name), load_log
        else:
            build(client)
            _archives[name] = b"".join(client.get_image(name))


def add_server(engine: str) -> None:
    """Give the engine the server image, which is busybox plus server.c."""
    add_built_image(engine, f"{SERVER}:latest", _build_server)


def _build_server(client: docker.APIClient) -> None:
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory, SERVER)
        source = Path(__file__).with_name("server.c")
        subprocess.run(
            ["cc", "-static", "-O2", "-o", str(program), str(source)],
            check=True,
            capture_output=True,
        )
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as tar:
            tar.add(program, f"bin/{SERVER}")
            text = b"FROM busybox\nCOPY bin /bin/\n"
            entry = tarfile.TarInfo("Dockerfile")
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text))
    packed.seek(0)
    build_log = list(client.build(fileobj=packed, custom_context=True, tag=SERVER, decode=True))
    assert client.images(SERVER), build_log


@contextlib.contextmanager
def networked(count: int, *, has_disks: bool = False, **more: str) -> Iterator[Networked]:
    """Yield a cluster of `count` hosts.

    The variables in `more` are added to each agent's environment. For `has_disks`, see
    HostsWithEngines.
    """
    with empty_hosts(count, has_disks=has_disks, **more) as cluster:
        cluster.form(count)
        yield cluster


@contextlib.contextmanager
def empty_hosts(count: int, *, has_disks: bool = False, **more: str) -> Iterator[Networked]:
    """Yield a cluster of `count` hosts with Docker Engines, without starting any agents."""
    reason = why_no_engines()
    if reason:
        pytest.skip(reason)
    with directory_for_disks() as directory:
        environment = {
            "CUBE_DRIVERS_DOCKER_ENABLED": "on",
            # The grace period is long enough for a node to keep its tasks during a short outage.
            "CUBE_CLUSTER_NODE_GRACE": "60s",
            "CUBE_NETWORK_INTERFACE": INTERFACE,
            **more,
        }
        cluster = Networked(directory, HostsWithEngines(count, has_disks=has_disks), environment)
        try:
            yield cluster
        except AssertionError as error:
            error.add_note(cluster.logs())
            raise
        finally:
            cluster.close()
