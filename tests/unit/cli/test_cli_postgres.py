"""Tests for what users are told about PostgreSQL standbys, through the real API and commands."""

import asyncio
from collections.abc import Callable

import pytest

from cube.api.attention import ANNOUNCE_FAILOVER_MS, findings, shown
from cube.api.handlers.storage import plans
from cube.api.slots import SlotsOfJobs
from cube.cli.commands.hosts import health
from cube.cli.commands.jobs.databases import check_databases
from cube.cli.exits import CommandError
from cube.client.client import Client
from cube.data.explain.standbys import SEED_GRACE_MS, freeze_hint
from cube.manager.forecast import forecast, forecast_job
from cube.model import commands as c
from cube.model.cluster import Node
from cube.model.diagnostics.forecast import Surroundings
from cube.model.finding_records import FindingCode
from cube.model.findings import Finding, describe
from cube.model.job import JobSpec, VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done
from cube.model.resources import Resources
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.streams import ReleaseCommits, StreamStep
from cube.model.units import format_time
from cube.model.views.forecast import GroupForecastView
from cube.model.views.volumes import VolumeSpace
from cube.scheduler.standby_room import Room
from cube.scheduler.why.standbys import standby_warnings
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.builders import TERM, Machine
from tests.support.command_line import cube
from tests.support.failovers import StandbyCluster, database, postgres
from tests.support.shown_databases import join, new_database, record, seed, sync
from tests.support.volume_operations import node_id

NO_PSQL = VolumeFailure(FailureCode.NOT_POSTGRES, "the image has no psql")


async def with_client[T](api: Served, use: Callable[[Client], T]) -> T:
    def run() -> T:
        with Client([f"http://{api.address}"]) as client:
            return use(client)

    return await asyncio.to_thread(run)


def release(world: Machine) -> None:
    home = world.state.storage.standbys[-1].source
    assert (
        world.do(ReleaseCommits(node_id=home, name="data", copy_id="", has_waited=True)) == Done()
    )


def assigned(spec: JobSpec | None = None) -> StandbyCluster:
    cluster = StandbyCluster(spec or postgres(), target="")
    assert cluster.assign_standby("b") == Done()
    return cluster


def finding(world: Machine, code: FindingCode, later_ms: int = 0) -> Finding | None:
    found = findings(world.state, world.now_ms + later_ms, {}, SlotsOfJobs(), lambda *_: [])
    return next((one for one in shown(found, None) if one.code is code), None)


def voters(cluster: StandbyCluster, silent: str = "") -> Surroundings:
    member = {name: cluster.state.nodes[cluster.node(name)].facts.member for name in "abc"}
    return Surroundings(
        voters=frozenset(member.values()), silent=frozenset(map(member.__getitem__, silent))
    )


def fate(cluster: StandbyCluster, node: str = "a", silent: str = "") -> GroupForecastView:
    found = forecast(cluster.state, cluster.now_ms, voters(cluster, silent), cluster.node(node))
    return found.hosts[0].jobs[0].groups[0]


def test_standby_in_sync_is_never_late() -> None:
    cluster = assigned()
    sync(cluster)
    assert finding(cluster, FindingCode.STANDBY_BEHIND, later_ms=86_400_000) is None


def test_seeding_is_a_note_at_first_and_then_a_problem() -> None:
    cluster = assigned()
    since = format_time(cluster.now_ms)
    seed(cluster)
    early = finding(cluster, FindingCode.STANDBY_BEHIND)
    late = finding(cluster, FindingCode.STANDBY_BEHIND, SEED_GRACE_MS + 1_000)
    assert early is not None
    assert late is not None
    assert (early.is_expected, late.is_expected) == (True, False)
    assert early.detail == f"unprotected since {since}: seeding b, 35% done"
    assert describe(late).summary == "the standby of the database in volume data is not in sync"


@pytest.mark.parametrize(
    ("trouble", "words"),
    [("slow", "b is catching up"), ("down", "b is down"), ("drain", "b is drained")],
)
def test_standby_that_falls_out_of_sync_is_a_problem_at_once(trouble: str, words: str) -> None:
    cluster = assigned()
    sync(cluster)
    if trouble == "down":
        cluster.down("b")
    elif trouble == "drain":
        cluster.do(c.SetDrain(cluster.node("b"), 60_000))
    release(cluster)
    found = finding(cluster, FindingCode.STANDBY_BEHIND)
    assert found is not None
    assert not found.is_expected
    assert f"unprotected since {format_time(cluster.now_ms)}: {words}" in found.detail


def test_lossless_failover_is_a_note_that_needs_no_acknowledgement() -> None:
    cluster = assigned()
    sync(cluster)
    cluster.down("a")
    assert (
        "loses no data because the standby is in sync"
        in standby_warnings(cluster.state, cluster.now_ms)[0]
    )
    cluster.fail_over()
    found = finding(cluster, FindingCode.FAILED_OVER)
    assert found is not None
    assert found.is_expected
    assert found.detail.endswith("no acknowledged commit was lost, because the standby was in sync")
    assert describe(found).command == "cube volume history data"
    assert finding(cluster, FindingCode.FAILED_OVER, ANNOUNCE_FAILOVER_MS + 1_000) is None


