"""Tests for the dashboard's list of services, and the command that forwards a port."""

from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.dashboard import sample
from tests.fakes.mesh_cluster import ON
from tests.fakes.network import switched
from tests.support.dashboard.rig import open_dashboard

pytestmark = [pytest.mark.root]


async def test_services_and_tasks_show_how_to_reach_them(tmp_path: Path) -> None:
    world = sample.Sample({"office": 1})
    world.run("shop", db={"ports": {"sql": {"target": 5432}}})
    world.settle(60)
    async with open_dashboard(world, tmp_path) as (api, browser):
        for path, name in (("services", "shop/db"), ("tasks/shop.db.0", "shop.db.0")):
            page = await browser.open(f"http://{api.address}/ui/{path}")
            await expect(page.locator("main")).to_contain_text(
                f"cube port-forward {name} 15432:5432"
            )


async def test_healthy_service_without_an_address_is_not_shown_as_down(tmp_path: Path) -> None:
    world = sample.Sample({"office": 1})
    world.do(switched(ON, on=True))
    world.run("shop", worker={})
    world.settle(60)
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/services")
        await expect(page.locator("tr", has_text="worker.shop")).to_contain_text("1 task")
