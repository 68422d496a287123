"""Tests for generating the input to `ip`, `wg` and `nft` from a network plan.

The behaviour of the resulting network is tested in tests/network.
"""

import json
import re
import socket
import struct

import msgspec
import pytest

from cube.model.ids import JobId, NodeId, TaskId
from cube.model.network.addressing import NODE_NUMBER_MAX, Transport
from cube.network.adapters.linux import links, rules, wg
from cube.network.adapters.linux.ip_output import parse_state
from cube.network.adapters.linux.links import HostState
from cube.network.adapters.linux.names import ACCEPTED, Names
from cube.network.adapters.linux.watch import removes
from cube.network.core.values import DnsClient, Endpoint, NodeNetwork, Peer, Service, TaskAddress

NAMES = Names("cube", 1)
NEAR = Peer(NodeId("near"), 3, "", 7703, "kn", is_up=True)
FAR = Peer(NodeId("far"), 2, "192.0.2.2", 7703, "kf", is_up=True)


def plan(*peers: Peer, transport: Transport = Transport.WIREGUARD) -> NodeNetwork:
    return NodeNetwork(range="10.212.0.0/14", number=1, transport=transport, mtu=1420, peers=peers)


def service(*addresses: str) -> NodeNetwork:
    endpoints = tuple(Endpoint(one) for one in addresses)
    one = Service(
        job_id=JobId("j"),
        job="shop",
        group="db",
        address="10.214.0.1",
        names=("db",),
        networks=("shop",),
        endpoints=endpoints,
    )
    return msgspec.structs.replace(plan(FAR), services=(one,))


def test_interface_names_are_distinct_and_fit_the_kernel_limit() -> None:
    # the longest name allowed for the `[network] interface` setting
    longest = Names("x" * 8, NODE_NUMBER_MAX)
    interface_names = {longest.gateway, longest.parent, longest.tunnel, longest.inbound}
    assert len(interface_names) == 4
    assert max(map(len, interface_names)) <= 15


def test_firewall_marks_are_unique_and_avoid_bits_used_by_other_software() -> None:
    numbers = (1, 2, 255, 256, NODE_NUMBER_MAX)
    marks = [Names("cube", one).mark(other) for one in numbers for other in numbers]
    assert len(set(marks)) == len(marks)
    assert ACCEPTED not in marks
    assert all(mark < 1 << 32 and not mark & 0xCC000 for mark in marks)


def test_only_missing_network_links_are_created() -> None:
    wanted = plan(FAR, transport=Transport.PLAIN)
    existing = {"cube1": "veth", "cube1p": "veth", "cube1w": "vxlan 7703", "cube1i": "vxlan 7704"}
    assert links.make(wanted, NAMES, HostState(existing), 7703) == ""
    script = links.make(wanted, NAMES, HostState(), 7703).splitlines()
    assert [line.split()[2] for line in script if line.startswith("link add")] == [
        "cube1", "cube1w", "cube1i",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("wanted", "tunnel", "is_replaced"),
    [
        (plan(FAR), "wireguard", False),
        (plan(FAR), "tun", False),
        (plan(FAR), "vxlan 7703", True),
        (plan(FAR, transport=Transport.PLAIN), "vxlan 9999", True),
        (plan(NEAR), "wireguard", True),
    ],
)
def test_tunnel_that_does_not_match_the_plan_is_deleted(
    wanted: NodeNetwork, tunnel: str, is_replaced: bool
) -> None:
    existing = {"cube1": "veth", "cube1p": "veth", "cube1w": tunnel}
    script = links.make(wanted, NAMES, HostState(existing), 7703)
    assert ("link del cube1w" in script) is is_replaced


