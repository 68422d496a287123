"""Tests of `max_loss` in a cluster that has too few hosts for a streaming standby."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cube.data.recovery.volume_options import archives_wal
from cube.data.volumes.sets import set_or_alone
from cube.manager.backup_costs import troubled
from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model.spelling import Spelling
from cube.model.storage.operations import (
    FailureCode,
    RecordUnchanged,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.streams import RecordArchive
from cube.scheduler import weakenings
from cube.scheduler.project_plans import obstacle
from cube.volumes.backup_schedule_loop import BackupScheduleLoop
from cube.volumes.core.backup_schedule import comparable_backups, due_at_ms
from tests.support.builders import facts
from tests.support.compose_cluster import LINE, VOTERS, ComposeCluster
from tests.support.scheduler.project_verdicts import POSTGRES
from tests.support.virtual_time import run_virtual
from tests.support.volumes.restore_tests import WEB, Verifying

HOUR_MS = 3_600_000
SERVICES = {"web": WEB, "db": POSTGRES}


def is_archived(cluster: ComposeCluster) -> bool:
    [task] = cluster.tasks_of("db")
    return archives_wal(cluster.state, set_or_alone(cluster.state, task.node_id, "shop_tables"))


def test_line_needs_a_repository_on_one_host() -> None:
    cluster = ComposeCluster("a")
    spec = cluster.command(SERVICES, **LINE).spec
    assert "volume_repository" in str(obstacle(cluster.state, spec, Spelling()))
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    assert obstacle(cluster.state, spec, Spelling()) is None


def test_verdict_names_the_cost_of_losing_the_only_host() -> None:
    cluster = Verifying(SERVICES)
    mounted = replace(VOTERS, is_repository_mounted=True)
    [project] = forecast(cluster.state, cluster.now_ms, mounted).projects
    assert not project.is_protected
    assert project.verdict == (
        "shop has no failover, because the cluster has one host: losing it would cost about 1m of "
        "tables, about 1h of uploads, and the time for a rebuild; there is no backup of tables yet"
    )


@pytest.mark.parametrize("nodes", ["a", "ab", "abc"])
def test_wal_is_archived_on_any_number_of_hosts_and_only_three_have_leases(nodes: str) -> None:
    cluster = Verifying(SERVICES, nodes)
    cluster.fill_standbys()
    assert is_archived(cluster)
    assert any(one.is_automatic for one in cluster.state.storage.protected) == (nodes == "abc")


def test_files_are_backed_up_hourly_without_a_standby() -> None:
    cluster = Verifying(SERVICES)
    uploads = set_or_alone(cluster.state, cluster.node("a"), "shop_uploads")
    assert due_at_ms(cluster.state, uploads) == cluster.backups[0].at_ms + 3_600_000


def hourly_commands(cluster: Verifying, hours: int, *, has_changed: bool) -> list[str]:
    """Run the schedule until it starts a backup, at most once an hour. Return what it proposed."""
    proposed = []

    async def propose(body: c.Body, **_: object) -> None:
        proposed.append(type(body).__name__)
        cluster.do(body)
        raise asyncio.CancelledError  # which ends the loop

    async def run() -> None:
        disk = AsyncMock(**{"has_changed.return_value": has_changed})
        node = Mock(id=cluster.node("a"), state=cluster.state, caught_up=AsyncMock())
        node.clock.now_ms.return_value = cluster.now_ms
        node.new_id.return_value = "abcdef123456"
        node.try_to_propose = propose
        with contextlib.suppress(asyncio.CancelledError):
            await BackupScheduleLoop(node, repository=Mock(), disk=lambda: disk).run_backups()

    while len(proposed) < hours and not cluster.state.storage.active():
        cluster.now_ms += HOUR_MS
        run_virtual(run())
    return proposed


def test_unchanged_project_is_backed_up_only_daily_and_is_not_called_late() -> None:
    cluster = Verifying()
    assert hourly_commands(cluster, 23, has_changed=False) == ["RecordUnchanged"] * 23
    uploads = set_or_alone(cluster.state, cluster.node("a"), "shop_uploads")
    assert troubled(cluster.state, [uploads]) == []
    assert hourly_commands(cluster, 1, has_changed=False) == ["StartBackup"]


def test_changed_project_is_backed_up_after_an_hour() -> None:
    assert hourly_commands(Verifying(), 2, has_changed=True) == ["StartBackup"]


@pytest.mark.parametrize("nodes", ["a", "abc"])
@pytest.mark.parametrize(
    ("idle_since_backup_ms", "is_skipped"), [(None, False), (1, False), (0, True), (-1, True)]
)
def test_unchanged_files_are_backed_up_hourly_only_after_a_commit(
    nodes: str, idle_since_backup_ms: int | None, is_skipped: bool
) -> None:
    cluster = Verifying(SERVICES, nodes)
    cluster.fill_standbys()
    [db], [web] = cluster.tasks_of("db"), cluster.tasks_of("web")
    cluster.do(RecordArchive(node_id=db.node_id, name="shop_tables"))
    storage = cluster.state.storage
    files = storage.data_of(web.node_id, "shop_uploads")
    backup = replace(files.backup, at_ms=cluster.now_ms)
    idle_since_ms = 0 if idle_since_backup_ms is None else backup.at_ms + idle_since_backup_ms
    data = {
        key: replace(one, idle_since_ms=idle_since_ms, backup=backup)
        for key, one in storage.data.items()
    }
    state = replace(cluster.state, storage=replace(storage, data=data))
    uploads = set_or_alone(state, web.node_id, "shop_uploads")
    in_an_hour_ms = backup.at_ms + HOUR_MS
    is_due = due_at_ms(state, uploads) <= in_an_hour_ms
    assert (not is_due or bool(comparable_backups(state, uploads, in_an_hour_ms))) == is_skipped


def test_look_at_the_files_does_not_vouch_for_another_backup() -> None:
    cluster = Verifying()
    cluster.now_ms += HOUR_MS
    node_id, snapshots = cluster.node("a"), {"shop_uploads": "0" * 64}
    cluster.do(RecordUnchanged(node_id=node_id, snapshots=snapshots, at_ms=cluster.now_ms))
    backup = cluster.state.storage.data_of(node_id, "shop_uploads").backup
    assert backup.good_until_ms == cluster.backups[0].at_ms


def test_added_hosts_continue_the_wal_archive() -> None:
    cluster = Verifying(SERVICES)
    cluster.do(RecordArchive(node_id=cluster.node("a"), name="shop_tables"))
    before = cluster.state.storage.data_of(cluster.node("a"), "shop_tables")
    for name in "bc":
        cluster.do(c.RegisterNode(facts(name)))
    cluster.fill_standbys()
    after = cluster.state.storage.data_of(cluster.node("a"), "shop_tables")
    assert after.is_replicated
    assert after.timeline == before.timeline != ""


def test_added_hosts_bring_failover_without_a_deploy() -> None:
    cluster = Verifying(SERVICES)
    for name in "bc":
        cluster.do(c.RegisterNode(facts(name)))
    cluster.fill_standbys()
    [project] = cluster.forecast().projects
    assert project.is_protected


def test_removing_the_line_asks_on_one_host_too() -> None:
    cluster = Verifying(SERVICES)
    spec = cluster.command(SERVICES).spec
    losses = " ".join(weakenings.of_deploy(cluster.state, spec, Spelling()))
    assert "any second" in losses and "daily instead of hourly" in losses
    assert "fail" not in losses


@pytest.mark.parametrize("code", [None, FailureCode.UNSAFE_SETTING])
def test_archive_begins_only_for_a_suitable_server(code: FailureCode | None) -> None:
    cluster = Verifying(SERVICES)
    home = cluster.node("a")
    cluster.do(
        RecordArchive(
            node_id=home, name="shop_tables", failure=VolumeFailure(code) if code else None
        )
    )
    data = cluster.state.storage.data_of(home, "shop_tables")
    assert bool(data.timeline) == is_archived(cluster) == (code is None)
    assert data.archive_failure is None
