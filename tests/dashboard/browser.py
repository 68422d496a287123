"""A browser for dashboard tests: Debian's Chromium, driven by Playwright.

It runs in its own network namespace, because Chromium aborts all requests whenever a network
interface changes, and concurrent tests keep starting engines and containers. TCP bridges make
agents on the host's loopback reachable at the same addresses.
"""

import asyncio
import contextlib
import os
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from playwright.async_api import Browser, Error, Page, async_playwright, expect

from tests.fakes.served import stop_accepting
from tests.faults.networks import inside, namespace_name

CHROMIUM = shutil.which("chromium") or ""
LOAD_MS = 30_000  # default timeout, generous enough for a busy machine
LAUNCH_MS = 120_000  # The first launch has to read the browser from disk.
expect.set_options(timeout=LOAD_MS)


def require_browser() -> None:
    """Skip the test unless Chromium is installed and network namespaces can be created."""
    if not CHROMIUM or os.geteuid() != 0:
        pytest.skip("needs root and Debian's chromium")


class DashboardBrowser:
    """A test browser that opens pages and collects their errors."""

    def __init__(self, browser: Browser, namespace: str) -> None:
        self.browser = browser
        self.faults: list[str] = []  # script errors and Content Security Policy violations
        self.namespace = namespace
        self._bridges: list[asyncio.Server] = []
        self._forwarding: set[asyncio.Task[None]] = set()
        self._writers: list[asyncio.StreamWriter] = []

    async def reach(self, port: int, host: str = "127.0.0.1") -> None:
        """Make a port on this host reachable from the browser at the same address."""
        with inside(self.namespace):
            listening = socket.create_server((host, port))

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                upstream_reader, upstream_writer = await asyncio.open_connection(host, port)
            except OSError:
                # Abort the connection, as if nothing were listening on the port.
                writer.transport.abort()
                return
            self._writers.append(upstream_writer)
            await asyncio.gather(_pump(reader, upstream_writer), _pump(upstream_reader, writer))

        def on_connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._writers.append(writer)
            self._forwarding.add(asyncio.create_task(forward(reader, writer)))

        self._bridges.append(await asyncio.start_server(on_connected, sock=listening))

    async def open(
        self, url: str, width: int = 1280, height: int = 900, token: str = "", scheme: str = "light"
    ) -> Page:
        context = await self.browser.new_context(
            viewport={"width": width, "height": height},
            ignore_https_errors=True,
            color_scheme="dark" if scheme == "dark" else "light",
            accept_downloads=True,
        )
        if token:
            await context.add_init_script(f"sessionStorage.setItem('cube-token', '{token}')")
        page = await context.new_page()
        page.set_default_timeout(LOAD_MS)
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("console", self._on_console_message)
        await page.goto(url)
        return page

    def _on_console_message(self, message: object) -> None:
        text = str(getattr(message, "text", ""))
        if "Content Security Policy" in text or "Uncaught" in text:
            self.faults.append(text)

    async def close(self) -> None:
        """Close the browser, the bridges, and the connections that they still carry."""
        for bridge in self._bridges:
            await stop_accepting(bridge)
            bridge.close()
        with contextlib.suppress(Error):
            await self.browser.close()
        for task in self._forwarding:
            task.cancel()
        for writer in self._writers:
            writer.transport.abort()
        closing = (writer.wait_closed() for writer in self._writers)
        await asyncio.gather(*self._forwarding, *closing, return_exceptions=True)


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    with contextlib.suppress(OSError, RuntimeError):
        writer.close()


@contextlib.asynccontextmanager
async def launch_browser(directory: Path) -> AsyncIterator[DashboardBrowser]:
    """Launch a browser in its own network namespace, with its launcher script in `directory`."""
    require_browser()
    namespace = namespace_name("browser")
    subprocess.run(["ip", "netns", "add", namespace], check=True)
    try:
        subprocess.run(["ip", "-n", namespace, "link", "set", "lo", "up"], check=True)
        program = directory / "chromium"
        program.write_text(
            f'#!/bin/sh\nexec nsenter --net=/run/netns/{namespace} {CHROMIUM} "$@"\n'
        )
        program.chmod(0o755)
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(
                executable_path=program,
                timeout=LAUNCH_MS,
                args=["--no-sandbox", "--disable-dev-shm-usage"],
            )
            found = DashboardBrowser(browser, namespace)
            try:
                yield found
            finally:
                await found.close()
    finally:
        subprocess.run(["ip", "netns", "del", namespace], check=False)
