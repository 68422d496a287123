"""Tests for deploying, purging, new tabs and log notices, in a real browser."""

import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from cube.model.security.trust import ApiToken, TokenRole, format_api_token, secret_hash
from cube.model.storage.stored_values import StoredKind
from cube.model.views.volumes import ComposeVolume
from tests.dashboard import sample
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.support.builders import TERM
from tests.support.dashboard.rig import expect_headline, node_for, open_dashboard

pytestmark = [pytest.mark.root]
TASK_COLUMN_PX = 96
WIKI = """# no name
services:
  db: {image: postgres, volumes: ["data:/data", "old:/old"], configs: [wiki_motd]}
  web: {image: nginx}
volumes: {data: {}, old: {external: true}}
configs: {wiki_motd: {external: true}}
"""
WIKI_TOML = 'name = "wiki"\ntype = "service"\n[groups.db]\ndriver = "docker"\nimage = "postgres"\n'


async def test_file_is_deployed_after_its_plan_and_the_job_can_be_purged(tmp_path: Path) -> None:
    world = sample.calm()
    world.do(c.StoreVersion(StoredKind.CONFIG, "wiki_motd", b"hi", 2))
    world.do(c.StoreVersion(StoredKind.CONFIG, "wiki_old", b"hi", 2, except_job="wiki"))
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/jobs")
        text, plan = (
            page.get_by_label("Compose file or job file"),
            page.get_by_role("region", name="Plan"),
        )
        show, deploy = (
            page.get_by_role("button", name=n) for n in ("Show the plan", "Deploy wiki")
        )
        await page.get_by_role("link", name="Deploy…").click()
        await text.fill(WIKI)
        await show.click()
        await expect(page.get_by_role("alert")).to_contain_text("name: is required")
        await page.get_by_label("Job name").fill("wiki")
        await show.click()
        await expect(plan).to_contain_text("wiki is new")
        await expect(plan.get_by_label("Warnings")).to_contain_text("has the external volume old")
        assert world.state.job_named("wiki") is None
        existing = ComposeVolume(name="old", can_be_adopted=False)
        api.shared.volumes = FakeLocalVolumes(left_by_compose=[existing])
        await deploy.click()
        await expect_headline(page, "wiki")
        (task,) = world.assign("wiki", "db", [0], "off-1")

        await page.goto(f"http://{api.address}/ui/deploy")
        (tmp_path / "wiki.toml").write_text(WIKI_TOML)
        await page.get_by_label("Or upload one").set_input_files(tmp_path / "wiki.toml")
        await show.click()
        losses = plan.get_by_label("What is at risk")
        await expect(losses).to_contain_text("this run removes group web")
        await expect(losses).to_contain_text("db has volume wiki_data at /data, but would have no")
        await expect(deploy).to_be_disabled()
        await page.get_by_label("Replace job wiki anyway").check()
        world.do(c.ScaleJob("wiki", {"web": 2}))
        await deploy.click()
        await expect(page.get_by_role("alert")).to_contain_text("nothing was deployed")
        await show.click()
        await expect(plan).to_contain_text("v2 → v3")
        await expect(deploy).to_be_disabled()
        await text.fill(WIKI)
        await expect(plan).to_have_count(0)

        api.local_tasks.volumes |= {"wiki_data": True, "old": True}
        await page.goto(f"http://{api.address}/ui/jobs/wiki")
        await page.get_by_role("button", name="Remove…").click()
        await expect(page.get_by_label("Not deleted")).to_contain_text("volume wiki_data on off-1")
        await page.get_by_label("Also delete").check()
        await expect(page.get_by_label("Deleted permanently")).to_contain_text("config wiki_old")
        await expect(page.get_by_label("Not deleted")).to_contain_text("wiki_motd: it is external")
        await page.get_by_role("button", name="Remove wiki").click()
        await expect(page.get_by_role("status")).to_contain_text("once its tasks have stopped")
        assert "wiki_data" in api.local_tasks.volumes
        world.report(task, "completed", released=True)
        await expect(page.get_by_role("status")).to_contain_text("wiki was removed.")
        assert list(api.local_tasks.volumes) == ["old"]
        assert list(world.state.stored) == ["config/wiki_motd"]


