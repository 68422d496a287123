"""Tests for what users are told about standbys and failovers, through the real API and commands."""

import asyncio
import json
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.api.security.app_scope import view_for
from cube.cli.exits import USAGE
from cube.data.volumes.claims import claims_of
from cube.model import commands as c
from cube.model.finding_records import FindingCode
from cube.model.job import VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.reasons import NodeReason
from cube.model.security.apps import App
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.volumes import RelocateVolume
from cube.model.units import format_time
from cube.ports.volumes import VolumeSnapshot
from cube.scheduler.failovers import Blocker
from cube.scheduler.why import standbys
from cube.scheduler.why.explain import explain
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.builders import TERM, Machine, World, job_spec, node_facts
from tests.support.cli.failover import copy_to_n1, fail_over, finding, mark, shop, warning
from tests.support.command_line import cube
from tests.support.volume_operations import (
    advance,
    assign_standby,
    complete,
    finish_failover,
    node_id,
    record_round,
    start,
)


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served(shop()) as api:
        api.shared.volumes = FakeLocalVolumes()
        yield api


def test_time_is_rounded_down_and_names_its_zone() -> None:
    assert format_time(1_769_868_137_999) == "2026-01-31 14:02:17 UTC"


def test_every_blocker_has_a_text() -> None:
    assert set(standbys._BLOCKERS) == set(Blocker)


def test_status_names_the_cause_of_each_standby_problem() -> None:
    world = shop()
    assert "its tasks can run only on n2's host" in warning(world)
    id_ = assign_standby(world, "n2", "n1").id
    assert warning(world, 180_000) == ""
    assert "there is no copy yet" in warning(world, 180_001)
    record_round(world, id_)
    assert warning(world, 170_000) == ""
    assert finding(world, FindingCode.STANDBY_BEHIND) is None
    assert "n1 did not finish updating the copy in time" in warning(world, 180_000)
    record_round(world, id_, VolumeFailure(FailureCode.FREEZE_TOO_LONG, "30000"))
    behind = finding(world, FindingCode.STANDBY_BEHIND)
    assert behind is not None
    for words in (
        "more than 30s",
        "raise the volume's pause_max",
        "raise its max_loss",
        "reflinks",
    ):
        assert words in warning(world) and words in behind.detail
    record_round(world, id_)
    mark(world, "n1")
    assert "n1 is down" in warning(world)


def test_status_warns_when_the_copy_is_too_old_for_an_automatic_failover() -> None:
    world = shop(max_loss_ms=90_000)
    copy_to_n1(world)
    assert warning(world, 80_000) == ""
    assert "too old for an automatic failover (max_loss is 1m30s)" in warning(world, 90_000)


@pytest.mark.parametrize(
    ("max_loss_ms", "down_after_ms", "outlook"),
    [
        (0, 0, "will not fail over automatically, because failover is set to manual"),
        (90_000, 0, "Cube will fail over automatically at about"),
        (90_000, 200_000, "because the copy is more than max_loss (1m30s) behind"),
    ],
)
async def test_every_view_of_a_lost_node_names_the_same_second(
    max_loss_ms: int, down_after_ms: int, outlook: str
) -> None:
    world = shop(max_loss_ms=max_loss_ms)
    second = copy_to_n1(world)
    world.now_ms += down_after_ms
    mark(world, "n2")
    possible = finding(world, FindingCode.FAILOVER_POSSIBLE)
    assert possible is not None
    why = " ".join(
        line for one in explain(world.state, world.now_ms, "shop") for line in one.suggestions
    )
    async with served(world) as api:
        listed = (await cube(api, "volume ls")).err
    assert second in possible.detail
    assert ("cube volume failover" in possible.command()) == ("will fail over" not in outlook)
    for text in (warning(world), why, listed):
        assert f"current as of {second}" in text
        assert "if n2 comes back first, nothing is lost" in text
        assert "cube volume failover data" in text
        assert outlook in text


