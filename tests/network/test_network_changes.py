"""Tests that connections survive endpoint changes, agent crashes and firewall reloads."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import service_address, task_address
from cube.network.core.values import Endpoint
from tests.network.lab import PORT, RANGE, SILENCE_S, Lab, until

pytestmark = pytest.mark.root

WEB, DB1, DB2 = (task_address(RANGE, *one) for one in ((1, 2), (1, 3), (2, 2)))
SERVICE = service_address(RANGE, 5)
BOTH = (Endpoint(DB1), Endpoint(DB2))


def set_endpoints(lab: Lab, *endpoints: Endpoint) -> None:
    """Make all nodes route the service and port 8090 to exactly these endpoints."""
    lab.cluster.services = {5: endpoints}
    endpoints_with_port = tuple(Endpoint(one.address, PORT) for one in endpoints)
    lab.cluster.published = {
        (Protocol.TCP, 8090): endpoints_with_port,
        (Protocol.UDP, 8090): endpoints_with_port,
    }
    lab.apply()


def is_answered_by(ask: Callable[[], str], task: str) -> bool:
    return ask().startswith(task)


def echoes(one: socket.socket) -> bool:
    one.sendall(b"more")
    return one.recv(100) == b"more"


def is_reset(one: socket.socket) -> bool:
    """Return True if writing to the socket fails because the connection was reset."""
    try:
        one.sendall(b"x")
    except ConnectionError:
        return True
    return False


def test_removed_endpoint_keeps_open_connections_but_gets_no_new_ones(lab: Lab) -> None:
    set_endpoints(lab, *BOTH)
    with contextlib.ExitStack() as stack:
        held: dict[str, socket.socket] = {}
        # connect to both tasks, through the service address and from outside the cluster
        while len(held) < 4:
            for where, address, port in (("1t2", SERVICE, PORT), ("clients", lab.address(3), 8090)):
                one = stack.enter_context(lab.connection(where, address, port))
                held.setdefault(one.recv(100).decode(), one)
        set_endpoints(lab, Endpoint(DB2))
        assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=12)} == {"2t2"}
        assert {one.split()[0] for one in lab.ask("clients", lab.address(3), 8090, 12)} == {"2t2"}
        assert [echoes(one) for one in held.values()] == [True] * 4
        for one in held.values():
            one.sendall(b"end")
            assert one.recv(100) == b""


def test_udp_client_with_fixed_source_port_moves_to_new_endpoint(lab: Lab) -> None:
    set_endpoints(lab, Endpoint(DB1))
    assert lab.ask_udp("1t2", SERVICE, source=4444).startswith("1t3")
    assert lab.ask_udp("clients", lab.address(3), 8090, source=4444).startswith("1t3")
    set_endpoints(lab, Endpoint(DB2))
    for where, address, port in (("1t2", SERVICE, PORT), ("clients", lab.address(3), 8090)):
        # A request may be lost if its conntrack entry is deleted before the reply arrives.
        ask = partial(lab.ask_udp, where, address, port, source=4444, timeout_s=SILENCE_S)
        until(partial(is_answered_by, ask, "2t2"))


def test_service_stays_reachable_as_it_grows_to_many_endpoints_and_shrinks_again(lab: Lab) -> None:
    """Endpoints are repeated to simulate more tasks than the small nftables map can hold."""
    set_endpoints(lab, *BOTH * 7)
    for where, address, port in (("1t2", SERVICE, PORT), ("clients", lab.address(3), 8090)):
        replies = lab.ask(where, address, port, times=30)
        assert {one.split()[0] for one in replies} == {"1t3", "2t2"}
    set_endpoints(lab, Endpoint(DB2))
    assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=12)} == {"2t2"}


def test_reapplying_unchanged_network_configuration_does_not_break_connections(lab: Lab) -> None:
    set_endpoints(lab, *BOTH)
    with contextlib.ExitStack() as stack:
        held = [stack.enter_context(lab.connection("1t2", SERVICE)) for _ in range(8)]
        replies = {one.recv(100).decode().split()[0] for one in held}
        for _ in range(3):
            lab.apply()
        assert all(echoes(one) for one in held)
        assert replies <= {"1t3", "2t2"}


def test_no_connection_fails_during_200_endpoint_changes(lab: Lab) -> None:
    set_endpoints(lab, *BOTH)
    failed: list[str] = []
    count, is_over = [0] * 4, threading.Event()

    def client(number: int) -> None:
        while not is_over.is_set():
            where, address, port = (
                ("1t2", SERVICE, PORT) if number % 2 else ("clients", lab.address(3), 8090)
            )
            (reply,) = lab.ask(where, address, port)
            count[number] += 1
            time.sleep(0.02)  # leave some CPU time for the endpoint updates
            if "saw" not in reply:
                failed.append(reply)

    clients = [threading.Thread(target=client, args=(number,)) for number in range(4)]
    for one in clients:
        one.start()
    try:
        for change in range(200):
            node = change % 3 + 1
            lab.cluster.services = {5: (BOTH[change % 2],) if change % 5 else BOTH}
            endpoints_with_port = tuple(
                Endpoint(one.address, PORT) for one in lab.cluster.services[5]
            )
            lab.cluster.published = {(Protocol.TCP, 8090): endpoints_with_port}
            lab.apply(node)
    finally:
        is_over.set()
        for one in clients:
            one.join()
    assert failed == []
    assert min(count) > 0


def test_restarted_agent_removes_the_arp_delay_from_an_existing_interface(lab: Lab) -> None:
    """With the kernel's default, the first packet to a task on the same host waits up to 0.8 s."""
    setting = f"net.ipv4.neigh.{lab.names(1).gateway}.proxy_delay"
    assert lab.run(1, "sysctl", "-n", setting) == "0\n"
    lab.nodes[1].kill()
    lab.run(1, "sysctl", "-qw", f"{setting}=80")
    lab.start(1)
    lab.mesh_of(1)
    lab.apply(1)
    assert lab.run(1, "sysctl", "-n", setting) == "0\n"


