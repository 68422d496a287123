"""Tests for the charts and the requests of a job's sites, in a real browser."""

from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.dashboard import sample
from tests.support.dashboard.rig import open_dashboard
from tests.support.site_traffic import access_line, attach_traffic

pytestmark = [pytest.mark.root]


async def test_job_page_charts_each_site_and_lists_its_requests(tmp_path: Path) -> None:
    world = sample.Sample({"office": 1})
    web: dict[str, object] = {
        "ingress": ["shop.org", "quiet.org"],
        "ports": {"http": {"target": 80}},
    }
    world.run("shop", web=web)
    async with open_dashboard(world, tmp_path) as (api, browser):
        traffic = attach_traffic(api, tmp_path / "data")
        # 90 requests take 10 to 25 ms, and 10 take 100 to 250 ms.
        for number, status in enumerate([200] * 90 + [404] * 7 + [502] * 3):
            api.clock.advance(20_000)
            seconds = 0.02 if status == 200 else 0.2
            url = f"shop.org/<b>{number}"
            traffic.write(access_line(url, api.clock.wall_ms, status=status, duration=seconds))
        await traffic.collect()
        page = await browser.open(f"http://{api.address}/ui/jobs/shop")
        panel = page.get_by_role("region", name="shop.org")
        captions = ["Requests 100", "Errors 5xx 3 4xx 7", "Latency 95 % 175 ms median 18 ms"]
        await expect(panel.locator("figcaption")).to_have_text(captions)
        await expect(panel.locator("canvas")).to_have_count(3)
        await expect(page.get_by_role("region", name="quiet.org")).to_contain_text("No requests")
        await page.get_by_role("button", name="Requests").click()
        lines = page.get_by_role("log").locator("p")
        await expect(lines).to_have_count(100)
        await page.get_by_role("button", name="Errors").click()
        await expect(lines).to_have_count(3)
        await expect(lines.last).to_contain_text("GET shop.org/<b>99 502")
