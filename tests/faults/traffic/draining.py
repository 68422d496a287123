"""Roll out a service under load, and count the requests that fail, as its clients see them.

Clients come through a site, through a published port and from another task, each with new and with
kept-alive connections. They repeat no request, with one exception. A server that exits at once
closes the direct connections of its clients, who may be sending a request at that moment. Like a
browser, they then repeat a quick GET once, if no byte of its response has arrived (RFC 9112, 9.3.1).
"""

import contextlib
import http.client
import select
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.faults.networked import RESPONSE_TIMEOUT_S, Container, Networked
from tests.faults.traffic.proxies import UNVERIFIED_TLS

PAUSE_S = 0.05  # between a client's requests
FIRST_PORT = 8100
CALLER = """
name = "caller"
type = "service"
[groups.caller]
image = "busybox"
command = ["sleep", "1d"]
stop_signal = "SIGKILL"
networks = ["load"]
update.min_healthy = "0s"
"""
JOB = """
name = "{name}"
type = "service"
[groups.web]
image = "server"
command = {command}
count = {count}
networks = ["load"]
ingress = ["{name}.example.com"]
ports.http = {{ target = 80, publish = {port} }}
checks = [{checks}]
update = {{ order = "{order}", min_healthy = "0s" }}
"""


@dataclass
class Tally:
    """The requests of one service. `failures` describes those that got no 200."""

    answered: Counter[str] = field(default_factory=Counter)
    repeated: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)


class Client:
    """A client with one connection at a time, which it replaces if it sees that it was closed."""

    def __init__(
        self, name: str, host: str, dial: Callable[[], socket.socket], tally: Tally
    ) -> None:
        self.name, self._dial, self._tally = name, dial, tally
        self._http = http.client.HTTPConnection(host)
        self.close = self._http.close

    def ask(self, method: str, wait_s: int = 0, *, may_repeat: bool = False) -> None:
        """Send a request that the server answers after `wait_s`, and record the result."""
        kind = f"{self.name}, {method}{', slow' if wait_s else ''}"
        if self._http.sock and select.select([self._http.sock], [], [], 0)[0]:
            self.close()
        is_reused = self._http.sock is not None
        try:
            self._http.sock = self._http.sock or self._dial()
            self._http.sock.settimeout(wait_s + RESPONSE_TIMEOUT_S)
            self._http.request(method, f"/wait/{wait_s}")
            response = self._http.getresponse()
            response.read()
        except (OSError, http.client.HTTPException) as error:
            self.close()
            if may_repeat and is_reused and isinstance(error, ConnectionError):
                self._tally.repeated[kind] += 1
                self.ask(method)
            else:
                self._tally.failures.append(f"{kind}: {error!r}")
        else:
            self._tally.answered[kind] += 1
            if response.status != http.client.OK:
                self._tally.failures.append(f"{kind}: status {response.status}")


def start_caller(cluster: Networked, directory: Path) -> Container:
    """Start the task from which services are called."""
    (directory / "caller.toml").write_text(CALLER)
    cluster.cube("run", str(directory / "caller.toml"))
    [caller] = [one for agent in cluster.agents for one in cluster.containers(agent, "caller")]
    return caller


@dataclass
class Service:
    """A replicated server.c and its clients. If it `is_abrupt`, it exits at once on SIGTERM.

    With `boot_s`, it has no health check, and takes that long to open its port.
    """

    cluster: Networked
    directory: Path
    caller: Container
    number: int
    is_abrupt: bool = True
    order: str = "stop-first"
    boot_s: int = 0
    version: int = 0
    tally: Tally = field(default_factory=Tally)

    @property
    def name(self) -> str:
        return f"load{self.number}"

    def deploy(self) -> None:
        """Roll out the next version, with one replica for each host."""
        self.version += 1
        file = self.directory / f"{self.name}.toml"
        command = ["server", "80", f"v{self.version}", *["abrupt"] * self.is_abrupt]
        if self.boot_s:
            command = ["sh", "-c", f"sleep {self.boot_s}; exec {' '.join(command)}"]
        file.write_text(
            JOB.format(
                name=self.name,
                command=command,
                checks="" if self.boot_s else '{ type = "http", port = "http" }',
                count=len(self.cluster.agents),
                port=FIRST_PORT + self.number,
                order=self.order,
            )
        )
        self.cluster.cube("run", str(file), timeout_s=600)

    def wait_until_served(self) -> None:
        def is_served() -> bool:
            tally = Tally()
            for turn in range(len(self.cluster.agents)):
                for client in self._clients("new", turn, tally):
                    with contextlib.closing(client):
                        client.ask("GET")
            return not tally.failures

        self.cluster.wait_for(f"{self.name} is served", is_served)

    def roll_out(self, slow_s: int) -> None:
        """Deploy under load, with a POST of `slow_s` in flight on each kind of connection."""
        is_over = threading.Event()

        def ask_often(client: Client, method: str) -> None:
            may_repeat = self.is_abrupt and not client.name.startswith("site")
            with contextlib.closing(client):
                while not is_over.wait(PAUSE_S):
                    client.ask(method, may_repeat=may_repeat and method == "GET")
                    if client.name.endswith("new"):
                        client.close()

        def ask_slowly(client: Client) -> None:
            with contextlib.closing(client):
                if client.name.endswith("kept"):
                    client.ask("GET")
                client.ask("POST", slow_s)

        clients = partial(self._clients, turn=self.number + self.version, tally=self.tally)
        work = [partial(ask_often, one, "POST") for one in clients("new")]
        work += [partial(ask_often, one, "GET") for one in clients("kept")]
        work.append(partial(ask_often, next(clients("kept")), "POST"))
        work += [partial(ask_slowly, one) for kind in ("new", "kept") for one in clients(kind)]
        with ThreadPoolExecutor(len(work)) as pool:
            running = [pool.submit(one) for one in work]
            try:
                self.deploy()
            finally:
                is_over.set()
        for one in running:
            one.result()

    def _clients(self, kind: str, turn: int, tally: Tally) -> Iterator[Client]:
        """Yield a client of the site, of the published port, and of the service's address."""
        cluster, host = self.cluster, f"{self.name}.example.com"
        entry = cluster.agents[turn % len(cluster.agents)].host

        def dial_site() -> socket.socket:
            sock = cluster.network.dial(entry, 443, RESPONSE_TIMEOUT_S)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return UNVERIFIED_TLS.wrap_socket(sock, server_hostname=host)

        dials: dict[str, Callable[[], socket.socket]] = {
            "site": dial_site,
            "port": partial(
                cluster.network.dial, entry, FIRST_PORT + self.number, RESPONSE_TIMEOUT_S
            ),
            "task": partial(self.caller.dial, cluster.address_of(f"{self.name}.web"), 80),
        }
        return (Client(f"{way}, {kind}", host, dial, tally) for way, dial in dials.items())
