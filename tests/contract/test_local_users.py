"""Tests that a loopback port tells its own user from the machine's other users."""

import asyncio
import contextlib
import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from aiohttp import web

from cube.agent.listening import ApiServer
from cube.client.errors import ClientError
from cube.client.port_forward import PortForwarder
from cube.config.settings import BindSection
from cube.local_users import is_own
from tests.support.programs import require

OTHER_UID = 4321


@pytest.fixture(params=["linux", "darwin"])
def system(request, monkeypatch):
    if request.param == "darwin":
        require("lsof")
    monkeypatch.setattr("cube.local_users.HAS_PROC", request.param == "linux")
    monkeypatch.delenv("SUDO_UID", raising=False)


def test_own_connection_is_accepted_until_it_is_closed(system):
    """The kernel reports root as the owner of a closed socket, whose data may still be unread."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        with client, server.accept()[0] as connection:
            assert is_own(connection)
            client.close()
            assert not is_own(connection)


@contextlib.contextmanager
def connection_of_another_user():
    with socket.create_server(("127.0.0.1", 0)) as server:
        script = f"exec 3<>/dev/tcp/127.0.0.1/{server.getsockname()[1]}; read"
        with (
            subprocess.Popen(
                ["bash", "-c", script], stdin=subprocess.PIPE, user=OTHER_UID, cwd="/"
            ),
            server.accept()[0] as connection,
        ):
            yield connection


@pytest.mark.root
@pytest.mark.skipif(os.getuid() != 0, reason="needs root")
def test_other_user_is_refused_unless_they_ran_sudo(system, monkeypatch):
    with connection_of_another_user() as connection:
        assert not is_own(connection)
        monkeypatch.setenv("SUDO_UID", str(OTHER_UID))
        assert is_own(connection)


def response_to(uid, port):
    """Return the start of the response to a user's HTTP request, or b"" if it is cut off."""
    script = (
        f"exec 3<>/dev/tcp/127.0.0.1/{port}; printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3; head -c4 <&3"
    )
    return subprocess.run(
        ["bash", "-c", script], user=uid, cwd="/", capture_output=True, check=False
    ).stdout


@pytest.mark.root
@pytest.mark.skipif(os.getuid() != 0, reason="needs root")
@pytest.mark.parametrize(("uid", "response"), [(0, b"HTTP"), (OTHER_UID, b"")])
async def test_api_of_cube_dev_serves_only_its_own_user(uid, response, monkeypatch):
    monkeypatch.delenv("SUDO_UID", raising=False)
    bind = BindSection(address="127.0.0.1", http=0)
    server = ApiServer(web.Application(), bind, None, is_private=True)
    await server.open()
    try:
        assert await asyncio.to_thread(response_to, uid, server.port) == response
    finally:
        await server.close()


@pytest.mark.root
@pytest.mark.skipif(os.getuid() != 0, reason="needs root")
@pytest.mark.parametrize("uid", [0, OTHER_UID])
def test_forwarded_port_opens_a_tunnel_only_for_its_own_user(uid, monkeypatch):
    monkeypatch.delenv("SUDO_UID", raising=False)
    client = Mock(**{"tunnel.side_effect": ClientError("no tunnel")})
    forwarder = PortForwarder(lambda: client, "shop.db", Mock(), Mock())
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        pool.submit(response_to, uid, server.getsockname()[1])
        forwarder._forward(server.accept()[0], "5432")
    assert client.tunnel.called == (uid == 0)
