"""Tests for how open dashboard pages react to a revoked token, a lost leader or a hidden tab."""

import re
from pathlib import Path

import msgspec
import pytest
from playwright.async_api import expect

from cube.api.limits.shares import Lane
from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.ids import ClusterId
from cube.model.launch import LogChunk
from cube.model.lifecycle import Health, TaskState
from cube.model.security.trust import ApiToken, TokenRole, format_api_token, secret_hash
from cube.model.task import Task
from tests.dashboard import sample
from tests.dashboard.browser import DashboardBrowser, launch_browser
from tests.support.builders import START_MS
from tests.support.dashboard.rig import expect_headline, node_for
from tests.support.waiting import until

pytestmark = [pytest.mark.root]
# This script simulates hiding or showing the browser tab. The page reacts immediately, without
# waiting for its next poll.
SET_HIDDEN_JS = """(hidden) => {
    Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


@pytest.mark.variation
async def test_open_dashboard_page_handles_token_revocation_leader_loss_and_hidden_browser_tab(
    tmp_path: Path,
) -> None:
    """The scenarios share one browser, because launching it is the slowest step."""
    async with launch_browser(tmp_path) as browser:
        await _check_token_revoked_while_dialog_is_open(browser)
        await _check_failover_while_node_has_no_leader(browser)
        await _check_finished_task_logs_are_fetched_once(browser)
        await _check_hidden_tab_and_replaced_cluster(browser)
        assert browser.faults == []


def _task(world: sample.Sample, name: str) -> Task:
    return next(task for task in world.state.tasks.values() if task.name == name)


async def _check_token_revoked_while_dialog_is_open(browser: DashboardBrowser) -> None:
    world = sample.calm()
    secret = ApiToken("0000000a", b"s" * 32)
    world.do(c.CreateToken(secret.id, secret_hash(secret.secret), TokenRole.OPERATOR))
    async with node_for(browser, world, access=Access(tokens=True)) as api:
        url = f"http://{api.address}/ui/jobs/shop"
        page = await browser.open(url, token=format_api_token(secret))
        await page.get_by_role("button", name="Stop…").click()
        world.do(c.RemoveToken(secret.id))
        await expect_headline(page, re.compile("Sign in to"))
        await expect(page.get_by_role("alert")).to_contain_text("unknown API token")
        await expect(page.locator("dialog")).to_have_count(0)
        await page.context.close()


async def _check_failover_while_node_has_no_leader(browser: DashboardBrowser) -> None:
    alone, rest = sample.calm(), sample.calm()
    async with node_for(browser, alone) as api, node_for(browser, rest, "off-2") as other:
        for world, peer in ((alone, other), (rest, api)):
            world.do(c.RegisterNode(peer.world.state.nodes[peer.cluster.id].facts))
        page = await browser.open(f"http://{api.address}/ui/")
        await expect_headline(page, "All is well.")

        api.cluster.leader = None
        await page.evaluate(SET_HIDDEN_JS, False)
        moved = page.get_by_text("This page is now connected to")
        await expect(moved).to_contain_text("off-2")
        # Only the other node knows about this change.
        rest.report(_task(rest, "shop.web.0"), TaskState.RUNNING, health=Health.UNHEALTHY)
        await expect_headline(page, "One problem needs attention.")

        api.cluster.leader = "off-1"
        await page.evaluate(SET_HIDDEN_JS, False)
        await expect(moved).to_have_count(0)
        await expect_headline(page, "All is well.")
        await page.context.close()


async def _check_finished_task_logs_are_fetched_once(browser: DashboardBrowser) -> None:
    world = sample.calm()
    local = world.state.tasks_of_node(world.state.node_names["off-1"])
    task = world.report(min(local, key=lambda one: one.name), TaskState.FAILED, exit_code=1)
    async with node_for(browser, world) as api:
        tasks = api.local_tasks
        tasks.chunks = [LogChunk("stdout", b"out of cheese\n", START_MS)]
        for _ in range(5):
            tasks.emit(None)
        page = await browser.open(f"http://{api.address}/v1/livez")
        await page.clock.install()
        await page.goto(f"http://{api.address}/ui/tasks/{task.id}")
        await expect(page.get_by_role("log")).to_contain_text("out of cheese")
        await page.clock.fast_forward(3000)
        # After this round trip, the page's earlier requests have been answered.
        world.do(c.SetLabels(world.state.node_names["off-1"], {"news": "yes"}))
        await page.get_by_role("link", name="Events").click()
        await expect(page.locator("main")).to_contain_text("has new labels")
        assert len(tasks.asked) == 1
        await page.context.close()


async def _check_hidden_tab_and_replaced_cluster(browser: DashboardBrowser) -> None:
    world = sample.calm()
    async with node_for(browser, world) as api:
        page = await browser.open(f"http://{api.address}/ui/jobs/shop")
        taken = api.shared.shares.taken
        await until(lambda: taken(Lane.EVENTS) == taken(Lane.LOGS) == 1)
        await page.evaluate(SET_HIDDEN_JS, True)
        await until(lambda: taken(Lane.EVENTS) == taken(Lane.LOGS) == 0)
        world.report(_task(world, "shop.web.0"), TaskState.RUNNING, health=Health.UNHEALTHY)
        api.shared.version = "9.9.9"
        await page.evaluate(SET_HIDDEN_JS, False)
        await expect(page.get_by_role("cell", name="unhealthy")).to_be_visible()
        await expect(page.get_by_role("status")).to_contain_text("upgraded to Cube 9.9.9")

        await page.get_by_role("link", name="Jobs").click()
        new = sample.Sample({"office": 1})
        new.run("mail", relay={})
        new.settle(60)
        while new.state.index <= world.state.index:
            new.do(c.SetLabels(new.state.node_names["off-1"], {"n": str(new.state.index)}))
        new.state = msgspec.structs.replace(new.state, cluster_id=ClusterId("cluster-2"))
        api.cluster.world = new
        await page.evaluate(SET_HIDDEN_JS, False)
        await expect(page.get_by_role("link", name="mail", exact=True)).to_be_visible()
        await expect(page.get_by_role("link", name="shop", exact=True)).to_have_count(0)
        await page.context.close()
