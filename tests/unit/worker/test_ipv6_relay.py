"""Tests for the relay that serves the IPv6 clients of reserved ports, on real loopback sockets."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from ipaddress import IPv4Address

import pytest

from cube.host import descriptors, ipv6_relay
from cube.host.reserving import reserve
from cube.model.job import Protocol
from cube.worker.adapters import held_ports
from cube.worker.adapters.held_ports import HeldPorts


@pytest.fixture(autouse=True)
def needs_ipv6() -> None:
    sock = reserve("::1", 0, socket.SOCK_STREAM)
    if sock is None:
        pytest.skip("needs IPv6")
    sock.close()


@contextlib.asynccontextmanager
async def relayed_server() -> AsyncIterator[int]:
    """Yield the port of a relayed IPv4 server that greets, and answers after the client's EOF."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(b"!")
            writer.write(b"%d" % len(await reader.read()))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        sock = reserve("::1", port, socket.SOCK_STREAM)
        assert sock is not None
        with sock, contextlib.closing(ipv6_relay.Ipv6Relay()) as relay:
            relay.add(sock)
            yield port


def test_relay_passes_on_a_half_close_and_resets_clients_beyond_its_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ipv6_relay, "FLOWS_PER_CLIENT_MAX", 1)

    async def main() -> None:
        async with relayed_server() as port:
            reader, writer = await asyncio.open_connection("::1", port)
            assert await reader.read(1) == b"!"
            with socket.create_connection(("::1", port)) as second:
                second.setblocking(False)
                with pytest.raises(ConnectionResetError):
                    await asyncio.get_running_loop().sock_recv(second, 1)
            writer.write(bytes(1_000_000))
            writer.write_eof()
            assert await reader.read() == b"1000000"
            writer.close()

    asyncio.run(main())


def test_one_client_cannot_fill_the_relay_of_an_agent_with_few_descriptors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(descriptors, "limit", lambda: 1_024)

    async def main() -> None:
        with contextlib.closing(ipv6_relay.Ipv6Relay()) as relay, contextlib.ExitStack() as stack:
            while greedy := relay._open_upstream(socket.SOCK_STREAM, "127.192.0.1"):
                stack.enter_context(greedy)
            other = relay._open_upstream(socket.SOCK_STREAM, "127.192.0.2")
            assert other is not None
            other.close()

    asyncio.run(main())


def test_clients_of_one_network_share_a_source_and_ipv4_clients_get_none() -> None:
    one, same, other = map(ipv6_relay.source_for, ("2001:db8::1", "2001:db8::2", "2001:db8:1::1"))
    assert one == same != other
    assert IPv4Address(one) in ipv6_relay.REMOTE_CLIENTS
    assert ipv6_relay.source_for("::ffff:192.0.2.1") == ""


def test_ports_are_not_relayed_around_a_restrictive_firewall(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(held_ports, "FIREWALL_INTERVAL_S", 0.01)
    with socket.create_server(("", 0)) as probe:
        port = probe.getsockname()[1]
    ports, rules = frozenset({(Protocol.TCP, port)}), list[str]()

    async def main() -> None:
        held = HeldPorts()
        assert not held.hold(ports)
        held.relay(ports)
        task = asyncio.create_task(held.relay_ipv6(lambda: bool(rules)))

        async def until_relayed(wanted: object) -> None:
            async with asyncio.timeout(60):
                for _ in iter(lambda: held.relayed == wanted, True):
                    await asyncio.sleep(0.01)

        await until_relayed(ports)
        socket.create_connection(("::1", port)).close()
        rules.append("-j DROP")
        await until_relayed(set())
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("::1", port))
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("::", port), family=socket.AF_INET6)
        task.cancel()
        await asyncio.wait([task])
        held.hold(frozenset())

    asyncio.run(main())
