"""Helpers for dashboard/test_dashboard.py, which other tests use too."""

import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path

from playwright.async_api import Page, expect

from cube.api.security.auth import Access
from tests.dashboard import sample
from tests.dashboard.browser import DashboardBrowser, launch_browser
from tests.fakes.served import Served, served

MARKUP = '<img src=x onerror="document.title=1">'


@contextlib.asynccontextmanager
async def open_dashboard(
    world: sample.Sample, tmp_path: Path, access: Access | None = None
) -> AsyncIterator[tuple[Served, DashboardBrowser]]:
    """Yield the sample cluster's API and a browser.

    On exit, assert that no script error or CSP violation occurred.
    """
    async with launch_browser(tmp_path) as browser, node_for(browser, world, access=access) as api:
        yield api, browser
        assert browser.faults == []


@contextlib.asynccontextmanager
async def node_for(
    browser: DashboardBrowser,
    world: sample.Sample,
    node: str = "off-1",
    access: Access | None = None,
) -> AsyncIterator[Served]:
    async with served(world, node, access=access, cluster_type=sample.ExplainingCluster) as api:
        api.cluster.leader = node
        api.clock.wall_ms = world.now_ms
        assert api.server.port is not None
        await browser.reach(api.server.port)
        yield api


async def expect_headline(page: Page, text: str | re.Pattern[str]) -> None:
    await expect(page.locator("main h1")).to_have_text(text)
