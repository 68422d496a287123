"""Tests for what users are told after a Docker volume was deleted or replaced outside Cube."""

from cube.api.render_volumes import operation_view
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    Contents,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.ports.volumes import VolumeSnapshot
from cube.scheduler.why.explain import explain
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import served
from tests.support.builders import World
from tests.support.cli.failover import copy_to_n1, mark, shop, warning
from tests.support.command_line import cube
from tests.support.volume_operations import node_id, record_round, start

MISSING = VolumeFailure(FailureCode.NO_DATA, "data")


def fail_for_missing_data(world: World, kind: str) -> str:
    """Start an operation from n2 to n1 that finds no data, and return the hint of its error."""
    start(world, kind, "n2", "n1", id_="nodata")
    world.do(AdvanceVolumeOperation("nodata", OperationStep.FAILED, failure=MISSING))
    failure = operation_view(world.state, world.state.storage.operations[-1]).failure
    assert failure is not None
    return failure.hint


def why(world: World) -> str:
    found = explain(world.state, world.now_ms, "shop")
    return " ".join(line for one in found for line in one.suggestions)


def assert_has_steps(text: str, second: str) -> None:
    for words in (second, "cube volume failover data"):
        assert words in " ".join(text.split()), text


def report_missing(world: World) -> None:
    world.do(
        ReportVolumes(node_id(world, "n2"), seen=(SeenVolume("data", "data", Contents.ABSENT),))
    )


def lose_good_copy(world: World) -> tuple[str, str]:
    """Take n2 down and find the good copy deleted. Return its name and the error's hint."""
    copy_to_n1(world)
    mark(world, "n2")
    name = f"data.cube-{world.state.storage.standbys[0].id}-a"
    return name, fail_for_missing_data(world, "failover")


async def test_home_without_its_data_leads_to_the_standby() -> None:
    world = shop()
    second = copy_to_n1(world)
    record_round(world, world.state.storage.standbys[0].id, MISSING)
    assert_has_steps(warning(world), second)
    report_missing(world)
    async with served(world) as api:
        done = await cube(api, "volume restore data --yes")
        assert done.code != 0 and "loses nothing" not in done.err
        assert_has_steps(done.err, second)


async def test_standby_is_offered_before_a_round_has_noticed_the_loss() -> None:
    world = shop()
    second = copy_to_n1(world)
    assert_has_steps(fail_for_missing_data(world, "move"), second)
    (task,) = world.state.tasks.values()
    report_missing(world)
    world.report(task, "pending", 2, reason="volume_missing", message="no Docker volume")
    assert_has_steps(why(world), second)
    async with served(world) as api:
        asked = await cube(api, "volume failover data")
    assert "required to fail over" in asked.err and second in asked.err, asked.err


def test_failed_move_offers_no_standby_if_there_is_none() -> None:
    assert fail_for_missing_data(shop(), "move") == "cube volume history data"


async def test_restore_of_missing_data_warns_that_it_discards_a_newer_standby() -> None:
    world = shop()
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    series = {"data": str(node_id(world, "n2"))}
    backup = VolumeSnapshot(id="a" * 64, at_ms=world.now_ms, series=series)
    second = copy_to_n1(world)
    report_missing(world)
    async with served(world) as api:
        api.shared.volumes = FakeLocalVolumes(backups=[backup])
        assert_has_steps((await cube(api, "volume restore data --node n1")).err, second)


async def test_failover_is_refused_after_the_good_copy_was_deleted() -> None:
    world = shop()
    _, hint = lose_good_copy(world)
    async with served(world) as api:
        refused = await cube(api, "volume failover data --yes")
    assert refused.code != 0 and not world.state.storage.active()
    for text in (hint, warning(world), refused.err, why(world)):
        assert "copy was deleted" in text, text


def test_deletion_is_not_mentioned_after_the_next_good_round() -> None:
    world = shop()
    lose_good_copy(world)
    mark(world, "n2", NodeStatus.READY)
    record_round(world, world.state.storage.standbys[0].id)
    assert not world.state.storage.standbys[0].was_deleted


async def test_restore_explains_that_a_name_belongs_to_a_standby() -> None:
    world = shop()
    copy, _ = lose_good_copy(world)
    async with served(world) as api:
        done = await cube(api, f"volume restore {copy} --as rescued --yes")
    assert "belongs to the standby of volume data" in done.err, done.err
    assert f"docker volume inspect {copy}" in done.err


async def test_foreign_volume_in_place_of_a_copy_must_be_removed_by_hand() -> None:
    world = shop()
    copy_to_n1(world)
    (standby,) = world.state.storage.standbys
    name = f"data.cube-{standby.id}-a"
    record_round(world, standby.id, VolumeFailure(FailureCode.NAME_TAKEN, name))
    async with served(world) as api:
        api.local_tasks.volumes[name] = True
        done = await cube(api, f"volume rm {name} --node n1 --yes")
        assert name in api.local_tasks.volumes
    for text in (warning(world), done.err):
        assert f"docker volume rm {name} on n1" in text, text
