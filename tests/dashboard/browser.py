"""A browser to try the dashboard with: Debian's Chromium, moved by Playwright.

It has a network namespace of its own. When any interface of its network changes, Chromium gives up all
requests, and tests beside these start engines and containers all the time. Agents that listen on this
host's loopback are reached at the same addresses, over bridges.
"""

from __future__ import annotations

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

from tests.faults.networks import inside, namespace_name

CHROMIUM = shutil.which("chromium") or ""
LOAD_MS = 30_000  # for anything, on a busy machine
LAUNCH_MS = 120_000  # a browser that was never started here is read from the disk first
expect.set_options(timeout=LOAD_MS)


def must_have_a_browser() -> None:
    """Skips the test where there is none, or no right to make a network namespace."""
    if not CHROMIUM or os.geteuid() != 0:
        pytest.skip("needs root and Debian's chromium")


class Eyes:
    """Pages of one browser, and what went wrong in them."""

    def __init__(self, browser: Browser, namespace: str) -> None:
        self.browser = browser
        self.faults: list[str] = []  # errors of scripts and of the policy
        self._namespace = namespace
        self._bridges: list[asyncio.Server] = []

    async def reach(self, port: int, host: str = "127.0.0.1") -> None:
        """What listens there on this host is there for the browser too."""
        with inside(self._namespace):
            listening = socket.create_server((host, port))

        async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                there, back = await asyncio.open_connection(host, port)
            except OSError:
                writer.transport.abort()  # as if nobody listened
                return
            await asyncio.gather(_pump(reader, back), _pump(there, writer))

        self._bridges.append(await asyncio.start_server(carry, sock=listening))

    async def open(
        self, url: str, width: int = 1280, height: int = 900, token: str = "", scheme: str = "light"
    ) -> Page:
        context = await self.browser.new_context(
            viewport={"width": width, "height": height}, ignore_https_errors=True,
            color_scheme="dark" if scheme == "dark" else "light", accept_downloads=True,
        )  # fmt: skip
        if token:
            await context.add_init_script(f"sessionStorage.setItem('cube-token', '{token}')")
        page = await context.new_page()
        page.set_default_timeout(LOAD_MS)
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("console", self._listen)
        await page.goto(url)
        return page

    def _listen(self, message: object) -> None:
        text = str(getattr(message, "text", ""))
        if "Content Security Policy" in text or "Uncaught" in text:
            self.faults.append(text)

    def close(self) -> None:
        for bridge in self._bridges:
            bridge.close()


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    with contextlib.suppress(OSError, RuntimeError):
        writer.close()


@contextlib.asynccontextmanager
async def eyes(directory: Path) -> AsyncIterator[Eyes]:
    """`directory`: for the program that starts the browser."""
    must_have_a_browser()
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
            found = Eyes(browser, namespace)
            try:
                yield found
            finally:
                found.close()
                with contextlib.suppress(Error):
                    await browser.close()
    finally:
        subprocess.run(["ip", "netns", "del", namespace], check=False)
