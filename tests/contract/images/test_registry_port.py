"""Tests for the registry port that the local Docker engine uses.

The port must listen only on loopback and serve only the registry.
"""

import contextlib
import logging
import socket
import ssl
from collections.abc import AsyncIterator

import aiohttp
import pytest

from cube.agent.registry import RegistryPort
from cube.config import Config
from cube.config.settings import BindSection, ImagesSection
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import served
from tests.support.ports import free_port


def config(port: int, address: str = "127.0.0.1") -> Config:
    return Config(bind=BindSection(address=address), images=ImagesSection(port=port))


@contextlib.asynccontextmanager
async def opened(wanted: Config) -> AsyncIterator[RegistryPort]:
    async with served(blobs=FakeBlobs()) as api:
        registry = RegistryPort(wanted)
        assert registry.address() == ""
        await registry.open(api.server.app)
        yield registry
        await registry.close()
        assert registry.address() == ""


async def status(address: str, path: str = "/v2/") -> int:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://{address}{path}") as response,
    ):
        return response.status


@pytest.mark.parametrize(
    ("bind", "host"),
    [
        ("127.0.0.1", "127.0.0.1"), ("127.0.0.2", "127.0.0.2"), ("0.0.0.0", "127.0.0.1"),
        ("10.1.2.3", "127.0.0.1"), ("::1", "127.0.0.1"), ("localhost", "127.0.0.1"), ("::", "127.0.0.1"),
    ],
)  # fmt: skip
async def test_registry_port_listens_only_on_loopback(bind: str, host: str) -> None:
    port = free_port()
    async with opened(config(port, bind)) as registry:
        assert registry.address() == f"{host}:{port}"
        assert await status(registry.address()) == 200
        assert await status(registry.address(), "/v1/status") == 404


async def test_registry_falls_back_to_another_port_and_logs_the_change(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        async with opened(config(port)) as registry:
            assert registry.address() != f"127.0.0.1:{port}"
            assert await status(registry.address()) == 200
            assert f"port={port} instead={registry.address()}" in caplog.text


async def test_setting_registry_port_to_zero_disables_it() -> None:
    async with opened(config(0)) as registry:
        assert registry.address() == ""


async def test_attempt_to_use_tls_on_plaintext_registry_port_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    async with opened(config(free_port())) as registry:
        trust = ssl.create_default_context()
        async with aiohttp.ClientSession() as session:
            with pytest.raises(aiohttp.ClientSSLError):
                await session.get(f"https://{registry.address()}/v2/", ssl=trust)
        assert await status(registry.address()) == 200
    assert caplog.text == ""
