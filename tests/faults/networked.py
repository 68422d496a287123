"""Agents with an engine each, whose tasks reach each other; and clients of theirs, outside and within."""

from __future__ import annotations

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
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import docker
import pytest

from tests.faults.cluster import Agent, FaultCluster
from tests.faults.engines import CHECKOUT, HostsWithEngines, why_no_engines
from tests.faults.networks import inside
from tests.raft.disks import directory_for_disks

TASK_LABEL = "cube.task_name"
SERVER = "server"  # the image, and the program in it: see server.c
INTERFACE = f"t{os.getpid()}"  # wireguard-go has its sockets in one directory, for all hosts here
# Each line one name looked up and one connection made.
ASKING = (
    "while :; do nc -w 5 db $PORT </dev/null >/dev/null && echo ok || echo failed; sleep 0.1; done"
)
ANSWER_S = 20.0  # a client waits so long: a connection that is lost is answered at once, by a reset
PAUSE_S = 0.01  # of each client between two requests: who is asked shares the machine


class Networked(FaultCluster):
    network: HostsWithEngines

    def cube(self, *words: str, at: int = 1) -> str:
        """On that host, as the cluster's operator."""
        first = self.agents[0]
        where = self.agents[at - 1].where
        environment = {"CUBE_ADDR": where, "CUBE_DATA_DIR": str(first.directory)}
        done = subprocess.run(
            self.network.wrap(at, [sys.executable, "-m", "cube", *words]),
            cwd=CHECKOUT, capture_output=True, text=True, timeout=120, check=False,
            env=os.environ | environment,
        )  # fmt: skip
        assert done.returncode == 0, f"cube {' '.join(words)}: {done.stderr}\n{self.told()}"
        return done.stdout

    def try_cube(self, *words: str) -> bool:
        """Whether it went well."""
        try:
            self.cube(*words)
        except AssertionError:
            return False
        return True

    def tasks(self, group: str) -> list[dict[str, Any]]:
        """Those that run, as the first node that answers knows them."""
        found = next(filter(None, (one.try_get("/v1/tasks") for one in self.running())), None)
        items = found["items"] if found else []
        return [one for one in items if one["group"] == group and one["state"] == "running"]

    def homes(self, group: str) -> list[str]:
        """The nodes of its healthy tasks."""
        return [one["node_id"] for one in self.tasks(group) if one["health"] == "healthy"]

    def address_of(self, service: str) -> str:
        """Its one address, for all its tasks: `service` is JOB.GROUP."""
        found = self.agents[0].try_get("/v1/services") or {"items": []}
        [address] = {one["vip"] for one in found["items"] if one["name"].startswith(service)}
        return str(address)

    def containers(self, agent: Agent, name: str) -> list[Container]:
        """Of a group (`shop.web`) that run there."""
        client = docker.APIClient(base_url=self.network.engine(agent.number))
        with contextlib.closing(client):
            found = client.containers(filters={"status": "running"})
            return [
                Container(self.network.engine(agent.number), one["Id"])
                for one in found
                if str(one["Labels"].get(TASK_LABEL)).startswith(f"{name}.")
            ]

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

    def run(self, script: str, *, detach: bool = False) -> str:
        client = docker.APIClient(base_url=self._engine)
        with contextlib.closing(client):
            made = client.exec_create(self._id, ["sh", "-c", script])
            said: Any = client.exec_start(made["Id"], detach=detach)
        return "" if detach else said.decode()

    def rules(self) -> str:
        """Return the nftables rules of the container's own network namespace."""
        command = ["nsenter", f"--net=/proc/{self._pid}/ns/net", "nft", "list", "ruleset"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def keep_asking(self, port: int) -> None:
        """For db, until the container ends."""
        self.run(f"({ASKING.replace('$PORT', str(port))}) >/tmp/asked", detach=True)

    def asked(self) -> tuple[int, int]:
        """How often it went well, and how often not."""
        lines = self.run("cat /tmp/asked").split()
        return lines.count("ok"), lines.count("failed")

    def dial(self, address: str, port: int) -> socket.socket:
        """A connection of this container's."""
        with inside(f"/proc/{self._pid}/ns/net"):
            one = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        one.settimeout(ANSWER_S)
        one.connect((address, port))
        return one


def ask(one: socket.socket, *, is_last: bool = False) -> tuple[str, bool]:
    """What server.c says over this connection, and whether it goes on. Raises OSError."""
    one.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n%s\r\n" % (b"Connection: close\r\n" * is_last))
    heard = b""
    while not heard.endswith(b"\n") or b"\r\n\r\n" not in heard or heard.endswith(b"\r\n"):
        part = one.recv(4096)
        if not part:
            raise ConnectionResetError(f"closed after {heard!r}")
        heard += part
    head, _, body = heard.partition(b"\r\n\r\n")
    return body.decode().strip(), b"Connection: close" not in head


class Clients:
    """While it is entered, clients outside ask a published port at each of these hosts: one with a
    connection for each request, and one that keeps its connection. `failures` has each request that got no
    answer, `said` how often which task answered."""

    def __init__(self, network: HostsWithEngines, port: int, hosts: tuple[int, ...]) -> None:
        self.failures: list[str] = []
        self.said: Counter[str] = Counter()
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
            began = time.monotonic()
            said, failure, goes_on = "", "", False
            try:
                if one is None:
                    address = self._network.address(host)
                    one = self._network.dial(address, self._port, ANSWER_S)
                said, goes_on = ask(one, is_last=not keeps)
            except OSError as error:
                kind = "kept" if keeps else "new"
                failure = f"{kind} at {host} after {time.monotonic() - began:.2f} s: {error!r}"
            if one is not None and not goes_on:
                one.close()
                one = None
            with self._lock:
                if failure:
                    self.failures.append(failure)
                else:
                    self.said[said.rpartition(" ")[0]] += 1
        if one is not None:
            one.close()


def add_server(engine: str) -> None:
    """The engine has the image: busybox, and server.c."""
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory, SERVER)
        source = Path(__file__).with_name("server.c")
        subprocess.run(
            ["cc", "-static", "-O2", "-o", str(program), str(source)],
            check=True, capture_output=True,
        )  # fmt: skip
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as tar:
            tar.add(program, f"bin/{SERVER}")
            text = b"FROM busybox\nCOPY bin /bin/\n"
            entry = tarfile.TarInfo("Dockerfile")
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text))
    with contextlib.closing(docker.APIClient(base_url=engine)) as client:
        packed.seek(0)
        told = list(client.build(fileobj=packed, custom_context=True, tag=SERVER, decode=True))
        assert client.images(SERVER), told


@contextlib.contextmanager
def networked(count: int, **more: str) -> Iterator[Networked]:
    """A cluster of so many hosts. `more`: of its agents' environment."""
    reason = why_no_engines()
    if reason:
        pytest.skip(reason)
    with directory_for_disks() as directory:
        environment = {
            "CUBE_DRIVERS_DOCKER_ENABLED": "on",
            "CUBE_CLUSTER_NODE_GRACE": "60s",  # an agent that is away for a moment keeps its tasks
            "CUBE_NETWORK_INTERFACE": INTERFACE,
            **more,
        }
        cluster = Networked(directory, HostsWithEngines(count), environment)
        try:
            cluster.form(count)
            yield cluster
        finally:
            cluster.close()