@pytest.mark.parametrize(
    ("max_loss_ms", "voter", "who"),
    [
        (0, "n1", "Cube asks first"),
        (90_000, "n1", "fails over automatically"),
        (90_000, "n2", "quorum would be lost, so no failover"),
    ],
)
async def test_list_shows_the_standby_and_who_starts_a_failover(
    max_loss_ms: int, voter: str, who: str
) -> None:
    world = shop(max_loss_ms=max_loss_ms)
    second = copy_to_n1(world)
    async with served(world) as api:
        api.cluster.voters = (voter,)
        table = (await cube(api, "volume ls")).out
        (item,) = json.loads((await cube(api, "volume ls -o json")).out)["items"]
    assert "n1, " in table and who in table
    assert item["loss"] == "since_standby"
    assert item["standby"]["good_until"] == second.replace(" UTC", ".000Z").replace(" ", "T")


async def test_failover_without_a_quorum_points_to_recovery_and_calls_no_dead_node_ready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = shop(max_loss_ms=90_000)
    copy_to_n1(world)
    async with served(world) as api:
        api.cluster.voters, api.cluster.leader = ("n2",), None
        alive = [one for one in api.cluster.members() if one.name == "n1"]
        monkeypatch.setattr(api.cluster, "members", lambda: alive)
        problem = await api.problem("GET", "/v1/volumes/data/failover", 409)
    assert problem["detail"] == "the cluster has no quorum without n2, so nothing can fail over"
    assert "cube cluster recover" in str(problem["hint"])


async def test_failover_is_refused_with_the_reason(api: Served) -> None:
    world = api.world

    async def refusal() -> str:
        index = world.state.index
        done = await cube(api, "volume failover data --yes")
        assert done.code != 0 and world.state.index == index
        return done.err

    assert "cube volume move data NODE" in await refusal()
    mark(world, "n2")
    assert "it has no standby" in await refusal()
    mark(world, "n2", NodeStatus.READY)
    id_ = assign_standby(world, "n2", "n1").id
    mark(world, "n2")
    assert "has no complete copy yet" in await refusal()
    mark(world, "n2", NodeStatus.READY)
    record_round(world, id_)
    mark(world, "n2")
    mark(world, "n1")
    assert "n1, which is down too" in await refusal()


async def test_failover_to_a_closed_node_says_how_to_open_it(api: Served) -> None:
    world, n1 = api.world, node_id(api.world, "n1")
    copy_to_n1(world)
    world.do(c.SetDrain(n1, 60_000))
    assert "cube node undrain n1" in (await cube(api, "volume ls")).err
    mark(world, "n2")
    refused = (await cube(api, "volume failover data --dry-run")).err
    assert "cube node undrain n1" in refused and "uncordon" not in refused
    world.do(c.SetEligibility(n1, False))
    assert "cube node uncordon n1" in (await cube(api, "volume failover data --dry-run")).err


async def test_rm_suggests_a_purge_even_if_the_volumes_node_is_down(api: Served) -> None:
    mark(api.world, "n2")
    done = await cube(api, "rm shop --yes --detach")
    assert "next: cube rm shop --purge" in done.err, done.err


async def test_failover_states_the_loss_and_is_shown_until_acknowledged(api: Served) -> None:
    world = api.world
    second = copy_to_n1(world)
    mark(world, "n2")
    asked = await cube(api, "volume failover data")
    assert asked.code == USAGE and not world.state.storage.operations
    assert f"all writes after {second} are abandoned" in asked.err
    assert "shop.db.0 may still be running on n2" in asked.err

    command = asyncio.create_task(cube(api, "volume failover data --yes"))
    async with asyncio.timeout(60):
        await world.changed(world.state.index)
    finish_failover(world)
    (task,) = world.assign("shop", "db", [0], "n1")
    world.report(task, "running")
    done = await command
    assert done.code == 0, done.err

    given_up = finding(world, FindingCode.FAILED_OVER)
    assert given_up is not None
    events = repr([one.events for one in world.published])
    history = (await cube(api, "volume history data")).out
    for text in (done.err, warning(world), given_up.detail, events, history):
        assert f"writes after {second} were abandoned" in text
        assert ("n2 may still have them" in text) == (text is not events)  # an event is for ever
    assert (await cube(api, "volume ack data")).code == 0
    assert "abandoned" not in warning(world)
    assert finding(world, FindingCode.FAILED_OVER) is None


def test_status_gives_the_cause_of_a_failed_failover() -> None:
    world = shop(max_loss_ms=90_000)
    copy_to_n1(world)
    mark(world, "n2")
    start(world, "failover", "n2", "n1")
    failure = VolumeFailure(FailureCode.IMAGE, "no db")
    id_ = world.state.storage.operations[-1].id
    world.do(AdvanceVolumeOperation(id=id_, step=OperationStep.FAILED, failure=failure))
    assert "the last failover failed, because n1 could not pull an image: no db" in warning(world)


