"""Tests that the meter tells a real connection that awaits a reply from one that has got it."""

import asyncio
import os
import socket
from collections.abc import Iterator

import pytest

from cube.drivers.traffic import ProcessMeter
from cube.ports.traffic import Listener

Ends = dict[str, socket.socket]


@pytest.fixture
def ends() -> Iterator[Ends]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), 10, ("127.0.0.77", 0)) as client,
        listener.accept()[0] as server,
    ):
        yield {"c": client, "s": server}


async def owed() -> list[bool]:
    await asyncio.sleep(0.3)  # the connection must be older than the kernel's delayed ACK
    traffic = await ProcessMeter(os.getpid()).read()
    assert traffic is not None
    assert (traffic.is_listening, traffic.accepted) == (True, None)
    return [one.owes_reply for one in traffic.connections if one.client == "127.0.0.77"]


@pytest.mark.parametrize("speakers", ["", "s", "c", "cs", "csc", "cscs", "cscscsc", "cscscscs"])
async def test_connection_owes_a_reply_if_the_client_spoke_last(ends: Ends, speakers: str) -> None:
    for speaker in speakers:
        ends[speaker].sendall(b"hello")
        ends["s" if speaker == "c" else "c"].recv(5)
    assert await owed() == [speakers.endswith("c")]


async def test_connection_owes_a_reply_while_the_client_is_slow_to_read(ends: Ends) -> None:
    ends["s"].setblocking(False)
    ends["s"].send(bytes(32 << 20))
    assert await owed() == [True]


async def test_meter_sees_a_port_that_opens_after_its_first_reading() -> None:
    meter = ProcessMeter(os.getpid())
    await meter.read()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        traffic = await meter.read()
        assert traffic is not None
        assert listener.getsockname()[1] in traffic.ports


@pytest.mark.parametrize(
    ("address", "is_ipv6_only"), [("127.0.0.1", False), ("::1", True), ("::", True), ("::", False)]
)
async def test_meter_lists_the_address_of_a_listener(address: str, is_ipv6_only: bool) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    is_dual = address == "::" and not is_ipv6_only
    try:
        server = socket.create_server((address, 0), family=family, dualstack_ipv6=is_dual)
    except OSError, ValueError:
        pytest.skip("this host has no IPv6")
    with server:
        expected = Listener(address, server.getsockname()[1], is_ipv6_only)
        assert expected in (await ProcessMeter(os.getpid()).listeners() or ())


async def test_meter_without_a_process_sees_nothing() -> None:
    assert await ProcessMeter(0).read() is None
