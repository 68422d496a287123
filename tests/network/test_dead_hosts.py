"""Tests that both ends of a connection get an error when the other end's node is marked down."""

import contextlib
import select
import socket
from collections.abc import Iterator

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import gateway, service_address, task_address
from cube.network.adapters.linux.names import DOOMED
from cube.network.core.values import Endpoint, HostPort
from tests.faults.networks import inside
from tests.network.lab import AGENT_PORT, PORT, RANGE, REPLY_TIMEOUT_S, Lab, until

pytestmark = pytest.mark.root

NEAR, FAR = task_address(RANGE, 1, 3), task_address(RANGE, 2, 2)
SERVICE = service_address(RANGE, 5)
TO_FAR, TO_NEAR, HOST_PORT, PROCESS_PORT, SSH_PORT = 8090, 8091, 8092, 8093, 22
SILENT_PORT = 6000  # a port at which the test itself accepts connections


@pytest.fixture
def stack(lab: Lab) -> Iterator[contextlib.ExitStack]:
    """Route ports to tasks on nodes 1 and 2, and bring node 2 back after the test."""
    cluster, hosts = lab.cluster, dict(lab.cluster.hosts)
    cluster.services = {5: (Endpoint(FAR),)}
    cluster.published = {
        (Protocol.TCP, TO_FAR): (Endpoint(FAR, PORT),),
        (Protocol.TCP, TO_NEAR): (Endpoint(NEAR, SILENT_PORT),),
    }
    cluster.host_ports = {2: (HostPort(Protocol.TCP, HOST_PORT, Endpoint(FAR, PORT)),)}
    cluster.processes = {1: ((Protocol.TCP, PROCESS_PORT),)}
    lab.apply()
    with contextlib.ExitStack() as made:
        for port in (AGENT_PORT, SSH_PORT):
            rule = f"INPUT -p tcp --dport {port} -j ACCEPT".split()
            lab.run(2, "iptables", "-A", *rule)
            made.callback(lab.run, 2, "iptables", "-D", *rule)
        yield made
    lab.set_plugged(2, True)
    for host in (1, 2, 3):
        lab.run(host, "ip", "neigh", "flush", "dev", "eth0")
    cluster.hosts, cluster.down = hosts, set()
    lab.apply()


def dial(
    lab: Lab, stack: contextlib.ExitStack, where: int | str, address: str, port: int = PORT
) -> socket.socket:
    """Return an idle connection to an echo server. It has no acknowledgement left to send."""
    sock = stack.enter_context(lab.connection(where, address, port))
    sock.recv(100)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
    return sock


def not_reset(sockets: dict[str, socket.socket]) -> list[str]:
    """Wait for all sockets to be reset without sending anything, and name those that are not."""
    waiting = dict(sockets)
    while waiting and (ready := select.select(list(waiting.values()), [], [], REPLY_TIMEOUT_S)[0]):
        for sock in ready:
            with pytest.raises(ConnectionResetError):
                sock.recv(1)
        waiting = {name: sock for name, sock in waiting.items() if sock not in ready}
    return list(waiting)


def echoes(sock: socket.socket) -> bool:
    sock.sendall(b"more")
    return sock.recv(100) == b"more"


def test_silent_clients_of_a_dead_host_are_reset_whichever_address_they_used(
    lab: Lab, stack: contextlib.ExitStack
) -> None:
    stack.enter_context(lab.listening(2, "sshd", port=SSH_PORT))
    paths: dict[str, tuple[int | str, str, int]] = {
        "task to service": ("1t2", SERVICE, PORT),
        "task to task": ("1t2", FAR, PORT),
        "task to its own node": ("1t2", lab.address(1), TO_FAR),
        "task through a third node": ("1t2", lab.address(3), TO_FAR),
        "task to published port": ("1t2", lab.address(2), TO_FAR),
        "task to host port": ("1t2", lab.address(2), HOST_PORT),
        "task to another program": ("1t2", lab.address(2), SSH_PORT),
        "process to service": (1, SERVICE, PORT),
        "process to task": (3, FAR, PORT),
        "process to loopback": (1, "127.0.0.1", TO_FAR),
        "process to published port": (3, lab.address(2), TO_FAR),
        "process to host port": (3, lab.address(2), HOST_PORT),
        "external client": ("clients", lab.address(3), TO_FAR),
    }
    clients = {name: dial(lab, stack, *path) for name, path in paths.items()}
    with inside(lab.space(1)):
        relay = clients["IPv6 relay"] = stack.enter_context(socket.socket())
    relay.bind(("127.192.0.9", 0))
    relay.connect(("127.0.0.1", TO_FAR))
    relay.recv(100)
    bystander, ssh = dial(lab, stack, "1t2", NEAR), dial(lab, stack, 1, lab.address(2), SSH_PORT)
    lab.set_plugged(2, False)
    clients["sending"] = clients.pop("process to task")
    clients["sending"].send(b"query")
    lab.cluster.down = {2}
    lab.apply(1, 3)
    assert not_reset(clients) == []
    assert echoes(bystander)
    assert ssh.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0


