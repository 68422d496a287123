"""Tests of a database that is streamed although its set has other volumes."""

import pytest

from cube.data.protection.failovers import usable_copy
from cube.data.protection.set_plans import protection_of
from cube.data.protection.standby_tasks import database_task, standby_spec
from cube.manager.host_loss import HostLoss
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.outcome import Done
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    Contents,
    DataDirectory,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import StartFailover
from cube.model.storage.standbys import FenceFailover
from cube.model.storage.streams import RecordStream, ReleaseCommits, ServerFault, StreamStep
from cube.model.storage.volumes import volumes_of
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.scheduler.gathering import must_gather, needed_moves
from cube.scheduler.reconcile import reconcile
from tests.fakes.served import served
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, VOTERS, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import POSTGRES
from tests.support.volume_operations import complete, finish_failover, start
from tests.support.volumes.joined_sets import WEB, protected, set_with


def database(mount: str, **keys: object) -> Tree:
    return {"db": POSTGRES | {"volumes": [*POSTGRES["volumes"], mount], **keys}}


def edited(services: Tree) -> ComposeCluster:
    cluster = protected()
    cluster.deploy({"web": WEB, "db": POSTGRES} | services, volumes={"more": {}}, **LINE)
    cluster.fill_standbys()
    return cluster


@pytest.mark.parametrize(
    "services",
    [
        database("more:/dumps"),
        database("uploads:/import"),
        database("more:/var/lib/postgresql"),
        database("./app.conf:/etc/pg.conf", command="-c config_file=/etc/pg.conf"),
        database("./code:/scripts"),
        {"archive": service("tar", "tables:/in", "more:/out")},
        {"archive": POSTGRES | {"command": "wal-g", "volumes": [*POSTGRES["volumes"], "more:/o"]}},
    ],
)
def test_database_keeps_its_stream_and_fails_over_with_the_other_data(services: Tree) -> None:
    [before] = [standby for standby in protected().state.storage.standbys if standby.stream]
    cluster = edited(services)
    volume_set = set_with(cluster)
    stream, rounds = cluster.state.storage.standbys_of(volume_set.node_id, volume_set.names)
    assert (stream.id, stream.names, rounds.target) == (before.id, before.names, before.target)
    assert database_task(cluster.state, stream.source, "shop_tables") == cluster.tasks_of("db")[0]
    [project] = cluster.forecast().projects
    assert "is protected: a dead host loses no commit in tables, and at most 1m" in project.verdict

    after = HostLoss(cluster.state, cluster.now_ms, VOTERS).without(stream.source).state.storage
    [failover] = after.failovers
    assert (failover.names, failover.in_sync) == (volume_set.names, stream.names)
    for standby in stream, rounds:
        assert standby.copy
        assert after.data_of(standby.target, standby.names[0]).copy_id == standby.copy.copy_id
    assert {copy.name for copy in after.set_aside if copy.abandoned} == set(rounds.names)


def test_recent_copy_does_not_excuse_a_stream_that_is_out_of_sync() -> None:
    cluster = edited(database("more:/dumps"))
    volume_set = set_with(cluster)
    node_id = volume_set.node_id
    cluster.do(ReleaseCommits(node_id=node_id, name="shop_tables", copy_id="", has_waited=True))
    cluster.down("a")
    assert (
        failover_outlook(cluster.state, volume_set, cluster.now_ms).blocker is Blocker.NOT_IN_SYNC
    )
    request = StartFailover(
        id="first1",
        names=volume_set.names,
        source=node_id,
        target=cluster.state.storage.standbys[0].target,
        is_automatic=True,
    )
    assert cluster.do(request) == Done()
    cluster.do(FenceFailover(term=cluster.term, id="first1", silent_ms=30_000))
    assert cluster.state.storage.operations[-1].failure == VolumeFailure(FailureCode.NEEDS_CONSENT)