def test_restored_cluster_does_not_count_on_the_old_nodes() -> None:
    world = shop(max_loss_ms=90_000)
    copy_to_n1(world)
    for name in ("n1", "n2"):
        world.do(
            c.SetNodeStatus(TERM, node_id(world, name), NodeStatus.DOWN, NodeReason.LEFT_BEHIND)
        )
    assert "cube node rm n2" in warning(world)
    assert "comes back" not in warning(world) and "cube volume failover" not in warning(world)


def test_late_standby_is_not_advised_to_become_later() -> None:
    world = shop(max_loss_ms=90_000)
    copy_to_n1(world)
    assert "raise its max_loss" not in warning(world, 100_000)
    mark(world, "n1", NodeStatus.SUSPECT)
    assert "n1 is not responding" in warning(world, 100_000)


def test_standby_of_a_removed_job_does_not_wait_for_another_round() -> None:
    world = shop()
    copy_to_n1(world)
    record_round(world, world.state.storage.standbys[0].id, VolumeFailure(FailureCode.JOB_CHANGED))
    world.do(c.DeleteJob("shop"))
    assert warning(world, 600_000) == ""


async def test_volume_of_a_renamed_group_is_listed_once(api: Served) -> None:
    world = api.world
    (spec,) = (job.spec for job in world.state.jobs.values())
    world.running(msgspec.structs.replace(spec, groups={"pg": spec.groups["db"]}), "n2")
    listed = json.loads((await cube(api, "volume ls -o json")).out)["items"]
    assert [one["group"] for one in listed] == ["pg"]


async def test_failover_that_is_acknowledged_at_once_is_still_announced(api: Served) -> None:
    world = api.world
    await cube(api, "notify add ops json://host")
    copy_to_n1(world)
    fail_over(world)
    await cube(api, "volume ack data")
    due = finding(world, FindingCode.FAILED_OVER)
    assert due is not None
    world.do(c.RecordFindings((due.record(),), ()))
    assert finding(world, FindingCode.FAILED_OVER) is None


async def test_failover_of_a_purged_volume_is_not_reported(api: Served) -> None:
    """The report would seem to be about a new volume of the same name."""
    world = api.world
    await cube(api, "notify add ops json://host")
    copy_to_n1(world)
    fail_over(world)
    mark(world, "n2", NodeStatus.READY)
    await cube(api, "rm shop --yes --detach")
    world.do(RelocateVolume("data", node_id(world, "n1")))
    assert [one.series for one in world.state.storage.failovers] == [("",)]
    assert finding(world, FindingCode.FAILED_OVER) is None


async def test_advice_about_backups_mentions_a_newer_standby(api: Served) -> None:
    world = api.world
    series = {"data": str(node_id(world, "n2"))}
    backup = VolumeSnapshot(id="a" * 64, at_ms=world.now_ms, series=series)
    api.shared.volumes = FakeLocalVolumes(backups=[backup])
    copy_to_n1(world)
    mark(world, "n2")
    for line in ("volume restore data", "volume move data n1", "node rm n2"):
        assert "cube volume failover data" in (await cube(api, line)).err, line
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    assert "the standby on n1 is newer" in (await cube(api, "volume restore data")).err
    world.do(c.RemoveNode(node_id(world, "n2")))
    for line in ("volume recover data --empty", "volume ls"):
        assert "cube volume failover data" in (await cube(api, line)).err, line
    assert "may still be running" in (await cube(api, "volume failover data --dry-run")).out


async def test_commands_that_would_delete_diverged_data_say_so_and_ask(api: Served) -> None:
    copy_to_n1(api.world)
    fail_over(api.world)
    asked = [await cube(api, "node rm n2")]
    mark(api.world, "n2", NodeStatus.READY)
    asked.append(await cube(api, "rm shop --purge"))
    for done in asked:
        assert done.code == USAGE and "the only copy of the writes" in done.err, done.err


