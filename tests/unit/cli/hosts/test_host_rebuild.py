"""Tests for the decisions of `cube host rebuild`. The README's story runs the whole command."""

import asyncio
import contextlib
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cube.agent.offline.recovery import make_order
from cube.cli.commands.cluster.restore_repository import Original
from cube.cli.commands.hosts import health, rebuilding, restoring
from cube.cli.commands.hosts.rebuilding import context_names, occupied
from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.client.contexts import Context, Contexts
from cube.client.ssh import Destination
from cube.data.explain.standbys import describe_return
from cube.data.volumes.claims import all_volumes, records_named
from cube.model import commands as c
from cube.model.dns import DnsName, Record, RecordType
from cube.model.encoding.codec import decode_command
from cube.model.ids import NodeId
from cube.model.images.repository import Blob, PushedImage
from cube.model.network.addressing import NetworkSettings
from cube.model.outcome import Done
from cube.model.security.apps import App
from cube.model.storage.operations import data_key
from cube.model.storage.volumes import RelocateVolume
from cube.model.views.dns import DnsNameView, DnsStatus
from cube.volumes.core.cluster_backups import essentials
from tests.support.cli.host_planning import host
from tests.support.command_line import cube, cube_alone
from tests.support.failovers import report_leases
from tests.support.volume_operations import assign_standby, record_round
from tests.support.volumes.project_backups import DB, FILES, NEVER, Shop

ORIGINAL = Original(cluster_id="id1", cluster_name="cube", saved_at_ms=0)


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Shop:
    """Return a cluster that has lost the project's node. Restores start, but are not awaited."""
    monkeypatch.setattr(restoring, "wait_for", Mock())
    return without_home(Shop())


def without_home(cluster: Shop) -> Shop:
    cluster.down("a")
    cluster.now_ms += 600_000
    assert cluster.do(c.RemoveNode(NodeId("id-a"))) == Done()
    return cluster


async def restore(shop: Shop) -> list[CommandError]:
    async with shop.api() as api:
        with contextlib.closing(Settings()) as settings:
            settings.take(addr=f"http://{api.address}")
            return await asyncio.to_thread(restoring.restore_volumes, settings, {})


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_database_is_replayed_past_the_time_of_the_files(
    shop: Shop, is_recreated: bool
) -> None:
    for name in (DB, FILES) if is_recreated else ():
        shop.backups.append(replace(shop.backup("e", name, 1), series={name: "earlier"}))
    assert await restore(shop) == []
    assert 49_000 <= shop.parts()[DB].until_ms - shop.origin_ms <= 50_000
    assert shop.parts()[FILES].snapshot == "f" * 64


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("is_in_backup", [False, True])
async def test_job_is_restarted_only_if_its_backup_lacks_a_migration(is_in_backup: bool) -> None:
    cluster = Shop()
    [job] = cluster.state.jobs.values()
    migrate = replace(job.spec.groups["cache"], one_shot=True, restart=NEVER)
    cluster.submit(replace(job.spec, groups={**job.spec.groups, "migrate": migrate}))
    cluster.settle()
    cluster.report(cluster.live("shop", "migrate")[0].id, "completed", exit_code=0, released=True)
    cluster.roll()
    if is_in_backup:
        cluster.origin_ms = cluster.now_ms
        cluster.backups = [cluster.backup("d", DB, 10, 50), cluster.backup("f", FILES, 20)]
    assert await restore(without_home(cluster)) == []
    assert cluster.state.jobs[job.id].version == (2 if is_in_backup else 3)


async def test_second_run_waits_for_the_restores_of_the_first(shop: Shop) -> None:
    await restore(shop)
    started = shop.parts()
    assert await restore(shop) == []
    assert shop.parts() == started


def make_preview(shop: Shop) -> None:
    names = (f"volume={DB}", f"volume={FILES}")
    previews = App(
        owned=("job=shop", *names), granted=("previews=pr-*.example.com",), claimed=names
    )
    shop.state = replace(shop.state, apps={"pr": previews})


@pytest.mark.parametrize("is_preview", [True, False])
def test_purge_forgets_lost_volumes_only_for_a_preview(shop: Shop, is_preview: bool) -> None:
    if is_preview:
        make_preview(shop)
    assert shop.do(c.PurgeJob("shop", 1, ())) == Done()
    assert bool(records_named(shop.state, DB)) != is_preview


async def test_preview_starts_empty_instead_of_failing_the_rebuild(shop: Shop) -> None:
    make_preview(shop)
    shop.backups.clear()
    assert await restore(shop) == []
    assert not any(volume.lost_with for volume in all_volumes(shop.state))