@pytest.mark.parametrize("cause", ["fault", "missing data", "dead host"])
def test_replacements_wait_for_the_leases_unless_the_failover_has(cause: str) -> None:
    cluster = edited(database("more:/dumps"))
    volume_set = set_with(cluster)
    source = volume_set.node_id
    stream, _ = cluster.state.storage.standbys_of(source, volume_set.names)
    if cause == "fault":
        cluster.do(RecordStream(id=stream.id, step=StreamStep.PROBED, fault=ServerFault.DOWN))
    elif cause == "missing data":
        for contents in Contents.FILLED, Contents.ABSENT:
            cluster.do(
                ReportVolumes(source, seen=(SeenVolume("shop_more", "shop_more", contents),))
            )
    else:
        cluster.down("a")
    request = StartFailover(
        id="first1", names=volume_set.names, source=source, target=stream.target
    )
    assert cluster.do(request) == Done()
    finish_failover(cluster, silent_ms=30_000 if cause == "dead host" else 0)
    cluster.down("a")  # it was cut off, and has not heard of the failover

    def replaced_after(silent_ms: int) -> set[str]:
        work = reconcile(cluster.state, cluster.shop, cluster.now_ms, {source: silent_ms})
        return {request.group for request in work.requests}

    assert replaced_after(10_000) == ({"db", "web"} if cause == "dead host" else set())
    assert replaced_after(30_000) == {"db", "web"}


@pytest.mark.parametrize("deleted", ["shop_tables", "shop_more"])
def test_copy_that_a_failover_finds_deleted_is_no_longer_offered(deleted: str) -> None:
    cluster = edited(database("more:/dumps"))
    volume_set = set_with(cluster)
    target = cluster.state.name_of_node(cluster.state.storage.standbys[0].target)
    cluster.down("a")
    assert start(cluster, "failover", "a", target, volume_set.names) == Done()
    failure = VolumeFailure(FailureCode.NO_DATA, deleted)
    cluster.do(AdvanceVolumeOperation("first1", OperationStep.FAILED, failure))
    assert usable_copy(cluster.state, volume_set) is None


def test_standby_gets_the_projects_files_but_no_other_volume() -> None:
    cluster = edited({"db": service("postgres", *POSTGRES["volumes"], "more:/m", "./app.conf:/c")})
    group = standby_spec(cluster.shop.spec, "db", "shop_tables", "1:1").groups["db"]
    assert volumes_of(group) == ("shop_tables",)
    assert [mount.read_only for mount in group.mounts if mount.target == "/c"] == [True]


def test_database_is_copied_if_its_settings_are_in_another_named_volume() -> None:
    cluster = edited(database("more:/etc/pg", command="-c config_file=/etc/pg/pg.conf"))
    assert "shop_tables" in protection_of(cluster.state, set_with(cluster)).copied


def test_database_on_another_host_is_moved_before_it_mounts_the_projects_data() -> None:
    cluster = protected()
    complete(cluster, "move", "a", "c", ("shop_tables",))
    for services, is_needed in ({"db": POSTGRES}, False), (database("uploads:/import"), True):
        spec = cluster.command({"web": WEB} | services, **LINE).spec
        assert must_gather(cluster.state, spec) == is_needed
        assert bool(needed_moves(cluster.state, spec)) == is_needed


def test_base_backup_in_a_second_volume_is_not_taken_for_the_database() -> None:
    cluster = edited(database("more:/backups"))
    found = (DataDirectory("monday", 17),)
    seen = SeenVolume("shop_more", "shop_more", Contents.FILLED, databases=found)
    cluster.do(ReportVolumes(cluster.node("a"), seen=(seen,)))
    assert protection_of(cluster.state, set_with(cluster)).streamed == ("shop_tables",)


async def test_rollback_that_would_mount_data_on_two_hosts_names_the_move() -> None:
    cluster = edited(database("uploads:/import"))
    cluster.deploy({"web": WEB, "db": POSTGRES}, **LINE)
    complete(cluster, "move", "a", "c", ("shop_tables",))
    async with served(cluster, "a") as api:
        refused = await cube(api, "rollback shop --yes --detach")
    assert (refused.code, "cube volume move" in refused.err) == (5, True)
    assert cluster.shop.version == 3