def test_traffic_continues_while_agent_is_down_and_after_it_restarts(lab: Lab) -> None:
    set_endpoints(lab, *BOTH)
    with lab.connection("1t2", DB2) as across, lab.connection("1t2", DB1) as near:
        for one in (across, near):
            one.recv(100)
        for number in lab.nodes:
            lab.nodes[number].kill()
        assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=30)} == {"1t3", "2t2"}
        assert {one.split()[0] for one in lab.ask("clients", lab.address(3), 8090, 30)} == {
            "1t3",
            "2t2",
        }
        for number in lab.where:
            lab.start(number)
        for number in lab.where:
            assert lab.mesh_of(number).public_key == lab.cluster.keys[number]
        set_endpoints(lab, Endpoint(DB2))
        assert echoes(across)
        assert echoes(near)
        assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=12)} == {"2t2"}


@pytest.mark.parametrize(
    "command",
    [
        "nft flush ruleset",
        "iptables -F INPUT",
        "ip link del TUNNEL",
        "ip route flush table all proto 203",
        "ip rule flush protocol 203",
        "ip link set GATEWAY down",
    ],
)
def test_agent_restores_rules_and_links_removed_by_other_programs(lab: Lab, command: str) -> None:
    set_endpoints(lab, Endpoint(DB2))
    names = lab.names(1)
    mended = lab.nodes[1].do("mended")
    command = command.replace("TUNNEL", names.tunnel).replace("GATEWAY", names.gateway)
    lab.run(1, *command.split())
    until(lambda: lab.nodes[1].do("mended") > mended)
    # flushing the ruleset also removes the test network's own nftables table, which later tests
    # need
    lab.heal()
    assert set(lab.ask("1t2", SERVICE)) == {f"2t2 saw {WEB}"}


def test_pending_connection_to_dead_node_is_redirected_to_another_task(lab: Lab) -> None:
    """The client's first packet was routed to the dead node.

    Without intervention, conntrack would keep sending the client's retries to that node.
    """
    set_endpoints(lab, Endpoint(DB2))
    lab.run(2, "ip", "link", "set", "eth0", "down")
    try:
        with ThreadPoolExecutor(1) as executor:
            pending = executor.submit(lab.ask, "1t2", SERVICE)
            waiting = ("conntrack", "-L", "-p", "tcp", "--state", "SYN_SENT")
            until(lambda: SERVICE in lab.run(1, *waiting))
            lab.cluster.services = {5: (Endpoint(DB1),)}
            lab.apply(1, 3)
            assert set(pending.result()) == {f"1t3 saw {WEB}"}
    finally:
        lab.run(2, "ip", "link", "set", "eth0", "up")


def test_connections_to_a_down_node_are_reset_and_new_connections_go_to_other_nodes(
    lab: Lab,
) -> None:
    set_endpoints(lab, Endpoint(DB2))
    with (
        lab.connection("1t2", SERVICE) as task,
        lab.connection(1, SERVICE) as process,
        lab.connection("clients", lab.address(3), 8090) as client,
    ):
        for one in (task, process, client):
            one.recv(100)
        lab.run(2, "ip", "link", "set", "eth0", "down")
        lab.cluster.down = {2}
        lab.cluster.services = {5: (Endpoint(DB1),)}
        lab.apply(1, 3)
        for one in (task, process, client):
            # the connection is reset instead of timing out after 15 minutes
            until(partial(is_reset, one))
        assert set(lab.ask("1t2", SERVICE)) == {f"1t3 saw {WEB}"}
    lab.run(2, "ip", "link", "set", "eth0", "up")
    lab.cluster.down = set()
    lab.apply()
