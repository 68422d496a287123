"""Tests that the overview and a project's page give their answers without scrolling."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from playwright.async_api import expect

from cube.model.security.apps import AppAction, ChangeApp
from tests.dashboard.browser import launch_browser
from tests.dashboard.sample import ExplainingCluster
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.support.compose_cluster import LINE, ComposeCluster, service
from tests.support.jargon import jargon_in

pytestmark = [pytest.mark.root]


@pytest.mark.parametrize("width", [390, 1280])
async def test_pages_say_what_runs_and_report_a_dead_host_once(tmp_path: Path, width: int) -> None:
    world = ComposeCluster()
    command = world.command({"web": service("web", "uploads:/uploads")}, **LINE)
    world.do(replace(command, commit="4f1c2ab"))
    world.roll()
    world.fill_standbys()
    world.do(ChangeApp("pr", AppAction.GRANT, ("previews=shop-pr-*.example.com", "allow=process")))
    world.do(ChangeApp("pr", AppAction.ASSIGN, ("job=shop-pr-1", "network=shop-pr-1")))
    world.submit(job_spec("shop-pr-1"))
    world.settle()
    [home] = world.hosts()
    other = min(set("abc") - {home})
    async with (
        launch_browser(tmp_path) as browser,
        served(world, other, cluster_type=ExplainingCluster) as api,
    ):
        api.cluster.leader = other
        api.clock.wall_ms = world.now_ms
        assert api.server.port is not None
        await browser.reach(api.server.port)
        page = await browser.open(f"http://{api.address}/ui/jobs/shop", width, 800)
        for text in "4f1c2ab", "protected", "no backup", "shop-pr-1":
            await expect(page.locator(".title").get_by_text(text)).to_be_in_viewport()

        world.down(home)
        world.plan()
        await page.goto(f"http://{api.address}/ui/")
        await expect(page.locator("main h1")).to_have_text("shop is down.")
        await expect(page.locator(".jobs-area tbody tr")).to_have_count(1)
        await expect(page.locator(".attention > li")).to_have_count(1)
        for text in "failing over", "shop is down: it should be back in about", "To do:":
            await expect(page.locator(".jobs-area").get_by_text(text)).to_be_in_viewport()
        assert await page.evaluate("document.documentElement.scrollWidth") <= width
        assert not jargon_in(await page.locator(".jobs-area").inner_text())
        assert browser.faults == []
