"""Tests for reserving the host ports that the kernel forwards to tasks."""

import errno
import socket

import pytest

from cube.model.job import Protocol
from cube.worker.adapters.held_ports import HeldPorts
from tests.support.ipv6 import ipv6_socket
from tests.support.ports import free_ports

HERE = "127.0.0.1"


@pytest.mark.parametrize("protocol", list(Protocol))
def test_reserved_port_cannot_be_bound_by_other_programs_until_released(protocol: Protocol) -> None:
    [port] = free_ports(1)
    kind = socket.SOCK_STREAM if protocol is Protocol.TCP else socket.SOCK_DGRAM
    held = HeldPorts()
    assert held.hold(frozenset({(protocol, port)})) == frozenset()
    # The reserved port is still reported as free for the task that owns it.
    assert held.port_free(HERE, port, protocol)
    with socket.socket(socket.AF_INET, kind) as other:
        if kind == socket.SOCK_STREAM:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with pytest.raises(OSError, match="in use"):
            other.bind((HERE, port))
        assert held.hold(frozenset()) == frozenset()
        other.bind((HERE, port))


def test_loopback_port_is_reserved_only_on_its_own_address() -> None:
    [port] = free_ports(1)
    wanted = frozenset({(Protocol.TCP, port)})
    held = HeldPorts()
    with socket.socket() as neighbour, socket.socket() as rival:
        neighbour.bind(("127.0.0.53", port))
        assert held.hold(wanted, dict.fromkeys(wanted, frozenset({HERE}))) == frozenset()
        assert held.port_free(HERE, port, Protocol.TCP)
        with pytest.raises(OSError, match="in use"):
            rival.bind((HERE, port))
        assert held.hold(wanted) == wanted  # the same port, now on all addresses
        rival.bind((HERE, port))
        assert held.hold(wanted, dict.fromkeys(wanted, frozenset({HERE}))) == wanted


@pytest.mark.parametrize(("listener", "is_free"), [("127.0.0.53", False), (HERE, True)])
def test_port_on_another_loopback_address_is_checked_on_that_address(
    listener: str, is_free: bool
) -> None:
    [port] = free_ports(1)
    wanted = frozenset({(Protocol.UDP, port)})
    held = HeldPorts()
    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.bind((listener, port))
        taken = held.hold(wanted, dict.fromkeys(wanted, frozenset({"127.0.0.53"})))
        assert taken == (frozenset() if is_free else wanted)
        assert held.port_free("127.0.0.53", port, Protocol.UDP) is is_free
    held.hold(frozenset())


def test_port_with_an_existing_listener_is_reported_as_taken() -> None:
    with socket.socket() as sshd:
        sshd.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sshd.bind((HERE, *free_ports(1)))
        sshd.listen()
        wanted = frozenset({(Protocol.TCP, sshd.getsockname()[1])})
        held = HeldPorts()
        assert held.hold(wanted) == wanted
    assert held.hold(wanted) == frozenset()
    held.hold(frozenset())


