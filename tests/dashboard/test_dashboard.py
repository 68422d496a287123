"""Tests for the dashboard in a real browser, using the real API of sample clusters."""

import re
from pathlib import Path

import msgspec
import pytest
from playwright.async_api import expect

from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.autoscaling import ScaleDecision, ScaleReason
from cube.model.cluster_warnings import WarningText
from cube.model.errors import Unavailable
from cube.model.launch import LogChunk
from cube.model.lifecycle import Health, TaskState
from cube.model.notifications import SendError, SendFailure
from cube.model.security.trust import ApiToken, TokenRole, format_api_token, secret_hash
from tests.dashboard import sample
from tests.support.builders import START_MS, job_spec
from tests.support.dashboard.rig import MARKUP, expect_headline, open_dashboard

pytestmark = [pytest.mark.root]


async def test_dashboard_shows_an_unhealthy_task_and_lets_the_user_scale_a_job(
    tmp_path: Path,
) -> None:
    world = sample.calm()
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/")
        await expect_headline(page, "All is well.")
        assert page.url.endswith("/ui/")

        [first, *_] = [t for t in world.state.tasks.values() if t.name == "shop.web.0"]
        world.report(
            first, TaskState.RUNNING, health=Health.UNHEALTHY, message="GET :80/ answered 503"
        )
        await expect_headline(page, "One problem needs attention.")
        await expect(page.locator(".attention")).to_contain_text("shop.web.0 is unhealthy")

        await page.keyboard.press("g")
        await page.keyboard.press("j")
        await page.get_by_role("link", name="shop", exact=True).click()
        assert page.url.endswith("/ui/jobs/shop")
        await (
            page.locator("section", has=page.locator("#group-web"))
            .get_by_role("button", name="Scale…")
            .click()
        )
        # An empty task count must not be treated as zero.
        await page.get_by_label("Tasks").fill("")
        await page.get_by_role("button", name="Scale", exact=True).click()
        await page.get_by_label("Tasks").fill("5")
        await expect(page.locator("dialog code")).to_have_text("cube scale shop/web=5")
        await page.get_by_role("button", name="Scale", exact=True).click()
        await expect(page.get_by_role("status")).to_contain_text("shop.web is being scaled")
        assert c.ScaleJob("shop", {"web": 5}) in api.cluster.proposed
        world.settle()
        await expect(page.get_by_role("link", name="shop.web.4")).to_be_visible()

        await page.get_by_role("button", name="Stop…").click()
        await expect(page.locator("dialog")).to_contain_text("on test will stop")
        await page.keyboard.press("Escape")
        await expect(page.locator("dialog")).to_have_count(0)
        assert c.StopJob("shop") not in api.cluster.proposed


async def test_editing_env_variable_in_dashboard_creates_job_version_that_can_be_rolled_back(
    tmp_path: Path,
) -> None:
    world = sample.calm()
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/jobs/blog")
        group = page.locator("section", has=page.locator("#group-web"))
        await group.get_by_role("button", name="Change…").click()
        await page.get_by_label("Set a variable").fill("no value")
        await page.get_by_role("button", name="Roll out").click()
        await expect(page.get_by_role("status")).to_contain_text("NAME=value")
        await group.get_by_role("button", name="Change…").click()
        await page.get_by_label("Set a variable").fill("LOG_LEVEL=debug")
        await page.get_by_role("button", name="Roll out").click()
        versions = page.locator("section", has=page.locator("#versions"))
        await expect(versions).to_contain_text("web.env.LOG_LEVEL")
        job = world.state.job_named("blog")
        assert job is not None and job.version == 2
        assert job.spec.groups["web"].env["LOG_LEVEL"] == "debug"

        await versions.get_by_role("button", name="Roll back to this version").click()
        await page.locator("dialog").get_by_role("button", name="Roll back").click()
        await expect(versions).to_contain_text("v3")


async def test_rollback_dialog_warns_that_a_secret_would_revert(tmp_path: Path) -> None:
    world = sample.calm()
    async with open_dashboard(world, tmp_path) as (api, browser):
        await api.client.put("/v1/secrets/pin", json={"value": "first"})
        world.submit(job_spec("vault", web={"env": {"PIN": {"secret": "pin"}}}))
        await api.client.put("/v1/secrets/pin", json={"value": "rotated"})
        page = await browser.open(f"http://{api.address}/ui/jobs/vault")
        await page.get_by_role("button", name="Roll back to this version").click()
        await expect(page.locator("dialog")).to_contain_text("secret pin was changed manually")


async def test_drain_dialog_shows_a_preview_of_what_the_drain_will_do(tmp_path: Path) -> None:
    world = sample.calm()
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/nodes/off-2")
        api.cluster.injected_error = Unavailable("this node is busy")
        await page.get_by_role("button", name="Drain…").click()
        await expect(page.get_by_role("status")).to_contain_text("this node is busy")
        api.cluster.injected_error = None
        await page.get_by_role("button", name="Drain…").click()
        await expect(page.locator("dialog")).to_contain_text("will move to other nodes")
        await page.get_by_role("button", name="Drain off-2", exact=True).click()
        await expect(page.get_by_role("button", name="Accept tasks again")).to_be_visible()
        world.settle()
        await expect(page.locator("main")).to_contain_text("No tasks run here.")