@pytest.mark.parametrize("is_preview", [True, False])
async def test_rebuild_waits_only_for_productions_services(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, is_preview: bool
) -> None:
    for volume in all_volumes(shop.state):
        shop.do(RelocateVolume(volume.name, volume.node_id))
    if is_preview:
        make_preview(shop)
    awaited: list[str] = []
    monkeypatch.setattr(health, "wait_until_clear", lambda read, *_: awaited.extend(read()))
    async with shop.api() as api:
        with contextlib.closing(Settings()) as settings:
            settings.take(addr=f"http://{api.address}")
            await asyncio.to_thread(restoring.wait_for_services, settings)
    assert bool(awaited) != is_preview


async def test_volume_without_a_backup_is_reported_and_the_others_are_restored(shop: Shop) -> None:
    del shop.backups[0]
    [problem] = await restore(shop)
    assert problem.what == "shop/db is waiting for shop_db"
    assert problem.why == "volume shop_db has no backup"
    assert list(shop.parts()) == [FILES]


@pytest.mark.parametrize("change", ["volume_backups=on", "volume_repository=off"])
async def test_copy_stops_being_one_when_it_takes_or_leaves_the_repository(
    shop: Shop, change: str
) -> None:
    paused = replace(shop.state.settings.volumes, is_read_only=True, is_copy=True)
    shop.do(c.ChangeSettings(volumes=paused))
    async with shop.api() as api:
        await cube(api, f"cluster settings {change}")
    assert not shop.state.settings.volumes.is_copy


def left_behind(keep: NodeId | None) -> Shop:
    cluster = Shop()
    record_round(cluster, assign_standby(cluster, "a", "b", FILES).id)
    report_leases(cluster)
    for data in make_order(cluster.state, keep, cluster.state.term).commands:
        cluster.do(decode_command(data).body)
    return cluster


def test_restore_removes_the_old_nodes_although_their_tasks_have_leases() -> None:
    assert not left_behind(None).state.nodes


async def test_node_that_a_recovery_left_behind_is_not_expected_back() -> None:
    cluster = left_behind(NodeId("id-b"))
    assert "a" in cluster.state.node_names
    async with cluster.api() as api:
        assert "cube node rm a" in (await cube(api, "status")).out
        asked = await cube(api, f"volume restore {DB}")
    assert "are abandoned" in asked.err
    assert "comes back" not in asked.err


def test_removed_node_is_not_expected_back(shop: Shop) -> None:
    assert "do not wait" in describe_return(shop.state, NodeId("id-a"), "a")


def test_state_is_saved_when_dns_records_or_copied_files_change(shop: Shop) -> None:
    state = shop.state
    names = {"example.com": DnsName(own=(Record(RecordType.A, "192.0.2.1"),))}
    assert essentials(replace(state, dns_names=names)) != essentials(state)
    data = replace(state.storage.data_of(NodeId("id-a"), FILES), is_unchanged=True)
    storage = replace(
        state.storage, data={**state.storage.data, data_key(data.node_id, FILES): data}
    )
    assert essentials(replace(state, storage=storage)) != essentials(state)


@pytest.mark.parametrize(
    ("saved", "chosen", "expected"),
    [
        ([], None, ("cube", "cube-copy")),
        ([("live", "id1", "old")], None, ("live", "live-copy")),
        ([("live", "id1", "old")], "live", ("live", "live-copy")),
        ([("live", "id1", "old")], "drill", ("drill", "drill")),
        ([("drill", "id1", "new")], "drill", ("drill", "drill")),
        ([("cube-copy", "id1", "new")], None, ("cube", "cube-copy")),
        ([("cube", "id2", "other")], "cube", ("id1", "id1-copy")),
    ],
)
def test_copy_never_gets_the_context_of_the_original_or_of_another_cluster(
    tmp_path: Path, saved: list[tuple[str, str, str]], chosen: str | None, expected: tuple[str, str]
) -> None:
    contexts = Contexts({"HOME": str(tmp_path)})
    for name, cluster_id, place in saved:
        context = Context(name=name, cluster_id=cluster_id, addresses=(f"ssh://root@{place}",))
        contexts.save(context, "", "")
    assert context_names(contexts, ORIGINAL, chosen, [Destination("root", "new")]) == expected


def test_host_of_the_original_is_refused_although_it_has_the_same_cluster_id() -> None:
    [error] = occupied([host(1, cluster="a"), host(2, cluster="a"), host(3)], {"id1"})
    assert error.what.startswith("root@h2 is already a node")


@pytest.mark.parametrize(
    ("kept", "foreign", "is_waiting", "is_taken"),
    [
        ("new", "", False, False),
        ("old new", "", True, False),
        ("", "", True, False),
        ("new", "old", True, True),
        ("", "cdn", False, False),
    ],
)
def test_only_records_of_the_old_hosts_are_taken_over(
    kept: str, foreign: str, is_waiting: bool, is_taken: bool
) -> None:
    def records(values: str) -> tuple[Record, ...]:
        return tuple(Record(RecordType.A, value) for value in values.split())

    status = DnsStatus.FOREIGN if foreign else DnsStatus.KEPT
    site = DnsNameView("example.com", status, "", records(kept), records(foreign), 60)
    client = Mock(dns_names=lambda: [site])
    assert bool(restoring.redirect_names(client, {"old"}, {"new"})) == is_waiting
    assert client.take_over_records.called == is_taken


