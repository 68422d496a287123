"""Tests for the reports of abandoned files, and for `cube volume salvage`."""

import itertools

import pytest
from msgspec.structs import replace

from cube.data.recovery.abandoned_copies import abandoned_copies
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.finding_records import FindingCode
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.storage.operations import BackupRecord, Contents, data_key
from cube.model.storage.standbys import AcknowledgeFailover, RecordSalvage
from cube.model.storage.volumes import RelocateVolume
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import served
from tests.support.builders import World, node_facts
from tests.support.cli.failover import copy_to_n1, finding, mark, shop
from tests.support.cli.salvage import abandon_files
from tests.support.command_line import cube
from tests.support.compose_cluster import FILES, LINE, service
from tests.support.volume_operations import (
    assign_standby,
    finish_failover,
    node_id,
    record_round,
    start,
)
from tests.unit.compose.composing import composed


def test_files_are_reported_despite_an_earlier_acknowledgement_until_another() -> None:
    world = shop()
    copy_to_n1(world)
    abandon_files(world)
    found = finding(world, FindingCode.FILES_ABANDONED)
    assert found is not None and found.command() == "cube volume salvage shop"
    world.do(AcknowledgeFailover("first1"))
    assert finding(world, FindingCode.FILES_ABANDONED) is None
    assert abandoned_copies(world.state)


def test_delayed_count_does_not_reopen_a_salvaged_copy() -> None:
    world = shop()
    copy_to_n1(world)
    abandon_files(world)
    for is_done in True, False:
        world.do(RecordSalvage(node_id(world, "n2"), "data", 3, is_done))
        assert finding(world, FindingCode.FILES_ABANDONED) is None


@pytest.mark.parametrize("is_left_by_task", [True, False])
def test_emptied_volume_keeps_its_abandoned_files(is_left_by_task: bool) -> None:
    world = shop()
    copy_to_n1(world)
    abandon_files(world)
    home = node_id(world, "n1")
    storage = world.state.storage
    data = replace(storage.data_of(home, "data"), backup=BackupRecord(snapshot="a", at_ms=1))
    storage = replace(storage, data={**storage.data, data_key(home, "data"): data})
    world.state = replace(world.state, storage=storage)
    for contents in Contents.FILLED, Contents.EMPTY:
        seen = SeenVolume("data", data.engine_name, contents, is_left_by_task)
        world.do(ReportVolumes(home, seen=(seen,)))
    if not is_left_by_task:
        world.do(RelocateVolume("data", home))
    assert world.state.storage.data_of(home, "data").series != data.series
    assert finding(world, FindingCode.FILES_ABANDONED)
    world.do(AcknowledgeFailover("first1"))
    assert finding(world, FindingCode.FILES_ABANDONED) is None


def failed_over_through(*homes: str) -> World:
    world = shop()
    world.do(c.RegisterNode(node_facts("n9", 9)))
    for home, target in itertools.pairwise(homes):
        record_round(world, assign_standby(world, home, target).id)
        mark(world, home)
        start(world, "failover", home, target, id_=f"from{home}")
        finish_failover(world)
        mark(world, home, NodeStatus.READY)
    return world


async def test_salvage_asks_and_then_takes_every_reachable_copy_newest_first() -> None:
    world = failed_over_through("n2", "n9", "n1")
    first, second = (copy.engine_name for copy in world.state.storage.set_aside)
    async with served(world) as api:
        volumes = api.shared.volumes = FakeLocalVolumes()
        listed = await cube(api, "volume salvage data --dry-run")
        for text in ("uploads/a.png", "app.db-wal", "cube volume export data.cube-original@n2"):
            assert text in listed.out
        assert (await cube(api, "volume salvage shop")).code == 2
        assert volumes.salvaged == []
        assert (await cube(api, "volume salvage shop --yes")).code == 0
        assert volumes.salvaged == [second, first]
        mark(world, "n9")
        partly = await cube(api, "volume salvage shop --yes")
        assert partly.code and "n9 is down" in partly.err
        assert volumes.salvaged[2:] == [first]


async def test_user_is_led_from_the_notice_to_free_disks() -> None:
    world = failed_over_through("n2", "n1", "n9", "n1")
    copies = world.state.storage.set_aside
    current = world.state.storage.data_of(node_id(world, "n1"), "data").engine_name
    removal = "volume rm shop --abandoned"
    async with served(world) as api:
        api.shared.volumes = FakeLocalVolumes()
        api.local_tasks.volumes |= {copies[1].engine_name: True, current: True}
        assert "cube volume salvage shop" in (await cube(api, "volume ack shop")).err
        assert finding(world, FindingCode.FAILED_OVER) is None
        refused = await cube(api, removal)
        assert refused.code == 2 and "cube volume salvage shop" in refused.err
        for copy in copies:
            world.do(RecordSalvage(copy.node_id, copy.engine_name, 1, is_done=True))
        mark(world, "n2")
        mark(world, "n9")
        for line in "volume ack shop", "volume salvage shop", "volume ls":
            assert f"cube {removal}" in (await cube(api, line)).err
        assert (await cube(api, f"{removal} --node n2 --yes")).code
        assert len(api.local_tasks.volumes) == 2
        partly = await cube(api, f"{removal} --yes")
        assert partly.code and "n9 is down" in partly.err
        assert list(api.local_tasks.volumes) == [current]


async def test_commands_name_a_single_file_as_its_project_does() -> None:
    world = World()
    web = service("web", "./app.conf:/app.conf", "uploads:/uploads")
    tree = {"name": "shop", "services": {"web": web}, "volumes": {"uploads": {}}, **LINE}
    project = composed(tree, FILES)
    for value in project.to_store:
        world.do(c.StoreVersion(value.ref.kind, value.ref.name, value.data, len(value.data)))
    world.running(project.spec, "n2", format_="compose")
    names = "shop.app.conf.cube-file", "shop_uploads"
    record_round(world, assign_standby(world, "n2", "n1", *names).id)
    async with served(world) as api, served(world, node="n2") as home:
        api.shared.volumes = home.shared.volumes = FakeLocalVolumes()
        results = [await cube(api, "volume move shop_uploads --dry-run")]
        mark(world, "n2")
        results.append(await cube(api, "volume failover shop_uploads --dry-run"))
        start(world, "failover", "n2", "n1", names)
        finish_failover(world)
        results += [await cube(api, line) for line in ("volume ls", "volume ack shop")]
    for text in (result.out + result.err for result in results):
        assert "shop (uploads, ./app.conf)" in text and "cube-file" not in text, text


async def test_copies_of_a_removed_project_are_still_found_by_its_name() -> None:
    world = failed_over_through("n2", "n1")
    world.do(c.DeleteJob("shop"))
    for task in list(world.state.tasks.values()):
        world.report(task, TaskState.COMPLETED, released=True)
    async with served(world) as api:
        assert "permanently delete" in (await cube(api, "volume rm shop --abandoned")).err