async def test_downloading_or_copying_logs_provides_the_complete_text(tmp_path: Path) -> None:
    async with open_dashboard(sample.calm(), tmp_path) as (api, browser):
        api.local_tasks.chunks = [
            LogChunk("stdout", f"line {number}\n".encode(), START_MS + number)
            for number in range(150)
        ]
        page = await browser.open(f"http://{api.address}/ui/jobs/shop")
        await expect(page.get_by_role("log")).to_contain_text("line 149")
        async with page.expect_download() as download:
            await page.get_by_role("button", name="Download").click()
        text = (await (await download.value).path()).read_text()
        assert {f"line {number}" for number in range(150)} <= {
            " ".join(line.split()[2:]) for line in text.splitlines()
        }

        await page.get_by_role("link", name="Jobs").click()
        # Pages served over plain HTTP from another host have no clipboard API.
        await page.evaluate("() => Object.defineProperty(navigator, 'clipboard', { value: null })")
        await page.get_by_role("button", name="Copy: cube run FILE").click()
        await page.get_by_role("combobox").click()
        await page.keyboard.press("Control+V")
        await expect(page.get_by_role("combobox")).to_have_value("cube run FILE")


async def test_markup_in_cluster_data_is_rendered_as_text(tmp_path: Path) -> None:
    world = sample.calm()
    node = world.state.node_names["off-1"]
    world.do(c.SetLabels(node, {"note": MARKUP}))
    remote_facts = world.state.nodes[world.state.node_names["off-3"]].facts
    world.do(c.RegisterNode(msgspec.structs.replace(remote_facts, http_address=MARKUP)))
    [task, *_] = [t for t in world.state.tasks.values() if t.name == "shop.web.0"]
    world.report(task, TaskState.RUNNING, health=Health.UNHEALTHY, message=MARKUP)
    async with open_dashboard(world, tmp_path) as (api, browser):
        api.cluster.warning_messages = (WarningText(MARKUP),)
        api.local_tasks.chunks = [LogChunk("stdout", f"{MARKUP}\n".encode(), START_MS)]
        for path in ("", "jobs/shop", "tasks/shop.web.0", "nodes/off-1", "events", "cluster"):
            page = await browser.open(f"http://{api.address}/ui/{path}")
            await expect(page.locator("main")).to_contain_text(
                "<img" if path != "cluster" else "is the leader"
            )
            assert await page.locator("img[src=x]").count() == 0
            assert await page.title() != "1"
            await page.context.close()


async def test_dashboard_hides_actions_that_the_users_role_does_not_allow(
    tmp_path: Path,
) -> None:
    world = sample.calm()
    secret = ApiToken("0000000a", b"s" * 32)
    world.do(c.CreateToken(secret.id, secret_hash(secret.secret), TokenRole.VIEWER))
    async with open_dashboard(world, tmp_path, Access(tokens=True)) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/jobs/shop")
        await expect_headline(page, re.compile("Sign in to"))
        await page.get_by_label("Token", exact=True).fill("cube_wrong")
        await page.get_by_role("button", name="Sign in").click()
        await expect(page.get_by_role("alert")).to_be_visible()
        await page.get_by_label("Token", exact=True).fill(format_api_token(secret))
        await page.get_by_role("button", name="Sign in").click()
        await expect_headline(page, "shop")
        await expect(page.locator("footer")).to_contain_text("viewer")
        await expect(page.get_by_role("link", name="shop.web.0")).to_be_visible()
        for button in ("Scale…", "Change…", "Restart", "Stop…"):
            assert await page.get_by_role("button", name=button).count() == 0
        await page.get_by_role("button", name="Sign out").click()
        await expect_headline(page, re.compile("Sign in to"))


async def test_job_page_explains_autoscaling_and_offers_no_fixed_count(tmp_path: Path) -> None:
    world = sample.calm()
    world.submit(job_spec("elastic", web={"autoscale": {"min": 2, "max": 5}}))
    job_id = world.state.job_names["elastic"]
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/jobs/elastic")
        scaling = page.get_by_label("Autoscaling of web")
        await expect(scaling).to_contain_text("2 to 5 tasks, targeting 0.07 cores each")
        decision = ScaleDecision(
            reason=ScaleReason.AT_MAX,
            before=2,
            count=5,
            wanted=6,
            cpu_permille=2_000,
            target_permille=700,
        )
        world.do(c.AutoscaleGroup(world.term, job_id, 1, "web", decision))
        message = "scaled from 2 to 5 tasks: CPU at 200% (target 70%) calls for 6, but max is 5"
        await expect(scaling).to_contain_text(message)
        await expect(page.locator("section", has=page.locator("#events"))).to_contain_text(message)
        assert await page.get_by_role("button", name="Scale…").count() == 0


async def test_cluster_page_shows_why_a_notification_target_is_failing(tmp_path: Path) -> None:
    world = sample.calm()
    world.do(c.AddNotifyTarget("ops", c.OwnSecret("notify/ops", bytes(60), 10, bytes(32)), "json"))
    world.do(c.RecordDelivery("ops", failure=SendFailure(SendError.REJECTED, 403)))
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/cluster")
        await expect(page.locator("tr", has_text="failing")).to_contain_text("status 403")