async def test_restore_as_opens_diverged_data_without_a_repository(api: Served) -> None:
    world = api.world
    copy_to_n1(world)
    fail_over(world)
    line = "volume restore data.cube-original --as old"
    assert "node n2 is down" in (await cube(api, line)).err
    mark(world, "n2", NodeStatus.READY)
    assert "data.cube-original@n2" in (await cube(api, f"{line} --node n1")).err
    assert "--as NAME" in (await cube(api, "volume restore data.cube-original")).err
    command = asyncio.create_task(cube(api, line))
    async with asyncio.timeout(60):
        await world.changed(world.state.index)
    (operation,) = world.state.storage.active()
    n2 = node_id(world, "n2")
    assert claims_of(world.state, n2, "data") == (f"restore {operation.id}",)
    advance(world, "done", operation.id)
    assert (await command).code == 0
    assert world.state.storage.data_of(n2, "old").must_exist
    assert [one.reference for one in world.state.storage.set_aside] == ["data.cube-original"]


async def test_copies_of_a_standby_are_not_listed_as_unused_and_cannot_be_removed(
    api: Served,
) -> None:
    copy_to_n1(api.world)
    name = f"data.cube-{api.world.state.storage.standbys[0].copy_ids[0]}"
    api.local_tasks.volumes[name] = True
    assert name not in (await cube(api, "volume ls")).out
    done = await cube(api, f"volume rm {name} --node n1 --yes")
    assert 'max_loss to "off"' in done.err and name in api.local_tasks.volumes


def test_application_sees_only_the_standbys_and_failovers_of_its_own_volumes() -> None:
    world = shop()
    apps = {"own": App(owned=("job=shop",)), "other": App(owned=("job=blog",))}

    def seen(app: str) -> tuple[int, int]:
        storage = view_for(msgspec.structs.replace(world.state, apps=apps), app).storage
        return len(storage.standbys), len(storage.failovers)

    copy_to_n1(world)
    assert (seen("own"), seen("other")) == ((1, 0), (0, 0))
    fail_over(world)
    assert (seen("own"), seen("other")) == ((0, 1), (0, 0))


def replicas_that_failed_over() -> World:
    """Return a cluster in which one volume `data` failed over from n2 to n1, and one from n3 to n2."""
    world = World(*(node_facts(f"n{number}", number) for number in range(1, 5)))
    mounts = [{"type": "volume", "source": "data", "target": "/data"}]
    db: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts}
    spec = job_spec("shop", db=db | {"count": 2})
    options = VolumeOptions(max_loss_ms=180_000)
    world.running(msgspec.structs.replace(spec, volumes={"data": options}), "n2", "n3")
    for id_, source, target in (("first1", "n2", "n1"), ("second", "n3", "n2")):
        record_round(world, assign_standby(world, source, target).id)
        mark(world, source)
        start(world, "failover", source, target, id_=id_)
        finish_failover(world)
        mark(world, source, NodeStatus.READY)
    return world


def unacknowledged(world: Machine) -> list[str]:
    return [one.id for one in world.state.storage.failovers if not one.is_acknowledged]


async def test_ack_refuses_a_name_that_several_nodes_have() -> None:
    async with served(replicas_that_failed_over()) as api:
        done = await cube(api, "volume ack data")
        assert done.code != 0 and "use data@n1 or data@n2" in done.err, done.err
        assert unacknowledged(api.world) == ["first1", "second"]


async def test_ack_with_a_node_acknowledges_only_the_volume_that_is_there_now() -> None:
    async with served(replicas_that_failed_over()) as api:
        done = await cube(api, "volume ack data@n2")
        assert unacknowledged(api.world) == ["first1"]
        assert "acknowledged: volume data failed over from n3 to n2" in done.err
        assert "next: cube volume history data@n2" in done.err
        complete(api.world, "move", "n1", "n4", id_="moving")
        for text in (warning(api.world), (await cube(api, "volume ls")).err):
            assert "cube volume ack data@n4" in text
        assert (await cube(api, "volume ack data@n4")).code == 0
        assert unacknowledged(api.world) == []


async def test_failovers_of_a_removed_job_can_still_be_acknowledged_one_by_one() -> None:
    world = replicas_that_failed_over()
    world.do(c.DeleteJob("shop"))
    async with served(world) as api:
        assert "use data@n1 or data@n2" in (await cube(api, "volume ack data")).err
        assert (await cube(api, "volume ack data@n1")).code == 0
        assert unacknowledged(world) == ["second"]


