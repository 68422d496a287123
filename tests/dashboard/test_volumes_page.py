"""Tests for the dashboard's volumes page in a real browser, using the real API."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from playwright.async_api import expect

from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, SeenVolume, WrittenVolume
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    Contents,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.requests import OperationKind, StartRestore
from cube.model.units import format_time
from cube.ports.volumes import CopyProgress, VolumeSnapshot
from tests.dashboard import sample
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.support.builders import job_spec
from tests.support.dashboard.rig import MARKUP, node_for, open_dashboard
from tests.support.failovers import PROTECTED
from tests.support.shown_databases import join, seed
from tests.support.volume_operations import assign_standby, finish_failover, protect, record_round

pytestmark = [pytest.mark.root]
HOUR_MS = 3_600_000
MIB = 1 << 20
OLD, NEW = "a" * 64, "b" * 64


def fake_volumes(world: sample.Sample) -> FakeLocalVolumes:
    """Return a node's volumes with two backups of shop_db. Every operation is 25% done."""
    series = {"shop_db": str(world.node("off-1"))}
    backups = [
        VolumeSnapshot(id=id_, at_ms=world.now_ms - hours * HOUR_MS, series=series)
        for id_, hours in ((OLD, 5), (NEW, 3))
    ]
    copied = CopyProgress(100 * MIB, 400 * MIB)
    return FakeLocalVolumes({"shop_db": 400 * MIB}, sample.GIB, copied, backups)


def shop(**keys: object) -> sample.Sample:
    """Return a cluster that has a backup repository and a single volume, stored on node off-1."""
    world = sample.Sample({"office": 2})
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    mount = {"type": "volume", "source": "shop_db", "target": "/data"}
    world.run("shop", db={"mounts": [mount], **keys})
    world.assign("shop", "db", [0], "off-1")
    world.settle(60)
    return world


async def test_user_can_back_up_move_and_restore_a_volume_from_the_dashboard(
    tmp_path: Path,
) -> None:
    world = shop()
    async with (
        open_dashboard(world, tmp_path) as (api, browser),
        node_for(browser, world, "off-2") as other,
    ):
        api.shared.volumes = other.shared.volumes = fake_volumes(world)
        page = await browser.open(f"http://{api.address}/ui/volumes")
        volumes = page.locator("section", has=page.locator("#volumes"))
        operations = page.locator("section", has=page.locator("#operations"))
        dialog = page.locator("dialog")
        await expect(volumes).to_contain_text("none yet")
        await expect(volumes).to_contain_text("400 MiB")
        await expect(volumes).to_contain_text("lose everything")

        failure = VolumeFailure(FailureCode.REPOSITORY, MARKUP)
        record = BackupRecord(snapshot=NEW, at_ms=world.now_ms - 3 * HOUR_MS)
        for step, failed, backup, text in (
            (OperationStep.FAILED, failure, None, MARKUP),
            (OperationStep.DONE, None, record, "3 h ago, every 1 day"),
        ):
            await volumes.get_by_role("button", name="Back up").click()
            await expect(volumes).to_contain_text("in progress")
            [operation] = world.state.storage.active()
            world.do(AdvanceVolumeOperation(operation.id, step, failed, backup))
            await expect(volumes).to_contain_text(text)

        await volumes.get_by_role("button", name="Move…").click()
        await dialog.get_by_role("button", name="Next").click()
        await expect(dialog).to_contain_text("(400 MiB) will be copied from off-1 to off-2")
        assert world.state.storage.active() == []
        await dialog.get_by_role("button", name="Move", exact=True).click()
        await expect(operations).to_contain_text("100 MiB of 400 MiB")
        [move] = world.state.storage.active()
        assert (move.request.kind, move.request.target) == (OperationKind.MOVE, world.node("off-2"))
        await operations.get_by_role("button", name="Cancel").click()
        await expect(operations).to_contain_text("it was cancelled")

        world.down("off-1")
        await expect(volumes.get_by_role("button", name="Move…")).to_have_count(0)
        await volumes.get_by_role("button", name="Restore…").click()
        await dialog.get_by_label("Backup").select_option(OLD)
        await dialog.get_by_role("button", name="Next").click()
        await expect(dialog).to_contain_text("(5 h ago), on off-2")
        assert world.state.storage.active() == []
        await dialog.get_by_role("button", name="Restore", exact=True).click()
        await expect(operations).to_contain_text("Restore of shop_db")
        [restore] = world.state.storage.running(StartRestore)
        assert (restore.snapshot, restore.target) == (OLD, world.node("off-2"))


async def test_anonymous_volume_shows_its_path_and_that_its_data_is_missing(tmp_path: Path) -> None:
    world = shop()
    (task,) = world.state.tasks.values()
    world.do(ReportVolumes(task.node_id, (WrittenVolume(task.id, "/var/lib/db", OLD),)))
    async with open_dashboard(world, tmp_path) as (api, browser):
        api.shared.volumes = fake_volumes(world)
        page = await browser.open(f"http://{api.address}/ui/volumes")
        row = page.locator("tr", has_text="anonymous, at /var/lib/db")
        await expect(row.get_by_role("button")).to_have_text(["Move…", "Back up", "Restore…"])
        gone = SeenVolume("shop_db-var-lib-db", OLD, Contents.ABSENT)
        world.do(ReportVolumes(task.node_id, seen=(gone,)))
        await expect(row).to_contain_text("data missing")
        await expect(row.get_by_role("button")).to_have_text(["Restore…"])


