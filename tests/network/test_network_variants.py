"""Tests for less common network setups, such as unencrypted transport or several nodes on one host."""

import shutil
import socket
from pathlib import Path

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import (
    MeshKind,
    Transport,
    gateway,
    service_address,
    task_address,
)
from cube.network.core.values import Endpoint
from tests.network.conftest import skip_reason
from tests.network.lab import MTU, PORT, RANGE, SILENCE_S, Lab, echoes_large_payload, until

pytestmark = pytest.mark.root

SERVICE = service_address(RANGE, 1)


def tables(lab: Lab, host: int) -> str:
    """Return a dump of the host's addresses, links, routes and firewall rules.

    Link-local IPv6 addresses are omitted, because interfaces acquire them after a delay.
    """
    output = "".join(
        lab.run(host, *command.split())
        for command in (
            "ip -4 address",
            "ip link",
            "ip rule",
            "ip route show table all",
            "nft list ruleset",
            "iptables -S",
        )
    )
    return "\n".join(line for line in output.splitlines() if "fe80::" not in line)


def test_overlay_network_without_wireguard_works_with_two_nodes_on_one_host(tmp_path: Path) -> None:
    """Nodes 1 and 2 share a host, and node 3 is on another host. WireGuard is not used.

    Shutting the nodes down must restore their host's original network configuration.
    """
    if reason := skip_reason():
        pytest.skip(reason)
    lab = Lab(tmp_path, {1: 1, 2: 1, 3: 2}, Transport.PLAIN)
    try:
        before = tables(lab, 1)
        lab.apply()
        tasks = [lab.task(node, 2, "shop") for node in (1, 2, 3)]
        isolated_task = lab.task(2, 3, "blog")
        lab.cluster.services = {1: tuple(Endpoint(one) for one in tasks)}
        endpoints = (Endpoint(tasks[2], PORT),)
        lab.cluster.published = {(Protocol.TCP, 8080): endpoints}
        lab.apply()
        assert "wireguard" not in lab.run(1, "ip", "-d", "link")
        for client in ("1t2", "2t2", "3t2"):
            responders = {one.split()[0] for one in lab.ask(client, SERVICE, times=30)}
            assert responders == {"1t2", "2t2", "3t2"}, client
        for node, task in zip((1, 2, 3), tasks, strict=True):
            assert set(lab.ask("2t3", task)) == {"ConnectionRefusedError"}
            assert set(lab.ask(f"{node}t2", isolated_task)) == {"ConnectionRefusedError"}
        assert set(lab.ask("clients", lab.address(1), 8080)) == {"3t2 saw 10.99.0.250"}
        assert {one.split()[0] for one in lab.ask(1, SERVICE, times=30)} == {"1t2", "2t2", "3t2"}

        with lab.connection("3t2", tasks[0]) as one:
            one.recv(100)
            assert echoes_large_payload(one)

        # this is the only resolver that is running
        with lab.resolving(1, "resolver 2", gateway(RANGE, 2)):
            for node, task in zip((1, 2, 3), tasks, strict=True):
                answer = lab.ask_udp(f"{node}t2", gateway(RANGE, node), 53)
                assert answer == f"resolver 2 saw {task}"

        lab.nodes[2].do("take_down")
        lab.cluster.services = {1: (Endpoint(tasks[0]), Endpoint(tasks[2]))}
        lab.apply(1, 3)
        assert {one.split()[0] for one in lab.ask("1t2", SERVICE, times=30)} == {"1t2", "3t2"}
        lab.nodes[1].do("take_down")
        assert tables(lab, 1) == before
    finally:
        lab.close()


def test_idle_connection_survives_turning_wireguard_off_and_on_again(lab: Lab) -> None:
    """The hosts switch transports one at a time.

    During the switch, hosts that use different transports cannot reach each other.
    """
    across = task_address(RANGE, 2, 2)
    with lab.connection("1t2", across) as one:
        one.recv(100)
        for transport in (Transport.PLAIN, Transport.WIREGUARD):
            # Only idle connections survive a change of transport (docs/reference/network.md). Send the
            # delayed ACK now, and then make a round trip to be sure that the ACK has arrived.
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            lab.ask("1t2", across)
            lab.cluster.transport = transport
            for number in lab.nodes:
                lab.apply(number)
            assert set(lab.ask("1t2", across)) == {f"2t2 saw {task_address(RANGE, 1, 2)}"}
            assert echoes_large_payload(one)


