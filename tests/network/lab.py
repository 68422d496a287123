"""Simulates hosts with network namespaces, configured by Cube's real network adapter.

Each host is locked down: its firewall drops everything that is not explicitly allowed, and
rp_filter is 1. A task is simulated by a macvlan interface, as Docker would create for a container.
All servers and clients run in the test process.
"""

import contextlib
import itertools
import os
import selectors
import socket
import string
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import Protocol
from cube.model.network.addressing import (
    Mesh,
    Transport,
    gateway,
    node_network,
    service_address,
    task_address,
)
from cube.network.adapters.linux.identity import install_filter
from cube.network.adapters.linux.names import Names
from cube.network.core.values import (
    AgentPort,
    DnsClient,
    DownHost,
    Endpoint,
    HostPort,
    NodeNetwork,
    Peer,
    PortEndpoints,
    PortRange,
    PublishedPort,
    Service,
    TaskAddress,
)
from tests.faults.networks import Hosts, inside

RANGE = "10.212.0.0/14"
MTU = 1420
PORT = 5432  # the port that tasks listen on
AGENT_PORT, RAFT_PORT, GOSSIP_PORT, TUNNEL_PORT = 7700, 7701, 7702, 7703
SILENCE_S = 2.0  # how long to wait before concluding that no reply will come
REPLY_TIMEOUT_S = 60.0  # timeout for expected replies, generous for busy machines
STRICT = (
    "iptables -P INPUT DROP",
    "iptables -P FORWARD DROP",
    "iptables -A INPUT -i lo -j ACCEPT",
    "iptables -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    "ip6tables -P INPUT DROP",
    "ip6tables -A INPUT -p icmpv6 -j ACCEPT",
)
_LETTERS = itertools.cycle(string.ascii_lowercase)  # distinguishes the labs of one process