async def test_drain_dialog_names_the_volumes_that_move_along(tmp_path: Path) -> None:
    async with open_dashboard(shop(), tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/nodes/off-1")
        await page.get_by_role("button", name="Drain…").click()
        await expect(page.locator("dialog")).to_contain_text("Volumes that will move too: shop_db.")
        await expect(page.locator("dialog")).not_to_contain_text("cannot move")


async def test_page_shows_a_database_unprotected_until_its_standby_is_in_sync(
    tmp_path: Path,
) -> None:
    world = sample.Sample({"office": 3})
    db = {"driver": "docker", "image": "db", "ports": {}}
    spec = job_spec(
        "shop",
        db=db | {"mounts": [{"type": "volume", "source": "data", "target": "/var/lib/postgresql"}]},
    )
    world.running(replace(spec, volumes={"data": PROTECTED}), "off-2")
    assign_standby(world, "off-2", "off-1")
    seed(world)
    async with open_dashboard(world, tmp_path) as (api, browser):
        api.shared.volumes = FakeLocalVolumes()
        page = await browser.open(f"http://{api.address}/ui/volumes")
        volumes = page.locator("section", has=page.locator("#volumes"))
        await expect(volumes).to_contain_text("seeding off-1, 35% done")
        await expect(volumes).to_contain_text("unprotected since")
        join(world)
        await expect(volumes).to_contain_text("in sync: lose nothing")


async def test_user_can_fail_over_and_acknowledge_from_the_dashboard(tmp_path: Path) -> None:
    world = sample.Sample({"office": 2})
    world.run("shop", db={"mounts": [{"type": "volume", "source": "shop_db", "target": "/data"}]})
    protect(world, "shop")
    world.assign("shop", "db", [0], "off-2")
    world.settle(60)
    record_round(world, assign_standby(world, "off-2", "off-1", "shop_db").id)
    (standby,) = world.state.storage.standbys
    assert standby.copy is not None
    second = format_time(standby.copy.at_ms)
    async with open_dashboard(world, tmp_path) as (api, browser):
        api.cluster.voters = ("off-1",)
        api.shared.volumes = fake_volumes(world)
        page = await browser.open(f"http://{api.address}/ui/volumes")
        volumes = page.locator("section", has=page.locator("#volumes"))
        failovers = page.locator("section", has=page.locator("#failovers"))
        await expect(volumes).to_contain_text("Cube asks first")
        await expect(page.locator(".verdict")).to_contain_text("is not protected")

        world.do(c.SetNodeStatus(world.term, standby.source, NodeStatus.DOWN))
        await expect(failovers).to_contain_text(f"off-1 has a copy that is current as of {second}")
        await expect(volumes).to_contain_text(f"lose writes after {second}")
        await volumes.get_by_role("button", name="Fail over…").click()
        dialog = page.locator("dialog")
        await expect(dialog).to_contain_text(f"all writes after {second} are abandoned")
        await dialog.get_by_role("button", name="Fail over").click()
        await expect(volumes).to_contain_text("in progress")

        finish_failover(world)
        await expect(failovers).to_contain_text(f"writes after {second} were abandoned")
        await failovers.get_by_role("button", name="Acknowledge").click()
        await expect(failovers).to_have_count(0)

        await page.goto(f"http://{api.address}/ui/")
        await expect(page.locator(".attention")).to_contain_text("cannot recover from another host")


async def test_changes_that_would_end_a_failover_need_a_confirmation(tmp_path: Path) -> None:
    world = shop(command=["--dir", "/tmp"])
    protect(world, "shop")
    record_round(world, assign_standby(world, "off-1", "off-2", "shop_db").id)
    async with open_dashboard(world, tmp_path) as (api, browser):
        page = await browser.open(f"http://{api.address}/ui/nodes/off-2")
        dialog = page.locator("dialog")
        await page.get_by_role("button", name="Cordon").click()
        await expect(dialog).to_contain_text("could not fail over")
        assert world.state.nodes[world.node("off-2")].eligible

        await page.goto(f"http://{api.address}/ui/jobs/shop")
        await page.get_by_role("button", name="Change…").click()
        await dialog.get_by_label("Image").fill("redis:7")
        await dialog.get_by_role("button", name="Roll out").click()
        await expect(dialog).to_contain_text("only in memory")
        await dialog.get_by_role("button", name="Cancel").click()

        jobs = world.state.jobs
        await page.get_by_role("button", name="Scale…").click()
        await dialog.get_by_label("Tasks").fill("2")
        await dialog.get_by_role("button", name="Scale", exact=True).click()
        await expect(dialog).to_contain_text("would no longer fail over")
        assert world.state.jobs is jobs
        await dialog.get_by_role("button", name="Continue").click()
        await expect(page.get_by_text("shop is being changed.")).to_be_visible()
        assert world.state.storage.protected == ()