def test_tasks_on_one_host_reach_each_other_without_wireguard_tools(tmp_path: Path) -> None:
    """Connections to tasks on other hosts are refused immediately, and the node reports which
    package to install.
    """
    if reason := skip_reason():
        pytest.skip(reason)
    lab = Lab(tmp_path, {1: 1, 2: 1, 3: 2}, path="/nonexistent")  # Debian installs wg in /usr/bin
    try:
        mesh = lab.mesh_of(1)
        assert (mesh.kind, mesh.public_key) == (MeshKind.KERNEL, "")
        assert mesh.reason == "no connectivity to other hosts: install wireguard-tools"
        lab.apply()
        tasks = [lab.task(node, 2, "shop") for node in (1, 2, 3)]
        lab.apply()
        assert set(lab.ask("1t2", tasks[1])) == {f"2t2 saw {tasks[0]}"}
        assert set(lab.ask("1t2", tasks[2]) + lab.ask(1, tasks[2])) == {"ConnectionRefusedError"}
    finally:
        lab.close()


def test_network_status_includes_a_reason_only_if_wireguard_runs_in_userspace(lab: Lab) -> None:
    mesh = lab.mesh_of(1)
    assert mesh.kind in (MeshKind.KERNEL, MeshKind.USERSPACE)
    assert mesh.mtu == MTU
    assert bool(mesh.reason) == (mesh.kind is MeshKind.USERSPACE)


def test_tunnel_works_between_hosts_with_ipv6_addresses(lab: Lab) -> None:
    hosts = lab.cluster.hosts
    lab.cluster.hosts = {number: f"fd00:99::{number}" for number in hosts}
    for number, address in lab.cluster.hosts.items():
        lab.run(number, "ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad")
        lab.run(number, "nft", "add rule inet cube in ip saddr 10.99.0.0/24 udp dport 7703 drop")
    lab.apply()
    try:
        across = task_address(RANGE, 2, 2)
        assert set(lab.ask("1t2", across)) == {f"2t2 saw {task_address(RANGE, 1, 2)}"}
    finally:
        lab.cluster.hosts = hosts
        lab.heal()
        lab.apply()


def test_node_with_emptied_data_directory_removes_its_old_interfaces(lab: Lab) -> None:
    """The node rejoins with a different node number.

    Its old tunnel must be removed, or the tunnel's port would still be in use.
    """
    lab.nodes[3].kill()
    shutil.rmtree(lab.directory / "n3")
    hosts = lab.cluster.hosts
    lab.cluster.hosts = {1: hosts[1], 2: hosts[2], 4: hosts[3]}
    lab.where = {1: 1, 2: 2, 4: 3}
    del lab.nodes[3]
    lab.start(4, "n3")
    try:
        lab.cluster.keys[4] = lab.mesh_of(4).public_key
        until(lambda: lab.tries(4))
        lab.apply()
        assert lab.names(3).gateway not in lab.run(3, "ip", "-o", "link")
        assert set(lab.ask(3, task_address(RANGE, 1, 2))) == {f"1t2 saw {gateway(RANGE, 4)}"}
    finally:
        lab.nodes.pop(4).kill()
        shutil.rmtree(lab.directory / "n3")
        lab.cluster.hosts, lab.where = hosts, {1: 1, 2: 2, 3: 3}
        lab.start(3)
        lab.cluster.keys[3] = lab.mesh_of(3).public_key
        until(lambda: lab.tries(3))
        lab.apply()


def test_single_node_cluster_creates_no_tunnel(lab: Lab) -> None:
    """A single-node cluster has no second DNS resolver to fall back on.

    While the node's resolver is down, queries are dropped rather than refused, so that clients
    retry.
    """
    hosts = lab.cluster.hosts
    lab.cluster.hosts = {1: hosts[1]}
    lab.cluster.services = {1: (Endpoint(task_address(RANGE, 1, 3)),)}
    lab.apply(1)
    try:
        assert lab.names(1).tunnel not in lab.run(1, "ip", "link")
        assert set(lab.ask("1t2", SERVICE)) == {f"1t3 saw {task_address(RANGE, 1, 2)}"}
        assert lab.ask_udp("1t2", gateway(RANGE, 1), 53, timeout_s=SILENCE_S) == "TimeoutError"
    finally:
        lab.cluster.hosts = hosts
        lab.apply()
