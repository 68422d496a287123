"""Tasks come and go, nodes and agents die, firewalls are loaded anew: what was open goes on."""

from __future__ import annotations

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


def wants(lab: Lab, *endpoints: Endpoint) -> None:
    """All nodes send clients of the service, and of port 8090, to these alone."""
    lab.cluster.services = {5: endpoints}
    there = tuple(Endpoint(one.address, PORT) for one in endpoints)
    lab.cluster.published = {(Protocol.TCP, 8090): there, (Protocol.UDP, 8090): there}
    lab.apply()


def says(ask: Callable[[], str], task: str) -> bool:
    return ask().startswith(task)


def echoes(one: socket.socket) -> bool:
    one.sendall(b"more")
    return one.recv(100) == b"more"


def is_reset(one: socket.socket) -> bool:
    """By what is answered to something new."""
    try:
        one.sendall(b"x")
    except ConnectionError:
        return True
    return False


def test_what_is_open_lives_on_when_its_task_is_withdrawn_and_nothing_new_arrives(lab: Lab) -> None:
    wants(lab, *BOTH)
    with contextlib.ExitStack() as stack:
        held: dict[str, socket.socket] = {}
        while len(held) < 4:  # by the service and from outside, each to both
            for where, address, port in (("1t2", SERVICE, PORT), ("clients", lab.address(3), 8090)):
                one = stack.enter_context(lab.connection(where, address, port))
                held.setdefault(one.recv(100).decode(), one)
        wants(lab, Endpoint(DB2))
        assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=12)} == {"2t2"}
        assert {one.split()[0] for one in lab.ask("clients", lab.address(3), 8090, 12)} == {"2t2"}
        assert [echoes(one) for one in held.values()] == [True] * 4
        for one in held.values():
            one.sendall(b"end")
            assert one.recv(100) == b""


def test_udp_clients_that_keep_their_port_find_another_task(lab: Lab) -> None:
    wants(lab, Endpoint(DB1))
    assert lab.ask_udp("1t2", SERVICE, source=4444).startswith("1t3")
    assert lab.ask_udp("clients", lab.address(3), 8090, source=4444).startswith("1t3")
    wants(lab, Endpoint(DB2))
    for where, address, port in (("1t2", SERVICE, PORT), ("clients", lab.address(3), 8090)):
        # A question may be lost: what is remembered of its way is forgotten before the answer comes.
        ask = partial(lab.ask_udp, where, address, port, source=4444, timeout_s=SILENCE_S)
        until(partial(says, ask, "2t2"))


def test_a_service_may_have_more_tasks_than_the_small_map_has_slots(lab: Lab) -> None:
    """Each is counted several times here, as if it were so many. And back."""
    wants(lab, *BOTH * 7)
    for where, address, port in (("1t2", SERVICE, PORT), ("clients", lab.address(3), 8090)):
        said = lab.ask(where, address, port, times=30)
        assert {one.split()[0] for one in said} == {"1t3", "2t2"}
    wants(lab, Endpoint(DB2))
    assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=12)} == {"2t2"}


def test_no_connection_breaks_when_the_same_is_applied_again(lab: Lab) -> None:
    wants(lab, *BOTH)
    with contextlib.ExitStack() as stack:
        held = [stack.enter_context(lab.connection("1t2", SERVICE)) for _ in range(8)]
        said = {one.recv(100).decode().split()[0] for one in held}
        for _ in range(3):
            lab.apply()
        assert all(echoes(one) for one in held)
        assert said <= {"1t3", "2t2"}


def test_200_changes_of_endpoints_fail_no_connection(lab: Lab) -> None:
    wants(lab, *BOTH)
    failed: list[str] = []
    count, is_over = [0] * 4, threading.Event()

    def client(number: int) -> None:
        while not is_over.is_set():
            where, address, port = (
                ("1t2", SERVICE, PORT) if number % 2 else ("clients", lab.address(3), 8090)
            )
            (said,) = lab.ask(where, address, port)
            count[number] += 1
            time.sleep(0.02)  # who changes endpoints needs the processor as well
            if "saw" not in said:
                failed.append(said)

    clients = [threading.Thread(target=client, args=(number,)) for number in range(4)]
    for one in clients:
        one.start()
    try:
        for change in range(200):
            node = change % 3 + 1
            lab.cluster.services = {5: (BOTH[change % 2],) if change % 5 else BOTH}
            there = tuple(Endpoint(one.address, PORT) for one in lab.cluster.services[5])
            lab.cluster.published = {(Protocol.TCP, 8090): there}
            lab.apply(node)
    finally:
        is_over.set()
        for one in clients:
            one.join()
    assert failed == []
    assert min(count) > 0


def test_everything_goes_on_without_the_agent_and_the_next_one_takes_it_over(lab: Lab) -> None:
    wants(lab, *BOTH)
    with lab.connection("1t2", DB2) as across, lab.connection("1t2", DB1) as near:
        for one in (across, near):
            one.recv(100)
        for number in lab.nodes:
            lab.nodes[number].kill()
        assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=12)} == {"1t3", "2t2"}
        assert {one.split()[0] for one in lab.ask("clients", lab.address(3), 8090, 12)} == {
            "1t3",
            "2t2",
        }
        for number in lab.where:
            lab.start(number)
        for number in lab.where:
            assert lab.look(number).public_key == lab.cluster.keys[number]
        wants(lab, Endpoint(DB2))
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
def test_what_others_remove_comes_back(lab: Lab, command: str) -> None:
    wants(lab, Endpoint(DB2))
    names = lab.names(1)
    mended = lab.nodes[1].do("mended")
    command = command.replace("TUNNEL", names.tunnel).replace("GATEWAY", names.gateway)
    lab.run(1, *command.split())
    until(lambda: lab.nodes[1].do("mended") > mended)
    assert set(lab.ask("1t2", SERVICE)) == {f"2t2 saw {WEB}"}


def test_who_waits_for_a_node_that_died_is_led_to_another_task(lab: Lab) -> None:
    """Its first packet chose the dead one, and the kernel remembers that for as long as it is tried."""
    wants(lab, Endpoint(DB2))
    lab.run(2, "ip", "link", "set", "eth0", "down")
    try:
        with ThreadPoolExecutor(1) as beside:
            said = beside.submit(lab.ask, "1t2", SERVICE)
            waiting = ("conntrack", "-L", "-p", "tcp", "--state", "SYN_SENT")
            until(lambda: SERVICE in lab.run(1, *waiting))
            lab.cluster.services = {5: (Endpoint(DB1),)}
            lab.apply(1, 3)
            assert set(said.result()) == {f"1t3 saw {WEB}"}
    finally:
        lab.run(2, "ip", "link", "set", "eth0", "up")


def test_connections_to_a_node_that_is_down_are_reset_and_others_are_found(lab: Lab) -> None:
    wants(lab, Endpoint(DB2))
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
            until(partial(is_reset, one))  # and not after 15 minutes
        assert set(lab.ask("1t2", SERVICE)) == {f"1t3 saw {WEB}"}
    lab.run(2, "ip", "link", "set", "eth0", "up")
    lab.cluster.down = set()
    lab.apply()