def test_network_setup_deletes_only_stale_routes_and_ip_rules_that_cube_created() -> None:
    """The input is real output of `ip -json -N` from iproute2 6.1."""
    text = links.connect(plan(FAR), NAMES, HostState())
    assert text.count("rule add") == 4
    marks, to_peer = f"{NAMES.marks}", f"{NAMES.mark(2)}"
    net = {"dst": "10.212.0.0", "dstlen": 14, "table": marks, "protocol": "203"}
    existing = [
        {"priority": 0, "src": "all", "table": "255"},
        {"priority": 7000, "src": "10.212.1.1", **net},
        {"priority": 7001, "src": "all", "fwmark": f"{NAMES.mark(2):#x}", "table": to_peer,
         "protocol": "203"},
        {"priority": 7002, "src": "10.212.1.0", "srclen": 24, **net},
        {"priority": 7003, "src": "all", **net},
        {"priority": 7001, "src": "all", "fwmark": f"{NAMES.mark(9):#x}",
         "table": f"{NAMES.mark(9)}", "protocol": "203"},
    ]  # fmt: skip
    routes = [
        {"dst": "10.212.2.0/24", "dev": "cube1w", "table": marks},
        {"dst": "10.212.9.0/24", "dev": "cube1w", "table": marks},
        {"dst": "10.212.9.0/24", "dev": "cube5w", "table": f"{Names('cube', 5).marks}"},
        {"dst": "10.212.9.0/24", "dev": "eth0"},
    ]
    known = parse_state(NAMES, "[]", json.dumps(routes), json.dumps(existing))
    text = links.connect(plan(FAR), NAMES, known)
    assert "rule add" not in text
    deletions = [line for line in text.splitlines() if " del " in line]
    assert deletions == [
        f"route del 10.212.9.0/24 table {marks}",
        f"rule del pref 7001 fwmark {NAMES.mark(9):#x} lookup {NAMES.mark(9)} protocol 203",
    ]


def test_interfaces_get_their_mac_addresses_when_they_are_created() -> None:
    """udev replaces an address that the kernel chose, and may overwrite one that is set later."""
    script = links.make(plan(FAR, transport=Transport.PLAIN), NAMES, HostState(), 7703)
    found = dict(re.findall(r"(?:link add|peer name) (\w+) address (\S+)", script))
    assert sorted(found) == ["cube1", "cube1i", "cube1p", "cube1w"]
    assert found["cube1i"] == found["cube1w"] == "02:00:00:00:00:01"
    assert found["cube1"] != found["cube1p"]


def test_mac_address_of_a_tunnel_is_set_again_only_if_it_is_wrong() -> None:
    existing = [
        {"ifname": "cube1i", "address": "2a:af:1e:71:f1:6b"},
        {"ifname": "cube1w", "address": "02:00:00:00:00:01"},
    ]
    current = parse_state(NAMES, json.dumps(existing), "[]", "[]")
    script = links.connect(plan(FAR, transport=Transport.PLAIN), NAMES, current)
    assert re.findall(r"link set (\w+) address (\S+)", script) == [("cube1i", "02:00:00:00:00:01")]
    assert script.index(" address ") < script.index("neigh replace")


def test_wireguard_endpoint_is_written_only_when_the_peer_address_changes() -> None:
    """WireGuard follows a roaming peer, so rewriting the old address would disconnect it."""
    wanted = plan(FAR, NEAR)
    first = wg.configuration(wanted, "secret", 7703, {})
    assert "Endpoint = 192.0.2.2:7703" in first
    assert "kn" not in first
    again = wg.configuration(wanted, "secret", 7703, wg.endpoints(wanted))
    assert first == again + "Endpoint = 192.0.2.2:7703\n"
    ipv6 = plan(msgspec.structs.replace(FAR, address="2001:db8::2"))
    assert wg.endpoints(ipv6) == {"kf": "[2001:db8::2]:7703"}


def table(wanted: NodeNetwork) -> rules.Table:
    return rules.table(wanted, NAMES, 7703, "10.212.1.1", {})


def test_task_changes_update_nftables_set_elements_incrementally() -> None:
    one, two = table(service("10.212.1.2")), table(service("10.212.1.2", "10.212.2.2"))
    assert two.since(two) == ""
    lines = two.since(one).splitlines()
    assert [line.split()[:5] for line in lines] == [
        ["delete", "element", "inet", "cube1", "vips_12"],
        ["add", "element", "inet", "cube1", "vips_12"],
    ]
    assert lines[0].count("10.214.0.1 . ") == lines[1].count(" : 10.212.2.2") == 6
    none = table(service())
    assert "served" in none.since(one)
    # When the rules change, the whole table is replaced.
    assert two.since(table(plan(FAR, NEAR))) == two.whole()


