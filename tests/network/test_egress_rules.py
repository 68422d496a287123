"""Tests that the kernel keeps tasks away from a cloud's metadata and from the agents' own ports."""

import asyncio
import contextlib
import errno
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.host.file_disk import FileDisk
from cube.model.ids import TaskId
from cube.model.job import Protocol
from cube.model.network.addressing import gateway, task_address
from cube.model.network.egress import Refused
from cube.network.adapters.linux.egress import LinuxEgress
from cube.network.adapters.linux.identity import TaskIdentities
from cube.network.core.values import AgentPort
from tests.faults.networks import inside
from tests.network.lab import AGENT_PORT, GOSSIP_PORT, RAFT_PORT, RANGE, Lab

pytestmark = [pytest.mark.root, pytest.mark.promise("P2")]

# From the documentation of AWS (instances and ECS), Scaleway, Alibaba, Azure and Oracle.
METADATA = (
    "169.254.169.254",
    "169.254.170.2",
    "169.254.42.42",
    "100.100.100.200",
    "168.63.129.16",
    "192.0.0.192",
)
REFUSED = "ConnectionRefusedError"


@pytest.fixture(scope="module", autouse=True)
def cloud(lab: Lab) -> Iterator[None]:
    """Serve the metadata on the hosts' router, and open the hosts' firewalls."""
    for host in (1, 2):
        lab.run(host, "iptables", "-P", "INPUT", "ACCEPT")
    with contextlib.ExitStack() as stack:
        for address in METADATA:
            lab.run("clients", "ip", "address", "add", f"{address}/32", "dev", "lo")
            for port in (53, 80, 123):
                stack.enter_context(lab.listening("clients", "cloud", address, port))
        yield


def tcp(lab: Lab, where: int | str, address: str, port: int) -> str:
    [outcome] = lab.ask(where, address, port)
    return outcome.split()[0]


@pytest.mark.parametrize("address", METADATA)
def test_task_gets_only_dns_and_ntp_from_metadata_address(lab: Lab, address: str) -> None:
    assert [tcp(lab, "1t2", address, port) for port in (53, 80, 123)] == ["cloud", REFUSED, REFUSED]
    for port in (53, 123):
        assert lab.ask_udp("1t2", address, port).startswith("cloud")
    assert tcp(lab, 1, address, 80) == "cloud"


def test_metadata_is_open_only_to_the_task_with_the_permission(lab: Lab) -> None:
    lab.cluster.metadata_users = (task_address(RANGE, 1, 3),)
    lab.apply()
    assert [tcp(lab, task, METADATA[0], 80) for task in ("1t3", "1t2")] == ["cloud", REFUSED]
    with lab.listening(2, "agent", port=RAFT_PORT):
        assert tcp(lab, "1t3", lab.address(2), RAFT_PORT) == REFUSED
    lab.cluster.metadata_users = ()
    lab.apply()
    assert tcp(lab, "1t3", METADATA[0], 80) == REFUSED


def test_metadata_is_refused_when_the_host_redirects_it_to_a_proxy(lab: Lab) -> None:
    rule = f"PREROUTING -d 169.254.170.23 -j DNAT --to-destination {lab.address(1)}"
    lab.run(1, "iptables", "-t", "nat", "-A", *rule.split())
    with lab.listening(1, "proxy", port=80):
        assert tcp(lab, "1t2", lab.address(1), 80) == "proxy"
        assert tcp(lab, "1t2", "169.254.170.23", 80) == REFUSED


