"""Tests for the checks and decisions that precede `cube host add`."""

from ipaddress import IPv4Network

import pytest

from cube.cli.commands.hosts import planning, remote, software
from cube.cli.commands.hosts.reachability import Route
from cube.cli.commands.hosts.survey import Host
from cube.cli.exits import USAGE, CommandError
from cube.client.ssh import Destination
from tests.support.cli.host_planning import host


@pytest.mark.parametrize(
    ("line", "lacks", "why"),
    [
        ("kernel FreeBSD", "", "the host does not run Linux"),
        ("machine armv7l", "", "the armv7l architecture is not supported"),
        ("libc ", "", "the host does not use glibc"),
        ("libc glibc 2.17", "", "the host has glibc 2.17, but Cube requires 2.28"),
        ("libc glibc 2.9", "", "the host has glibc 2.9, but Cube requires 2.28"),
        ("", "systemd", "the host does not run systemd"),
    ],
)
def test_unsupported_system_is_refused_with_the_reason(line: str, lacks: str, why: str) -> None:
    with pytest.raises(CommandError) as caught:
        host(1, line, lacks=lacks)
    assert (caught.value.code, caught.value.why) == (USAGE, why)


@pytest.mark.parametrize(
    ("hosts", "cluster", "expected"),
    [
        ([host(1), host(2), host(3, "machine aarch64")], "", []),
        ([host(1, cluster="a"), host(2)], "a", []),
        ([host(1), host(2, "boot boot1")], "", ["root@h1 and root@h2 are the same host"]),
        ([host(1), host(2, cluster="b")], "", ["root@h2 belongs to another cluster"]),
        ([host(1, cluster="b")], "a", ["root@h1 belongs to another cluster"]),
        (
            [host(1, cluster="a"), host(1, "boot other", cluster="a")],
            "a",
            ["root@h1 and root@h1 are clones of the same node"],
        ),
        (
            [host(1, "tcp 1E14", "udp 1E17")],
            "",
            ["another program is using TCP 7700 and UDP 7703 on root@h1"],
        ),
        ([host(1, "tcp 1E14", "config [bind]", "config http = 7800")], "", []),
        ([host(1, "tcp 1E14", "service activating")], "a", []),
        (
            [host(1, "config [cluster]", 'config join = ["10.1.1.1"]')],
            "",
            ["root@h1 is configured to join the cluster at 10.1.1.1"],
        ),
        ([host(1, "has docker-snap")], "", ["root@h1 has Docker's snap"]),
        ([host(1, "has docker-snap", cluster="a")], "a", []),
        ([host(1, lacks="apt-get")], "", []),
        ([host(1, lacks="apt-get wg")], "", ["cannot install packages on root@h1"]),
        (
            [host(1, "has dnf", "family rocky", lacks="apt-get dockerd")],
            "",
            ["cannot install Docker on root@h1"],
        ),
    ],
)
def test_hosts_that_cannot_be_added_are_named(
    hosts: list[Host], cluster: str, expected: list[str]
) -> None:
    assert [error.what for error in planning.problems(hosts, cluster)] == expected


@pytest.mark.parametrize(
    ("lines", "lacks", "packages"),
    [
        ((), "dockerd ip", ["docker.io", "iproute2"]),
        (("has dnf", "family fedora"), "apt-get dockerd ip", ["moby-engine", "iproute"]),
        (("has dnf", "family amzn"), "apt-get dockerd conntrack", ["docker", "conntrack-tools"]),
    ],
)
def test_packages_have_the_names_of_the_hosts_distribution(
    lines: tuple[str, ...], lacks: str, packages: list[str]
) -> None:
    assert software.missing_packages(host(1, *lines, lacks=lacks)) == packages


@pytest.mark.parametrize(
    ("one", "network", "addresses"),
    [
        (host(), None, ["203.0.113.1", "10.0.0.1"]),
        (host(dialled=""), None, ["10.0.0.1"]),
        (host(dialled="10.0.0.1"), None, ["10.0.0.1"]),
        (host(), "100.64.0.0/10", ["100.64.0.1"]),
        (host(), "203.0.113.0/24", ["203.0.113.1"]),
    ],
)
def test_named_address_is_preferred_unless_a_network_is_given(
    one: Host, network: str | None, addresses: list[str]
) -> None:
    assert planning.candidates(one, IPv4Network(network) if network else None) == addresses


def test_host_outside_the_given_network_is_refused_with_its_addresses() -> None:
    with pytest.raises(CommandError) as caught:
        planning.candidates(host(), IPv4Network("192.168.0.0/16"))
    assert caught.value.why == "its addresses are 10.0.0.1, 100.64.0.1"


@pytest.mark.parametrize(
    ("firewall", "command"),
    [
        ("ufw", "on root@h2: ufw allow 7701/tcp; ufw allow 7703/udp"),
        ("firewalld", "on root@h2: firewall-cmd --add-port=7701/tcp --add-port=7703/udp &&"),
        ("", "in your provider's firewall, open TCP 7700, 7701, 7702 and UDP 7702, 7703"),
    ],
)
def test_missing_firewall_rules_are_named_with_their_command(firewall: str, command: str) -> None:
    first, second = host(1), host(2, f"firewall {firewall}", "has trusted-zone")
    blocked = [
        Route(first.destination, second.destination, "203.0.113.2", protocol, port)
        for protocol, port in (("udp", 7703), ("tcp", 7701))
    ]
    problem = planning.firewall_problem([first, second], blocked)
    assert problem is not None
    assert problem.why == "203.0.113.2 is not reachable on TCP 7701 and UDP 7703 from root@h1"
    assert command in problem.hint
    assert planning.firewall_problem([first, second], []) is None


def test_firewalld_without_the_trusted_zone_is_a_missing_rule() -> None:
    problem = planning.firewall_problem([host(1, "firewall firewalld")], [])
    assert problem is not None
    assert "--zone=trusted --add-interface=cube+" in problem.hint


def test_plan_lists_only_what_is_missing() -> None:
    hosts = [
        host(1, "sha256 abc", "service active", cluster="a"),
        host(2, "sha256 abc", cluster="a"),
        host(3, lacks="dockerd running-docker rsync"),
    ]
    assert planning.changes(hosts, {hosts[2].destination: "203.0.113.3"}) == [
        "  root@h2 (Debian 12, amd64): start its agent",
        "  root@h3 (Debian 12, amd64): install docker.io, rsync, Cube; run a node at 203.0.113.3",
    ]


@pytest.mark.parametrize("at_once", [1, 4])
def test_failures_on_several_hosts_are_reported_together(at_once: int) -> None:
    def work(name: str) -> None:
        if name != "h2":
            raise CommandError(USAGE, f"{name} is broken", "badly", "mend it")

    with pytest.raises(CommandError) as caught:
        remote.for_each(["h1", "h2", "h3"], work, at_once)
    assert caught.value.why == "h1 is broken\n  badly\nh3 is broken\n  badly"
    assert caught.value.hint == "mend it"


def test_ports_of_sites_are_not_tested_through_the_hosts_own_firewall() -> None:
    assert [route.port for route in planning.site_routes(host(1))] == [80, 443]
    assert not planning.site_routes(host(1, "firewall ufw"))


def test_missing_ssh_names_the_package_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cube.client.ssh._control_dir", lambda: "")  # it would be left in /tmp
    monkeypatch.setenv("PATH", "/none")
    with pytest.raises(CommandError) as raised:
        remote.attempt(Destination("root", "127.0.0.1", 0), "true")
    assert "openssh-client" in raised.value.hint
