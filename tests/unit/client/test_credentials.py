"""Tests for how the CLI discovers credentials and which servers it sends them to."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from aiohttp import web

from cube.client.client import Client
from cube.client.credentials import Credentials, find
from cube.client.errors import NoAgent
from cube.trust.adapters.tls import NodeTls
from tests.support.cli.credentials import TOKEN, data_dir
from tests.support.trust.node_tls import CLUSTER, Authority


@pytest.fixture
def authority() -> Authority:
    return Authority()


def test_credentials_are_taken_from_flags_then_the_environment_then_the_data_directory(
    authority: Authority, tmp_path: Path
) -> None:
    directory = data_dir(authority, tmp_path / "d", has_token=True)
    env = {"CUBE_DATA_DIR": str(directory)}
    found = find(env, token=None, ca_file=None)
    assert (found.token, found.ca_file, found.is_found) == (TOKEN, f"{directory}/ca.crt", True)
    assert found.node_files is None
    env |= {"CUBE_TOKEN": "of the environment"}
    found = find(env, token=None, ca_file=None)
    assert (found.token, found.is_found) == ("of the environment", False)
    assert find(env, token="given", ca_file=None).token == "given"
    # A different CA means a different cluster, which must not receive this cluster's token.
    env = {"CUBE_DATA_DIR": str(directory), "CUBE_CACERT": "/other"}
    found = find(env, token=None, ca_file=None)
    assert (found.token, found.ca_file) == (None, "/other")
    assert find(env, token=None, ca_file="/given").ca_file == "/given"
    assert TOKEN not in repr(find({"CUBE_DATA_DIR": str(directory)}, token=None, ca_file=None))


def test_node_certificate_is_used_when_data_directory_has_no_token(
    authority: Authority, tmp_path: Path
) -> None:
    directory = data_dir(authority, tmp_path / "d", has_token=False)
    found = find({"CUBE_DATA_DIR": str(directory)}, token=None, ca_file=None)
    assert found.node_files == (f"{directory}/node.crt", f"{directory}/node.key")
    assert find({"CUBE_DATA_DIR": str(tmp_path)}, token=None, ca_file=None) == Credentials()


async def serve(context: ssl.SSLContext | None) -> tuple[web.AppRunner, int, list[dict[str, str]]]:
    """Start a server for /v1/livez and return its runner, port and recorded request headers."""
    received: list[dict[str, str]] = []

    async def answer(request: web.Request) -> web.StreamResponse:
        received.append(dict(request.headers))
        return web.json_response({"status": "alive"})

    app = web.Application()
    app.router.add_get("/v1/livez", answer)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context)
    await site.start()
    return runner, runner.addresses[0][1], received


async def is_alive(address: str, credentials: Credentials) -> bool:
    def call() -> bool:
        with Client([address], credentials, timeout_s=10) as client:
            return client.is_alive()

    return await asyncio.to_thread(call)


async def with_server(
    context: ssl.SSLContext | None,
    body: Callable[[int, list[dict[str, str]]], Awaitable[None]],
) -> None:
    runner, port, received = await serve(context)
    try:
        await body(port, received)
    finally:
        await runner.cleanup()


async def test_token_read_from_the_data_directory_is_sent_only_to_nodes_of_the_same_cluster(
    authority: Authority, tmp_path: Path
) -> None:
    directory = data_dir(authority, tmp_path / "d", has_token=True)
    found = find({"CUBE_DATA_DIR": str(directory)}, token=None, ca_file=None)
    given = Credentials(token=TOKEN)

    async def check_own_cluster(port: int, received: list[dict[str, str]]) -> None:
        assert await is_alive(f"127.0.0.1:{port}", found)
        assert received[-1]["Authorization"] == f"Bearer {TOKEN}"

    async def check_other_cluster(port: int, received: list[dict[str, str]]) -> None:
        for address in (f"127.0.0.1:{port}", f"https://127.0.0.1:{port}"):
            with pytest.raises(NoAgent, match="not signed by the cluster's CA"):
                await is_alive(address, found)
        assert received == []

    async def without_tls(port: int, received: list[dict[str, str]]) -> None:
        for address in (f"127.0.0.1:{port}", f"https://127.0.0.1:{port}"):
            with pytest.raises(NoAgent, match="not HTTPS"):
                await is_alive(address, found)
        assert received == []
        assert await is_alive(f"http://127.0.0.1:{port}", found)
        assert "Authorization" not in received[-1]
        # an explicit token is sent even over plain HTTP
        assert await is_alive(f"http://127.0.0.1:{port}", given)
        assert received[-1]["Authorization"] == f"Bearer {TOKEN}"

    await with_server(NodeTls(directory, CLUSTER).api_server, check_own_cluster)
    other = Authority().node(tmp_path / "other", "n1")
    await with_server(NodeTls(other, CLUSTER).api_server, check_other_cluster)
    await with_server(None, without_tls)


async def test_client_presents_node_certificate_when_server_requires_it(
    authority: Authority, tmp_path: Path
) -> None:
    directory = data_dir(authority, tmp_path / "d", has_token=False)
    found = find({"CUBE_DATA_DIR": str(directory)}, token=None, ca_file=None)
    tls = NodeTls(directory, CLUSTER)

    async def body(port: int, _seen: list[dict[str, str]]) -> None:
        assert await is_alive(f"127.0.0.1:{port}", found)
        with pytest.raises(NoAgent):
            await is_alive(f"127.0.0.1:{port}", Credentials(ca_file=found.ca_file))

    await with_server(tls.server, body)  # this context requires a client certificate
