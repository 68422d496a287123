"""Tests for the dashboard in a real browser while the cluster's leader is killed."""

import asyncio
import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.dashboard.browser import launch_browser
from tests.e2e.harness import TestCluster

pytestmark = [pytest.mark.e2e, pytest.mark.root]
JOB = """
name = "talker"
type = "service"
[groups.web]
count = 3
driver = "process"
command = ["sh", "-c", "while true; do echo hello from $CUBE_TASK_NAME; sleep 1; done"]
[groups.web.update]
min_healthy = "1s"
"""


async def test_dashboard_keeps_working_when_it_is_served_by_the_leader_and_the_leader_dies(
    cluster: TestCluster, tmp_path: Path
) -> None:
    cluster.is_secure = True
    await asyncio.to_thread(cluster.form, 3)
    leader = await asyncio.to_thread(cluster.leader)
    assert leader.trusted is not None
    token = (leader.trusted / "operator-token").read_text().strip()
    async with launch_browser(tmp_path) as browser:
        for node in cluster.nodes:
            await browser.reach(node.http, node.host)
        page = await browser.open(f"https://{leader.address}/ui/", token=token)
        await expect(page.locator("main h1")).to_have_text("Ready for the first job.")

        await asyncio.to_thread(cluster.run, "-", stdin=JOB.encode())
        before = await asyncio.to_thread(cluster.serving, "talker", 3)
        await page.get_by_role("link", name="talker", exact=True).first.click()
        logs = page.get_by_role("log")
        for slot in range(3):
            await expect(logs).to_contain_text(f"hello from talker.web.{slot}")

        await page.get_by_role("link", name="talker.web.1").first.click()
        await page.get_by_role("button", name="Open a shell").click()
        terminal = page.locator(".xterm-rows")
        await expect(terminal).to_contain_text("$")
        await page.keyboard.type("echo I am $CUBE_TASK_NAME\n")
        await expect(terminal).to_contain_text("I am talker.web.1")

        await page.get_by_role("link", name="Overview").click()
        await asyncio.to_thread(leader.kill)
        others = "|".join(node.name for node in cluster.running())
        await expect(page.locator("main")).to_contain_text(re.compile(f"({others})leader"))
        await expect(page.get_by_role("status")).to_contain_text("is not responding")
        after = await asyncio.to_thread(cluster.tasks, "talker", cluster.running()[0])
        elsewhere = {task["id"] for task in before if task["node_name"] != leader.name}
        assert elsewhere <= {task["id"] for task in after}

        await page.get_by_role("link", name="talker", exact=True).first.click()
        await page.get_by_role("button", name="Scale…").click()
        await page.get_by_label("Tasks").fill("1")
        await page.locator("dialog").get_by_role("button", name="Scale", exact=True).click()
        await expect(page.locator("main")).to_contain_text("1 of 1 task healthy")
        assert browser.faults == []