def test_servers_are_reset_when_the_host_of_their_silent_clients_dies(
    lab: Lab, stack: contextlib.ExitStack
) -> None:
    listeners = {}
    for where, port in (("1t3", SILENT_PORT), (1, PROCESS_PORT)):
        with inside(lab.space(where)):
            listeners[where] = stack.enter_context(socket.create_server(("", port)))
    paths: dict[str, tuple[int | str, str, int]] = {
        "task": ("2t2", NEAR, SILENT_PORT),
        "process": (2, NEAR, SILENT_PORT),
        "task at published port": ("2t2", lab.address(1), TO_NEAR),
        "task through a third node": ("2t2", lab.address(3), TO_NEAR),
        "external client of the dead node": ("clients", lab.address(2), TO_NEAR),
        "task to process": ("2t2", gateway(RANGE, 1), PROCESS_PORT),
    }
    servers = {}
    for name, path in paths.items():
        stack.enter_context(lab.connection(*path))
        listener = listeners[1 if path[2] == PROCESS_PORT else "1t3"]
        servers[name] = stack.enter_context(listener.accept()[0])
    lab.set_plugged(2, False)
    lab.cluster.down = {2}
    lab.apply(1, 3)
    assert not_reset(servers) == []


def test_host_port_of_a_node_without_its_agent_keeps_its_clients_until_the_host_dies(
    lab: Lab, stack: contextlib.ExitStack
) -> None:
    direct, inner = dial(lab, stack, "1t2", lab.address(2), HOST_PORT), dial(lab, stack, "1t2", FAR)
    lab.cluster.down = {2}
    lab.apply(1, 3)
    assert not_reset({"inner": inner}) == []
    until(lambda: not lab.run(1, "conntrack", "-L", "--mark", str(DOOMED)))
    assert echoes(direct)
    direct.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
    lab.set_plugged(2, False)
    assert not_reset({"direct": direct}) == []


def test_clients_are_reset_if_the_node_was_removed_while_their_agent_was_away(
    lab: Lab, stack: contextlib.ExitStack
) -> None:
    clients = {"task": dial(lab, stack, "1t2", SERVICE), "process": dial(lab, stack, 1, FAR)}
    lab.nodes[1].kill()
    lab.set_plugged(2, False)
    del lab.cluster.hosts[2]
    lab.start(1)
    lab.apply(1)
    assert not_reset(clients) == []


def test_node_that_returns_ends_only_the_connections_that_others_have_reset(
    lab: Lab, stack: contextlib.ExitStack
) -> None:
    with inside(lab.space("2t2")):
        listener = stack.enter_context(socket.create_server(("", SILENT_PORT)))
    client = stack.enter_context(lab.connection("1t2", SERVICE, SILENT_PORT))
    ends = {
        "server": stack.enter_context(listener.accept()[0]),
        "client": dial(lab, stack, "2t2", NEAR),
    }
    kept = dial(lab, stack, 3, SERVICE)  # node 3 never hears that node 2 was down
    lab.set_plugged(2, False)
    lab.cluster.down = {2}
    lab.apply(1)
    assert not_reset({"client": client}) == []
    until(lambda: not lab.run(1, "conntrack", "-L", "--mark", str(DOOMED)))
    lab.set_plugged(2, True)
    lab.cluster.down, lab.cluster.ready_since_ms = set(), {2: 1, 3: 1}
    lab.apply()
    assert not_reset(ends) == []
    assert echoes(kept)


@pytest.mark.parametrize("where", ["1t2", 1], ids=["task", "process"])
def test_handshake_with_a_dead_host_is_not_refused_before_it_can_go_to_another_task(
    lab: Lab, stack: contextlib.ExitStack, where: int | str
) -> None:
    with inside(lab.space(where)):
        sock = stack.enter_context(socket.socket())

    def retransmissions() -> int:
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2]  # tcpi_retransmits

    lab.set_plugged(2, False)
    sock.setblocking(False)
    sock.connect_ex((SERVICE, PORT))
    lab.cluster.down = {2}
    lab.apply(1)
    before = retransmissions()
    until(lambda: retransmissions() > before)
    lab.cluster.services = {5: (Endpoint(NEAR),)}
    lab.apply(1)
    sock.settimeout(2 * REPLY_TIMEOUT_S)
    assert sock.recv(100)