class EchoServer:
    """An echo server that first sends each client the server's name and the client's address.

    The server closes a connection when it receives `end`.
    """

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._names: dict[socket.socket, str] = {}
        self.received: list[str] = []  # source addresses of received datagrams
        self._wake, self._woken = socket.socketpair()
        self._selector.register(self._woken, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def add(self, one: socket.socket, name: str) -> None:
        one.setblocking(False)
        self._names[one] = name
        self._selector.register(one, selectors.EVENT_READ)
        self._wake.send(b"x")

    def remove(self, one: socket.socket) -> None:
        self._selector.unregister(one)
        del self._names[one]
        one.close()

    def close(self) -> None:
        self._wake.close()
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            key.fileobj.close()
        self._selector.close()

    def _run(self) -> None:
        while True:
            for key, _ in self._selector.select():
                sock = key.fileobj
                assert isinstance(sock, socket.socket)
                if sock is self._woken:
                    if not sock.recv(100):
                        return
                    continue
                with contextlib.suppress(OSError):
                    self._serve(sock)

    def _serve(self, one: socket.socket) -> None:
        name = self._names.get(one)
        if name is None:
            try:
                data = one.recv(1 << 14)
            except OSError:
                data = b""
            if data and data != b"end":
                one.setblocking(True)
                one.sendall(data)
                one.setblocking(False)
                return
            self._selector.unregister(one)
            one.close()
        elif one.type == socket.SOCK_DGRAM:
            _, peer = one.recvfrom(100)
            self.received.append(peer[0])
            one.sendto(f"{name} saw {peer[0]}".encode(), peer)
        else:
            made, peer = one.accept()
            made.send(f"{name} saw {peer[0]}".encode())
            made.setblocking(False)
            self._selector.register(made, selectors.EVENT_READ)


def until(is_true: Callable[[], bool]) -> None:
    deadline = time.monotonic() + REPLY_TIMEOUT_S
    while not is_true():
        assert time.monotonic() < deadline, "it never came true"
        time.sleep(0.02)


def echoes_large_payload(one: socket.socket) -> bool:
    """Return True if a large payload is echoed intact.

    This shows that full-size packets get through in both directions.
    """
    data = bytes(range(256)) * 256
    sender = threading.Thread(target=one.sendall, args=(data,))
    sender.start()
    received = b""
    while len(received) < len(data) and (part := one.recv(len(data))):
        received += part
    sender.join()
    return received == data


@dataclass
class Cluster:
    """The cluster state shared by all nodes. plan() derives each node's configuration from it."""

    hosts: dict[int, str]  # Maps each node number to the address that the node advertises.
    keys: dict[int, str] = field(default_factory=dict)
    down: set[int] = field(default_factory=set)
    ready_since_ms: dict[int, int] = field(default_factory=dict)
    transport: Transport = Transport.WIREGUARD
    tasks: dict[str, tuple[int, DnsClient]] = field(default_factory=dict)
    # Maps each service number to the service's endpoints.
    services: dict[int, tuple[Endpoint, ...]] = field(default_factory=dict)
    by_port: dict[int, tuple[PortEndpoints, ...]] = field(default_factory=dict)
    published: dict[tuple[Protocol, int], tuple[Endpoint, ...]] = field(default_factory=dict)
    host_ports: dict[int, tuple[HostPort, ...]] = field(default_factory=dict)
    port_ranges: tuple[PortRange, ...] = ()
    outside_nodes: tuple[str, ...] = ()
    metadata_users: tuple[str, ...] = ()
    loopback_ports: dict[int, tuple[HostPort, ...]] = field(default_factory=dict)
    published_at_loopback: tuple[PublishedPort, ...] = ()
    processes: dict[int, tuple[tuple[Protocol, int], ...]] = field(default_factory=dict)

    def plan(self, number: int) -> NodeNetwork:
        mine = node_network(RANGE, number).removesuffix("0/24")
        peers = [
            Peer(
                node_id=NodeId(f"n{other}"),
                number=other,
                address="" if address == self.hosts[number] else address,
                port=TUNNEL_PORT,
                public_key=self.keys.get(other, ""),
                is_up=other not in self.down,
            )
            for other, address in self.hosts.items()
            if other != number
        ]
        published = []
        for (protocol, port), endpoints in self.published.items():
            near = tuple(sock for sock in endpoints if sock.address.startswith(mine))
            published.append(PublishedPort(protocol, port, near or endpoints))
        return NodeNetwork(
            range=RANGE,
            number=number,
            transport=self.transport,
            mtu=MTU,
            ready_since_ms=self.ready_since_ms.get(number, 0),
            peers=tuple(peers),
            down_hosts=tuple(
                DownHost(
                    self.hosts[other],
                    AGENT_PORT,
                    frozenset(one.port for one in self.host_ports.get(other, ())),
                )
                for other in sorted(self.down)
            ),
            agent_ports=tuple(
                AgentPort(address, protocol, port, address == self.hosts[number])
                for address in self.hosts.values()
                for protocol, port in ((Protocol.TCP, RAFT_PORT), (Protocol.UDP, GOSSIP_PORT))
            ),
            services=tuple(
                Service(
                    job_id=JobId("j"),
                    job="j",
                    group=f"g{service}",
                    address=service_address(RANGE, service),
                    names=(f"g{service}",),
                    networks=(),
                    endpoints=endpoints,
                    by_port=self.by_port.get(service, ()),
                )
                for service, endpoints in self.services.items()
            ),
            published=tuple(published),
            published_at_loopback=self.published_at_loopback,
            host_ports=self.host_ports.get(number, ()),
            port_ranges=self.port_ranges,
            outside_nodes=self.outside_nodes,
            loopback_ports=self.loopback_ports.get(number, ()),
            process_ports=self.processes.get(number, ()),
            local_tasks=tuple(
                TaskAddress(
                    address, client.networks, TaskId(address), address in self.metadata_users
                )
                for address, (node, client) in self.tasks.items()
                if node == number
            ),
            clients={address: client for address, (_, client) in self.tasks.items()},
        )


class Node:
    """A process that runs one node's real network adapter on its host (see node.py)."""

    def __init__(self, argv: list[str]) -> None:
        self.process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def do(self, what: str, wanted: NodeNetwork | None = None) -> Any:
        self.send(what, wanted)
        return self.answer()

    def send(self, what: str, wanted: NodeNetwork | None = None) -> None:
        assert self.process.stdin is not None
        order = {"do": what, "wanted": wanted}
        self.process.stdin.write(msgspec.json.encode(order) + b"\n")
        self.process.stdin.flush()

    def answer(self) -> Any:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"the adapter ended with {self.process.wait()}"
        answer = msgspec.json.decode(line)["answer"]
        assert not isinstance(answer, dict) or "error" not in answer, answer["error"]
        return answer

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


class Lab(Hosts):
    """A set of simulated hosts with network adapters and tasks.

    `nodes` maps each node number to a host number, starting at 1. External clients run on a
    separate host named `clients`.
    """

    def __init__(
        self,
        directory: Path,
        nodes: dict[int, int],
        transport: Transport = Transport.WIREGUARD,
        *,
        path: str = "",
    ) -> None:
        """Create the hosts and start their nodes.

        `path` overrides PATH, but the sbin directories are always searched.
        """
        self._path = path or os.environ["PATH"]
        # The name must be unique, because all wireguard-go processes keep their sockets in one
        # directory.
        self.interface = f"t{os.getpid() % 100_000}{next(_LETTERS)}"
        self.directory = directory
        self.talk = EchoServer()
        self.nodes: dict[int, Node] = {}
        self.where = nodes
        self.cluster = Cluster(
            hosts={number: self.address(host) for number, host in nodes.items()},
            transport=transport,
        )
        super().__init__(max(nodes.values()))
        try:
            for host in range(1, self.count + 1):
                for rule in STRICT:
                    self.run(host, *rule.split())
                self.run(host, "ip", "route", "add", "default", "via", "10.99.0.250")
                with inside(self.space(host)):
                    Path("/proc/sys/net/ipv4/conf/all/rp_filter").write_text("1")
            for number in nodes:
                self.start(number)
            for number in nodes:
                self.cluster.keys[number] = self.mesh_of(number).public_key
        except BaseException:
            self.close()
            raise

    def space(self, which: int | str) -> str:
        return self._namespace(which)

    def run(self, host: int | str, *command: str) -> str:
        done = subprocess.run(
            ["nsenter", f"--net=/run/netns/{self.space(host)}", "--", *command],
            check=False,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
        return done.stdout

    def names(self, number: int) -> Names:
        return Names(self.interface, number)

    def start(self, number: int, place: str = "") -> Node:
        """Start or restart the node's network adapter.

        `place` overrides the name of the directory in which the adapter keeps its files.
        """
        directory = str(self.directory / (place or f"n{number}"))
        address = self.cluster.hosts[number]
        argv = [
            "env",
            f"PATH={self._path}",
            sys.executable,
            "-m",
            "tests.network.node",
            directory,
            self.interface,
            address,
        ]
        self.nodes[number] = Node(self.wrap(self.where[number], [*argv, str(TUNNEL_PORT)]))
        return self.nodes[number]

    def mesh_of(self, number: int) -> Mesh:
        return msgspec.convert(self.nodes[number].do("look"), Mesh)

    def apply(self, *numbers: int) -> None:
        """Apply the current network configuration on the given nodes, or on all nodes by default."""
        targets = numbers or tuple(self.nodes)
        for number in targets:
            self.nodes[number].send("apply", self.cluster.plan(number))
        for number in targets:
            self.nodes[number].answer()

    def tries(self, number: int) -> bool:
        """Apply the current network configuration on the node. Return False if the host rejects it."""
        try:
            self.apply(number)
        except AssertionError:
            return False
        return True

    def task(self, node: int, last: int, *networks: str) -> str:
        """Add a task to the node and return the task's address.

        The task listens on PORT over TCP and UDP. Its namespace is named after the node number and
        the last byte of the address, for example `1t2`.
        """
        address, names = task_address(RANGE, node, last), self.names(node)
        space, host = self.space(f"{node}t{last}"), self.space(self.where[node])
        mac = self.nodes[node].do(f"mac {address}")
        for line in (
            f"netns add {space}",
            f"-n {host} link add link {names.parent} name m{last} address {mac} type macvlan mode vepa",
            f"-n {host} link set m{last} netns {space} name eth0",
            f"-n {space} link set lo up",
            f"-n {space} addr add {address}/24 dev eth0",
            f"-n {space} link set eth0 up",
            f"-n {space} route add default via {gateway(RANGE, node)}",
        ):
            subprocess.run(["ip", *line.split()], check=True)
        self.cluster.tasks[address] = (node, DnsClient(JobId("j"), "j", networks))
        self._listen(f"{node}t{last}", f"{node}t{last}", "", PORT)
        return address

    def confine(self, node: int, last: int) -> None:
        """Install the packet filter on a task's network interface."""
        install_filter(
            f"/run/netns/{self.space(f'{node}t{last}')}", task_address(RANGE, node, last)
        )

    @contextlib.contextmanager
    def listening(
        self, where: int | str, name: str, address: str = "", port: int = PORT
    ) -> Iterator[None]:
        made = self._listen(where, name, address, port)
        try:
            yield
        finally:
            for sock in made:
                self.talk.remove(sock)

    @contextlib.contextmanager
    def resolving(self, host: int, name: str, address: str) -> Iterator[None]:
        """Simulate an agent's DNS resolver on port 53 for the duration of the `with` block.

        The sockets set IP_TRANSPARENT, which is how the firewall rules recognise the resolver.
        """
        made = self._listen(host, name, address, 53)
        try:
            for sock in made:
                sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            yield
        finally:
            for sock in made:
                self.talk.remove(sock)

    def _listen(self, where: int | str, name: str, address: str, port: int) -> list[socket.socket]:
        """Start TCP and UDP listeners that reply with `name` and the peer's address."""
        sockets = []
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with inside(self.space(where)):
                sock = socket.socket(socket.AF_INET, kind)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((address, port))
            if kind == socket.SOCK_STREAM:
                sock.listen(100)
            self.talk.add(sock, name)
            sockets.append(sock)
        return sockets

    @contextlib.contextmanager
    def connection(
        self, where: int | str, address: str, port: int = PORT, timeout_s: float = REPLY_TIMEOUT_S
    ) -> Iterator[socket.socket]:
        """Yield a TCP connection opened from the namespace `where`. Raise OSError if it fails."""
        with inside(self.space(where)):
            sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        with sock:
            sock.settimeout(timeout_s)
            sock.connect((address, port))
            yield sock

    def ask(
        self,
        where: int | str,
        address: str,
        port: int = PORT,
        times: int = 1,
        timeout_s: float = REPLY_TIMEOUT_S,
    ) -> Counter[str]:
        """Connect `times` times and count the outcomes.

        An outcome is the server's first message, such as "2t2 saw ADDRESS", or the error's type
        name.
        """
        results: Counter[str] = Counter()
        for _ in range(times):
            try:
                with self.connection(where, address, port, timeout_s) as sock:
                    results[sock.recv(100).decode()] += 1
            except OSError as error:
                results[type(error).__name__] += 1
        return results

    def ask_udp(
        self,
        where: int | str,
        address: str,
        port: int = PORT,
        source: int = 0,
        timeout_s: float = REPLY_TIMEOUT_S,
    ) -> str:
        with inside(self.space(where)):
            sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with sock:
            sock.settimeout(timeout_s)
            sock.bind(("", source))
            try:
                sock.connect((address, port))
                sock.send(b"?")
                return sock.recv(100).decode()
            except OSError as error:
                return type(error).__name__

    def close(self) -> None:
        for node in self.nodes.values():
            with contextlib.suppress(Exception):
                node.do("take_down")
            node.kill()
        self.nodes.clear()
        self.talk.close()
        super().close()