def test_rebuild_without_a_terminal_is_refused_before_any_host_is_contacted() -> None:
    done = cube_alone(
        "host", "rebuild", "--repository", "/backups", "127.0.0.1:1", RESTIC_PASSWORD="x"
    )
    assert done.code == 2
    assert "--drill" in done.err


@pytest.mark.parametrize("is_resumed", [False, True])
async def test_rebuild_says_how_old_the_data_was_at_the_disaster(
    shop: Shop, is_resumed: bool
) -> None:
    if is_resumed:
        await restore(shop)
    times: restoring.DataTimes = {}
    async with shop.api() as api:
        with contextlib.closing(Settings()) as settings:
            settings.take(addr=f"http://{api.address}")
            await asyncio.to_thread(restoring.restore_volumes, settings, times)
            volumes = await asyncio.to_thread(settings.client.volumes)
    volumes = [replace(volume, lost=volume.name == DB) for volume in volumes]
    # The files were backed up at 20 s.
    _, files, database = restoring.describe_losses(volumes, times, shop.origin_ms + 320_000)
    assert files.startswith(f"  shop ({FILES}): as of ") and ", 5m before that" in files
    assert database == f"  shop ({DB}): not restored"


@pytest.mark.usefixtures("shop")
async def test_rebuild_after_a_rollback_restarts_the_good_build() -> None:
    good, bad = (f"sha256:{digit * 64}" for digit in "12")
    cluster = Shop()
    [job] = cluster.state.jobs.values()
    migrate = replace(job.spec.groups["cache"], image="shop/app", one_shot=True, restart=NEVER)
    spec = replace(job.spec, groups={**job.spec.groups, "migrate": migrate})
    for digest in (good, bad):
        image = PushedImage(digest=digest, media_type="m", blobs=(Blob(digest, 1),))
        assert cluster.do(c.PushImage("shop/app", "latest", image, 10)) == Done()
        cluster.submit(spec)
        cluster.settle()
        [task] = cluster.live("shop", "migrate").values()
        cluster.report(task.id, "completed", exit_code=0, released=True)
        cluster.roll()
    cluster.do(c.RollBackJob("shop"))
    cluster.roll()
    rolled_back = cluster.state.jobs[job.id].version
    assert await restore(without_home(cluster)) == []
    newest = cluster.state.jobs[job.id].versions[-1]
    assert newest.version > rolled_back, "the backup lacks a migration, so the job restarts"
    assert newest.digests["shop/app"] == good


@pytest.mark.parametrize(
    ("is_drill", "responding", "is_closed"),
    [(True, "", True), (False, "live", True), (False, "", False)],
)
def test_copy_starts_without_a_way_out_unless_it_replaces_a_silent_cluster(
    monkeypatch: pytest.MonkeyPatch, is_drill: bool, responding: str, is_closed: bool
) -> None:
    monkeypatch.setattr(rebuilding, "_responding_original", Mock(return_value=responding))
    assert rebuilding.starts_closed(Mock(), Mock(is_drill=is_drill), "id1") == is_closed


@pytest.mark.parametrize("is_open", [False, True])
def test_copy_claims_to_be_cut_off_only_if_it_is(is_open: bool) -> None:
    [reach, *_] = rebuilding.describe_copy(Mock(volume_backups=False, network_outbound=is_open))
    assert ("can reach your customers" in reach) == is_open
    assert ("cannot reach anything" in reach) != is_open


@pytest.mark.parametrize("change", ["volume_backups=on", "volume_repository=off -y", "network=on"])
async def test_drill_gets_a_way_out_only_by_asking_for_it(shop: Shop, change: str) -> None:
    shop.do(c.ChangeSettings(network=NetworkSettings(is_closed=True)))
    async with shop.api() as api:
        assert (await cube(api, f"cluster settings {change}")).code == 0
        assert shop.state.settings.network.is_closed
        await cube(api, "cluster settings network_outbound=on")
    assert not shop.state.settings.network.is_closed


async def test_drill_that_takes_over_gets_a_way_out_and_restarts_what_is_down(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    for volume in all_volumes(shop.state):
        shop.do(RelocateVolume(volume.name, volume.node_id))
    shop.do(c.ChangeSettings(network=NetworkSettings(is_closed=True)))
    monkeypatch.setattr(health, "wait_until_clear", Mock())
    async with shop.api() as api:
        with contextlib.closing(Settings()) as settings:
            settings.take(addr=f"http://{api.address}")
            assert await asyncio.to_thread(restoring.open_network, settings) == []
    assert not shop.state.settings.network.is_closed
    assert [job.version for job in shop.state.jobs.values()] == [2]