PANEL = """name: panel
services:
  web:
    image: nginx:${TAG}
    # ${COMMENTED}
    environment: ["PASSWORD=${PASSWORD:-admin}", "LEVEL=${LEVEL:-info}", "SHELL_SEES=$$HOME", REGION]
"""


@pytest.mark.promise("P1")
async def test_deploy_page_takes_variables_and_asks_before_it_uses_a_default(
    tmp_path: Path,
) -> None:
    world = sample.calm()
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/deploy")
        fields, unset = (
            page.get_by_role("group", name="Variables"),
            page.get_by_label("Variables without"),
        )
        show, deploy = (
            page.get_by_role("button", name=n) for n in ("Show the plan", "Deploy panel")
        )
        await page.get_by_label("Compose file or job file").fill(PANEL)
        await expect(fields.locator("label")).to_have_text(["TAG", "PASSWORD", "LEVEL"])
        await fields.get_by_label("TAG").fill("2")
        await show.click()
        await expect(unset.get_by_role("listitem")).to_contain_text(["PASSWORD", "LEVEL", "REGION"])
        await expect(deploy).to_be_disabled()
        await page.get_by_label("Deploy without these variables").check()
        await fields.get_by_label("REGION").fill("eu")
        await page.get_by_label("Contents of .env").fill("PASSWORD='long $ecret'\nTAG=1")
        await show.click()
        await expect(unset.get_by_role("listitem")).to_have_text(
            [re.compile("^LEVEL has no value")]
        )
        await expect(deploy).to_be_disabled()
        await page.get_by_label("Deploy without these variables").check()
        await deploy.click()
        await expect_headline(page, "panel")
        job = world.state.job_named("panel")
        assert job is not None
        web = job.spec.groups["web"]
        env = {"PASSWORD": "long $ecret", "LEVEL": "info", "SHELL_SEES": "$HOME", "REGION": "eu"}
        assert (web.image, web.env) == ("nginx:2", env)


async def test_new_tab_gets_the_token_only_from_an_open_tab_of_the_same_origin(
    tmp_path: Path,
) -> None:
    world, access = sample.calm(), Access(tokens=True)
    secret, signed_out = ApiToken("0000000a", b"s" * 32), re.compile("Sign in to")
    world.do(c.CreateToken(secret.id, secret_hash(secret.secret), TokenRole.VIEWER))
    async with (
        open_dashboard(world, tmp_path, access) as (api, browser),
        node_for(browser, world, "off-2", access) as other,
    ):
        url = f"http://{api.address}/ui/jobs/shop"
        first = await browser.open(url)
        await first.get_by_label("Token", exact=True).fill(format_api_token(secret))
        await first.get_by_role("button", name="Sign in").click()
        await expect_headline(first, "shop")
        second, foreign = await first.context.new_page(), await first.context.new_page()
        await foreign.goto(f"http://{other.address}/ui/")
        await second.goto(url)
        await expect_headline(second, "shop")
        await expect_headline(foreign, signed_out)
        assert await first.context.storage_state() == {"cookies": [], "origins": []}

        await second.get_by_role("button", name="Sign out").click()
        await expect_headline(first, signed_out)
        for page in (first, second, foreign):
            assert await page.evaluate("() => sessionStorage.length") == 0


async def test_notice_in_a_job_log_gets_the_whole_line(tmp_path: Path) -> None:
    world = sample.calm()
    for name in ("off-2", "off-3"):
        world.do(c.SetNodeStatus(TERM, world.state.node_names[name], NodeStatus.DOWN))
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/jobs/shop")
        notice = page.get_by_role("log").locator("p", has_text="off-").first
        await expect(notice).to_be_visible()
        words = await notice.get_by_text("the node is down").last.bounding_box()
        assert words is not None and words["width"] > 2 * TASK_COLUMN_PX
