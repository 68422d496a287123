"""Tests of the browser that the dashboard's tests use."""

import asyncio
import gc
import socket
from pathlib import Path

import pytest
from aiohttp import web

from tests.dashboard.browser import launch_browser
from tests.fakes.served import PlainServer
from tests.faults.networks import inside


async def test_connections_through_a_bridge_end_with_the_browser(tmp_path: Path) -> None:
    """A leaked connection would fail whichever later test happens to collect the garbage."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        async with launch_browser(tmp_path) as browser:
            await browser.reach(server.getsockname()[1])
            with inside(browser.namespace):
                client = socket.create_connection(server.getsockname())
            accepted, _ = await asyncio.get_running_loop().sock_accept(server)
        with client, accepted:
            for end in client, accepted:
                end.setblocking(False)
                assert end.recv(1) == b""


@pytest.mark.parametrize("iterations", range(5))
async def test_server_does_not_leak_a_connection_that_arrives_as_it_closes(iterations: int) -> None:
    """An open page reconnects at any time, including while the server is closing."""
    server = PlainServer(web.Application())
    await server.start_server()
    with socket.create_connection((server.host, server.port)):
        for _ in range(iterations):
            await asyncio.sleep(0)
        await server.close()
        await asyncio.sleep(0)
    gc.collect()  # A leak raises ResourceWarning, which fails the test.
