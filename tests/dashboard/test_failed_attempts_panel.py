"""Tests for the failed attempts on the dashboard's job page, in a real browser."""

from pathlib import Path

import pytest
from playwright.async_api import expect

from cube.model.launch import LogChunk
from tests.dashboard import sample
from tests.fakes.failures import failure
from tests.support.dashboard.rig import MARKUP, open_dashboard

pytestmark = [pytest.mark.root]


async def test_user_can_find_and_read_the_first_crash_of_a_loop(tmp_path: Path) -> None:
    world = sample.Sample({"office": 1})
    world.run("shop", web={})
    for_job = {"job_id": world.state.job_names["shop"], "at_ms": world.now_ms}
    async with open_dashboard(world, tmp_path) as (api, browser):
        for number in range(20):
            one = failure(attempt=number + 1, earlier=number, **for_job)
            output = f"boom {number + 1} {MARKUP}\n".encode()
            api.cluster.failures.kept[one] = [LogChunk("stderr", output, world.now_ms)]
        page = await browser.open(f"http://{api.address}/ui/jobs/shop")
        panel = page.locator("section", has=page.locator("#failures"))
        await expect(panel).to_contain_text("4 of 20")
        await panel.locator("summary").last.click()
        await expect(panel.locator("pre").last).to_contain_text(f"boom 1 {MARKUP}")
        await panel.get_by_role("button", name="Show more").click()
        await expect(panel.locator("summary")).to_have_count(20)