async def test_node_rm_asks_about_diverged_data_when_too_many_nodes_are_silent(api: Served) -> None:
    copy_to_n1(api.world)
    fail_over(api.world)
    api.world.do(
        c.SetNodeStatus(TERM, node_id(api.world, "n2"), NodeStatus.SUSPECT, NodeReason.BRAKED)
    )
    done = await cube(api, "node rm n2")
    assert done.code == USAGE and "the only copy of the writes" in done.err, done.err
    assert "n2" in api.world.state.node_names


@pytest.mark.parametrize("is_home_down", [False, True])
async def test_node_rm_names_its_standbys_and_asks_if_no_new_copy_can_be_made(
    is_home_down: bool,
) -> None:
    world = shop()
    world.do(c.RegisterNode(node_facts("n3", 3)))
    record_round(world, assign_standby(world, "n2", "n3").id)
    for node in ("n3", "n2") if is_home_down else ("n3",):
        mark(world, node)
    async with served(world) as api:
        done = await cube(api, "node rm n3")
    assert done.code == (USAGE if is_home_down else 0), done.err
    assert "the standby's copy of data@n2" in done.err
    assert ("n3" in world.state.node_names) == is_home_down


async def test_job_status_shows_the_standby_and_failover_warnings_of_that_job(api: Served) -> None:
    world = api.world
    world.running(job_spec("blog"), "n1")

    async def status(job: str = "shop") -> str:
        done = await cube(api, f"status {job}")
        assert done.code == 0, done.err
        return done.out

    assert "! the standby of volume data has a problem" in await status()
    second = copy_to_n1(world)
    assert "! " not in await status()
    mark(world, "n2")
    assert f"current as of {second}" in await status()
    fail_over(world)
    assert "Cube offers to salvage" in await status() and " ack " not in await status()
    world.do(c.SetNodeStatus(TERM, node_id(world, "n2"), NodeStatus.READY))
    assert "Cube is looking for new files on n2" in await status()
    mark(world, "n2")
    world.do(c.RemoveNode(node_id(world, "n2")))
    assert "cube volume ack data" in await status()
    assert "! " not in await status("blog")


async def test_node_that_is_down_shows_since_when(api: Served) -> None:
    world = api.world
    world.do(c.SetNodeStatus(TERM, node_id(world, "n2"), NodeStatus.DOWN, NodeReason.SILENT))
    since = format_time(world.now_ms)
    world.now_ms += 600_000
    world.do(c.SetNodeStatus(TERM, node_id(world, "n1"), NodeStatus.READY))
    for text in (repr(explain(world.state, world.now_ms, "shop")), await api.get("/v1/nodes/n2")):
        assert f"no heartbeat; marked down at {since}" in str(text)


@pytest.mark.parametrize("options", ["", "--yes", "--node n2 --yes"])
async def test_volume_rm_says_that_the_data_stays_while_its_node_is_down(
    api: Served, options: str
) -> None:
    copy_to_n1(api.world)
    fail_over(api.world)
    done = await cube(api, f"volume rm data.cube-original {options}")
    assert done.code != 0 and api.world.state.storage.set_aside
    for words in ("cannot delete volume data.cube-original", "n2 is down", "when n2 is back"):
        assert words in done.err, done.err


async def test_volume_rm_does_not_deny_a_volume_that_an_unread_disk_may_have(api: Served) -> None:
    mark(api.world, "n2")
    done = await cube(api, "volume rm old --yes")
    assert "no volume old on the nodes that responded" in done.err, done.err


async def test_restore_of_missing_set_aside_data_suggests_dropping_its_record(api: Served) -> None:
    world = api.world
    copy_to_n1(world)
    fail_over(world)
    mark(world, "n2", NodeStatus.READY)
    command = asyncio.create_task(cube(api, "volume restore data.cube-original --as old"))
    async with asyncio.timeout(60):
        await world.changed(world.state.index)
    (operation,) = world.state.storage.active()
    missing = VolumeFailure(FailureCode.NO_DATA, "data")
    world.do(AdvanceVolumeOperation(operation.id, OperationStep.FAILED, failure=missing))
    done = await command
    assert "n2 no longer has the Docker volume data," in done.err, done.err
    assert "cube volume rm data.cube-original --node n2" in done.err
    assert "cube volume history" not in done.err