@pytest.mark.parametrize("is_first", [True, False])
def test_dns_port_can_be_published_alongside_the_agents_resolver(
    is_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Treat 127.0.0.2 as the gateway address.
    monkeypatch.setattr("cube.worker.adapters.held_ports.RANGES", ("127.0.0.2/32",))
    [port] = free_ports(1)
    wanted = frozenset({(Protocol.TCP, port), (Protocol.UDP, port)})
    held = HeldPorts(HERE, names_port=port)
    with socket.socket() as resolver:
        if is_first:
            resolver.bind(("127.0.0.2", port))
            resolver.listen()
        assert held.hold(wanted) == frozenset()
        if not is_first:
            resolver.bind(("127.0.0.2", port))
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((HERE, port))
    held.hold(frozenset())


def test_dns_port_used_by_the_hosts_resolver_is_reported_as_taken() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as host_resolver:
        host_resolver.bind(("127.0.0.53", 0))
        wanted = frozenset({(Protocol.UDP, host_resolver.getsockname()[1])})
        assert HeldPorts(HERE, names_port=host_resolver.getsockname()[1]).hold(wanted) == wanted


@pytest.mark.parametrize("at_loopback", [False, True])
def test_tunnel_port_cannot_be_reserved_even_before_the_tunnel_exists(at_loopback: bool) -> None:
    """After a reboot, ports are reserved before the tunnel is created.

    If the tunnel could not bind its port, every network update would fail.
    """
    [port] = free_ports(1)
    wanted = frozenset({(Protocol.UDP, port)})
    held = HeldPorts(tunnel_ports=(port,))
    addresses = dict.fromkeys(wanted, frozenset({HERE})) if at_loopback else None
    assert held.hold(wanted, addresses) == wanted
    assert not held.port_free(HERE, port, Protocol.UDP)
    assert held.port_free(HERE, port, Protocol.TCP)
    with socket.socket(type=socket.SOCK_DGRAM) as tunnel:
        tunnel.bind((HERE, port))


@pytest.mark.parametrize(
    ("listener", "is_used"), [("127.0.0.53", True), (HERE, False), ("0.0.0.0", False)]
)
def test_listener_is_detected_even_if_it_is_not_on_the_nodes_address(
    listener: str, is_used: bool
) -> None:
    [port] = free_ports(1)
    # established connections must not count as listeners
    target = "127.0.0.53" if listener == "0.0.0.0" else listener
    with socket.create_server((listener, port)), socket.create_connection((target, port)):
        assert HeldPorts(HERE).is_used_elsewhere((Protocol.TCP, port)) is is_used


def test_port_reserved_on_loopback_does_not_mask_a_listener_on_the_nodes_address() -> None:
    """If a task could start on a port that another program listens on, Cube would mistake that
    program's listener for the task's. The task's job could then publish the port.
    """
    [port] = free_ports(1)
    key = (Protocol.TCP, port)
    held = HeldPorts()
    assert not held.hold(frozenset({key}), {key: frozenset({"127.0.0.53"})})
    try:
        assert held.port_free(HERE, port, Protocol.TCP)
        with socket.create_server((HERE, port)):
            assert not held.port_free(HERE, port, Protocol.TCP)
            assert not held.port_free("0.0.0.0", port, Protocol.TCP)
            assert held.port_free("127.0.0.53", port, Protocol.TCP)
    finally:
        held.hold(frozenset())


KINDS = {Protocol.TCP: socket.SOCK_STREAM, Protocol.UDP: socket.SOCK_DGRAM}


@pytest.mark.parametrize("protocol", list(Protocol))
@pytest.mark.parametrize("address", ["::", "::1"])
@pytest.mark.parametrize("use", ["host", "loopback", "dns"])
def test_reserved_port_cannot_be_bound_over_ipv6_until_released(
    protocol: Protocol, address: str, use: str
) -> None:
    [port] = free_ports(1)
    wanted = frozenset({(protocol, port)})
    held = HeldPorts(names_port=port) if use == "dns" else HeldPorts()
    at_loopback = dict.fromkeys(wanted, frozenset({HERE})) if use == "loopback" else None
    with ipv6_socket(KINDS[protocol]) as other:
        assert not held.hold(wanted, at_loopback)
        assert held.port_free(HERE, port, protocol)
        with pytest.raises(OSError, match="in use"):
            other.bind((address, port))
        held.hold(frozenset())
        other.bind((address, port))


@pytest.mark.parametrize("protocol", list(Protocol))
def test_port_with_an_existing_ipv6_listener_is_reported_as_taken(protocol: Protocol) -> None:
    [port] = free_ports(1)
    wanted = frozenset({(protocol, port)})
    held = HeldPorts()
    with ipv6_socket(KINDS[protocol]) as other:
        other.bind(("::", port))
        if protocol is Protocol.TCP:
            other.listen()
        assert held.hold(wanted) == wanted
        for host in ("0.0.0.0", HERE, "192.0.2.1"):
            assert not held.port_free(host, port, protocol)
        # No IPv6 address stands in for the other loopback addresses.
        assert held.port_free("127.0.0.53", port, protocol)
        assert not held.hold(wanted, dict.fromkeys(wanted, frozenset({"127.0.0.53"})))
    held.hold(frozenset())


@pytest.mark.parametrize("use", ["host", "loopback", "dns"])
def test_port_is_reserved_on_a_kernel_without_ipv6(
    use: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class OnlyIPv4(socket.socket):
        def __init__(self, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, kind)

    [port] = free_ports(1)
    wanted = frozenset({(Protocol.TCP, port)})
    held = HeldPorts(names_port=port) if use == "dns" else HeldPorts()
    monkeypatch.setattr(socket, "socket", OnlyIPv4)
    assert held.port_free(HERE, port, Protocol.TCP)
    at_loopback = dict.fromkeys(wanted, frozenset({HERE})) if use == "loopback" else None
    assert not held.hold(wanted, at_loopback)
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((HERE, port))
    held.hold(frozenset())