def test_forecast_follows_the_standby_into_and_out_of_sync() -> None:
    cluster = assigned()
    assert fate(cluster).outcome == "stays_down"
    sync(cluster)
    cluster.now_ms += 3_600_000
    assert (fate(cluster).outcome, fate(cluster).loses_ms) == ("comes_back", None)
    assert fate(cluster, "b").outcome == "stays_up"
    assert "commits block on the lost standby" in fate(cluster, "b", silent="c").reason
    release(cluster)
    assert fate(cluster).reason == "the standby of volume data is not in sync: b is catching up"


def test_room_is_kept_after_a_lossless_failover_until_the_task_is_placed() -> None:
    need = Resources(3000, 0, 0)
    cluster = assigned(postgres(resources=need))
    sync(cluster)
    cluster.down("a")
    cluster.fail_over()
    assert Room(cluster.state).kept == {cluster.node("b"): need}


def test_new_job_is_forecast_as_in_sync_unless_its_server_is_refused() -> None:
    cluster = StandbyCluster(postgres(), target="")

    def on_loss() -> GroupForecastView:
        hosts = forecast_job(cluster.state, cluster.now_ms, voters(cluster), "db", None).hosts
        return next(one for one in hosts if one.node == "a").jobs[0].groups[0]

    assert (on_loss().outcome, on_loss().loses_ms) == ("comes_back", None)
    cluster.assign_standby("b")
    record(cluster, StreamStep.REFUSED, failure=NO_PSQL)
    assert on_loss().outcome == "stays_down"
    assert "the image has no psql" in on_loss().reason


@pytest.mark.parametrize(("build", "is_suggested"), [(postgres, True), (database, False)])
def test_long_freeze_of_postgres_suggests_max_loss(
    build: Callable[..., JobSpec], is_suggested: bool
) -> None:
    cluster = StandbyCluster(build(options=VolumeOptions()), target="")
    failure = VolumeFailure(FailureCode.FREEZE_TOO_LONG)
    hint = freeze_hint(cluster.state, cluster.node("a"), "data", failure)
    assert ('max_loss = "1m"' in hint) == is_suggested


async def test_next_host_waits_until_a_standby_that_was_being_seeded_is_in_sync() -> None:
    async with served(world := new_database()) as api:
        as_before = await with_client(api, health.as_now)
        now = await with_client(api, lambda client: client.health(as_before))
        assert now.waiting_for == ("the standby of the database in volume data is not in sync",)
        sync(world)
        assert not (await with_client(api, lambda client: client.health(as_before))).waiting_for


async def test_volume_ls_shows_seeding_then_sync_and_replay_lag() -> None:
    async with served(world := new_database()) as api:
        api.shared.volumes = FakeLocalVolumes()
        seed(world)
        listed = (await cube(api, "volume", "ls")).out
        assert "seeding n1, 35% done" in listed
        assert "unprotected since 20" in listed
        join(world)
        record(world, StreamStep.LAGGING, number=64 << 20)
        listed = (await cube(api, "volume", "ls")).out
        assert "n1, in sync, 64 MiB to replay" in listed
        assert "in sync: lose nothing" in listed
        assert "shop.db.standby" in (await cube(api, "ps")).out


async def test_move_and_failover_to_a_standby_in_sync_announce_no_copying_and_no_loss(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def full(_call: object, node: Node, _names: object) -> VolumeSpace:
        return VolumeSpace(node=node.name, sizes={"data": 1 << 30}, free_bytes=0)

    monkeypatch.setattr(plans, "space_of", full)
    async with served(world := new_database()) as api:
        api.shared.volumes = FakeLocalVolumes()
        sync(world)
        assert "nothing is copied" in (await cube(api, "volume", "move", "data", "--dry-run")).out
        world.do(c.SetNodeStatus(TERM, node_id(world, "n2"), NodeStatus.DOWN))
        plan = (await cube(api, "volume", "failover", "data", "--dry-run")).out
        assert "no acknowledged commit is lost" in plan
        assert "abandoned" not in plan


async def test_run_fails_with_the_reason_if_an_accepted_server_is_refused() -> None:
    async with served(world := new_database()) as api:
        sync(world)
        record(world, StreamStep.REFUSED, number=1, failure=NO_PSQL)
        with pytest.raises(CommandError) as raised:
            await with_client(api, lambda client: check_databases(client, client.job("shop")))
    assert raised.value.code == 1
    assert "the image has no psql" in raised.value.why


async def test_cordoning_the_standbys_node_warns_that_it_is_replaced() -> None:
    cluster = assigned()
    sync(cluster)
    async with served(cluster, "a") as api:
        assert "needs a new standby" in (await cube(api, "node cordon b")).err
        assert "standby" not in (await cube(api, "node cordon c")).err