def test_task_reaches_api_but_not_raft_or_gossip_of_any_node(lab: Lab) -> None:
    lab.run(1, "ip", "address", "add", "192.0.2.7/32", "dev", "lo")
    targets = ((1, lab.address(1)), (1, "192.0.2.7"), (1, gateway(RANGE, 1)), (2, lab.address(2)))
    for host, address in targets:
        with contextlib.ExitStack() as stack:
            for port in (AGENT_PORT, RAFT_PORT, GOSSIP_PORT):
                stack.enter_context(lab.listening(host, "agent", address, port))
            assert tcp(lab, "1t2", address, AGENT_PORT) == "agent"
            assert tcp(lab, "1t2", address, RAFT_PORT) == REFUSED
            assert not lab.ask_udp("1t2", address, GOSSIP_PORT, timeout_s=2).startswith("agent")
            assert tcp(lab, 1, address, RAFT_PORT) == "agent"


def test_task_may_use_the_raft_port_number_elsewhere(lab: Lab) -> None:
    for where, address in (("2t2", task_address(RANGE, 2, 2)), ("clients", "10.99.0.250")):
        with lab.listening(where, "other", port=RAFT_PORT):
            assert tcp(lab, "1t2", address, RAFT_PORT) == "other"


def test_only_cubes_containers_are_refused_on_engine_bridges(lab: Lab, tmp_path: Path) -> None:
    disk = FileDisk(tmp_path)
    egress = LinuxEgress(disk, lab.interface, TaskIdentities(disk))
    plain, allowed = TaskId("plain"), TaskId("allowed")
    containers = {
        "docker0": (egress.mac_address(plain), REFUSED),
        "docker1": ("02:42:ac:11:00:02", "cloud"),  # as Docker chooses it
        "cbr-1": ("02:42:ac:11:00:03", REFUSED),
        "cbr-2": (egress.mac_address(allowed), "cloud"),
    }
    lab.run(3, "iptables", "-P", "FORWARD", "ACCEPT")
    lab.run(3, "ip6tables", "-P", "INPUT", "ACCEPT")
    lab.run(3, "iptables", "-t", "nat", "-A", "POSTROUTING", "-o", "eth0", "-j", "MASQUERADE")
    lab.run(3, "ip", "address", "add", "fd00:ec2::254/128", "dev", "lo")
    with inside(lab.space(3)):
        asyncio.run(egress.apply([AgentPort(lab.address(2), Protocol.TCP, RAFT_PORT)], [allowed]))
        listener = socket.create_server(("fd00:ec2::254", 80), family=socket.AF_INET6)
    for n, (name, (mac, expected)) in enumerate(containers.items()):
        peer = f"peer name eth0 address {mac} netns {lab.space(name)}"
        for where, line in (
            (3, f"netns add {lab.space(name)}"),
            (3, f"link add {name} up type veth {peer}"),
            (3, f"address add 172.17.{n}.1/24 dev {name}"),
            (3, f"address add fd17:{n}::1/64 dev {name} nodad"),
            (name, "link set eth0 up"),
            (name, f"address add 172.17.{n}.2/24 dev eth0"),
            (name, f"address add fd17:{n}::2/64 dev eth0 nodad"),
            (name, f"route add default via 172.17.{n}.1"),
            (name, f"route add default via fd17:{n}::1"),
        ):
            lab.run(where, "ip", *line.split())
        assert tcp(lab, name, METADATA[0], 80) == expected, name
        with inside(lab.space(name)), socket.socket(socket.AF_INET6) as sock:
            error = sock.connect_ex(("fd00:ec2::254", 80))
        assert error == (errno.ECONNREFUSED if expected == REFUSED else 0), name
    listener.close()
    with lab.listening(2, "agent", port=RAFT_PORT):
        found = [tcp(lab, name, lab.address(2), RAFT_PORT) for name in containers]
    assert found == [REFUSED, "agent", REFUSED, REFUSED]
    with inside(lab.space(3)):
        assert asyncio.run(egress.refusals(3, [plain, allowed])) == {
            (plain, Refused.METADATA),
            (plain, Refused.AGENTS),
            (allowed, Refused.AGENTS),
        }
        asyncio.run(egress.take_down())
    disk.close()
    assert tcp(lab, "cbr-1", METADATA[0], 80) == "cloud"