@pytest.mark.parametrize("transport", list(Transport))
def test_every_source_nat_rule_that_shares_an_address_chooses_an_ephemeral_port(
    transport: Transport,
) -> None:
    text = table(plan(NEAR, FAR, transport=transport)).whole()
    checked = 0
    for chain in text.split("chain ")[1:]:
        has_ports = True  # whether TCP and UDP packets get as far as this rule
        for rule in map(str.strip, chain.splitlines()):
            if not re.search(r"(?<![&=] )\b(snat|masquerade)\b", rule):
                continue
            checked += 1
            is_limited = ":32768-60999" in rule
            keeps_address = "snat ip to ip saddr" in rule  # or its own stand-in
            assert is_limited or keeps_address or "@port_owners" in rule or not has_ports, rule
            if re.match(r"meta l4proto { tcp, udp } (snat|masquerade)", rule):
                has_ports = False
    assert checked


def test_only_clients_that_share_a_network_with_a_task_may_reach_it() -> None:
    wanted = msgspec.structs.replace(
        plan(),
        local_tasks=(TaskAddress("10.212.1.2", ("shop",), TaskId("t")),),
        clients={
            "10.212.1.2": DnsClient(JobId("j"), "db", ("shop",)),
            "10.212.2.2": DnsClient(JobId("k"), "web", ("blog",)),
            "10.212.2.3": DnsClient(JobId("l"), "proxy", ("blog", "shop")),
        },
    )
    sets = {one.name: one.elements for one in table(wanted).sets}
    classes = dict(one.split(" : ") for one in sets["class"])
    allowed = {one.split(" . ")[1] for one in sets["allow"]}
    assert {address for address, kind in classes.items() if kind in allowed} == {
        "10.212.1.2", "10.212.2.3",
    }  # fmt: skip


def message(kind: int, body: bytes, who: int = 7) -> bytes:
    return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, who) + body


def attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value.ljust((len(value) + 3) & ~3, b"\0")


TABLE_GONE = message(10 << 8 | 2, bytes(4) + attribute(1, b"cube1\0"))
THEIR_RULE_GONE = message(
    10 << 8 | 8, bytes(4) + attribute(1, b"filter\0") + attribute(2, b"INPUT\0")
)


@pytest.mark.parametrize(
    ("data", "is_nftables", "expected"),
    [
        (TABLE_GONE, True, True),
        # a message sent by this agent
        (message(10 << 8 | 2, bytes(4) + attribute(1, b"cube1\0"), who=42), True, False),
        (message(10 << 8 | 2, bytes(4) + attribute(1, b"cube12\0")), True, False),
        # a message reporting that a table was created
        (message(10 << 8 | 0, bytes(4) + attribute(1, b"cube1\0")), True, False),
        (THEIR_RULE_GONE, True, True),
        (THEIR_RULE_GONE[:-3] + TABLE_GONE, True, False),  # truncated message
        (message(17, bytes(16) + attribute(3, b"cube1w\0")), False, True),
        (message(17, bytes(16) + attribute(3, b"eth0\0")), False, False),
        (message(16, struct.pack("=BBHiII", 0, 0, 0, 5, 1, 0) + attribute(3, b"cube1\0")), False, False),
        (message(16, struct.pack("=BBHiII", 0, 0, 0, 5, 0, 0) + attribute(3, b"cube1\0")), False, True),
        (message(25, bytes([socket.AF_INET, 0, 0, 0, 0, 203, 0, 0, 0, 0, 0, 0])), False, True),
        (message(25, bytes(12)), False, False),
        (b"", True, False),
        (b"\xff" * 40, False, False),
        (bytes(40), True, False),
    ],
)  # fmt: skip
def test_removal_of_network_objects_by_other_programs_is_detected_from_netlink_messages(
    data: bytes, is_nftables: bool, expected: bool
) -> None:
    assert removes(data, NAMES, is_nftables, own=[42]) is expected
