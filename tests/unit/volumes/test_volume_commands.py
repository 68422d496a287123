"""Tests for the volume commands and their routes, on two API servers that share one state.

The tests play the part of the nodes that do the copying.
"""

import asyncio
import datetime
import json
import re
import time
from collections.abc import Callable
from typing import Any
from unittest import mock
from unittest.mock import Mock

import pytest

from cube.api.handlers.storage import snapshots, space
from cube.cli.backup_time import local_time, parse_at, utc_time
from cube.cli.commands.volumes import progress
from cube.cli.exits import CommandError
from cube.client.client import Client
from cube.client.errors import NoAgent
from cube.data.explain.failures import describe_failure
from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import OperationKind, StartRestore
from cube.ports.volumes import CopyProgress, VolumeSnapshot
from cube.scheduler.volume_drains import next_move
from tests.fakes.served import read
from tests.support.builders import TERM, job_spec, node_facts
from tests.support.command_line import cube
from tests.support.volume_operations import start
from tests.support.volumes.volume_commands import (
    DB,
    FOREIGN,
    GIB,
    HOUR_MS,
    NEW,
    OLD,
    Shop,
    shop,
)
from tests.support.waiting import until

__all__ = ["shop"]  # fixtures

Json = Any
POSTS = {"type": "volume", "source": "posts", "target": "/posts"}
BLOG: dict[str, object] = {**DB, "mounts": [POSTS]}


async def test_dry_run_of_move_shows_size_room_and_bind_mounts_and_starts_nothing(
    shop: Shop,
) -> None:
    code, out, err = await shop.run("volume move data n1 --dry-run")
    assert (code, shop.world.state.storage.operations) == (0, ())
    assert "volumes data, wal would move from n2 to n1" in out
    assert "2 GiB" in out and "10 GiB free on n1" in out and "a restart of shop.db.0" in out
    assert "shop/db mounts the host's /etc/shop, which is not copied" in err


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("move dat n1", 4, "did you mean data?"),
        ("move data n9", 4, "there is no node n9"),
        ("move data@n1 n1", 4, "use data@n2"),
        ("move data n2", 5, "already on that node"),
        ("move data n1", 5, "why: n1 has 1 GiB free, and the data needs 2"),
        ("backup /srv", 5, "host directory"),
        ("restore data --at 1999-01-01 -y", 4, "no backup that old"),
        ("restore data --at dddddddd -y", 4, "has no backup dddddddd"),
        ("restore data --at soon -y", 2, "neither a time nor"),
        ("restore data --as wal", 5, "already has a volume wal"),
        ("restore data", 2, "are abandoned"),
        ("cancel data", 4, "is not being moved"),
    ],
)
async def test_bad_input_is_explained_and_starts_nothing(
    shop: Shop, line: str, code: int, text: str
) -> None:
    shop.n1.free = GIB
    done = await shop.run(f"volume {line}")
    assert (done.code, text in done.err) == (code, True), done.err
    assert shop.world.state.storage.operations == ()


async def test_move_is_refused_when_target_does_not_meet_constraints(shop: Shop) -> None:
    shop.world.submit(
        job_spec(
            "shop",
            db=DB | {"placement": {"constraints": [{"attribute": "node.name", "value": "n2"}]}},
        )
    )
    code, _, err = await shop.run("volume move data n1")
    assert (code, "why: n1 cannot run its tasks" in err) == (5, True), err


async def test_move_waits_for_the_new_task_and_prints_json_lines(shop: Shop) -> None:
    command, request = await shop.started("volume move data n1 -o json")
    shop.finish(request)
    code, out, _ = await command
    lines = [json.loads(line) for line in out.splitlines()]
    assert (code, lines[0]["operation"]["volumes"]) == (0, ["data", "wal"])
    assert (lines[-2]["node"], lines[-2]["state"], lines[-1]["result"]) == ("n1", "running", "done")
    assert "data.cube-original (set aside)" in (await shop.run("volume ls")).out


async def test_move_exits_with_1_when_it_is_cancelled(shop: Shop) -> None:
    command, request = await shop.started("volume move data n1")
    async with shop.api.client.post(f"/v1/volume-operations/{request.id}/cancel") as response:
        await read(response)
    code, _, err = await command
    assert (code, "cannot move volume data to n1\n  why: it was cancelled" in err) == (1, True)
    history = (await shop.run("volume history data")).out
    assert "cancelled" in history and "failed" not in history + err


async def test_backup_waits_for_a_running_backup_and_then_makes_its_own(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cube starts a backup as soon as it has a repository, which is when users start theirs."""
    polls = Mock(wraps=time.sleep)
    monkeypatch.setattr(progress, "time", Mock(sleep=polls, monotonic=time.monotonic))
    start(shop.world, "backup", "n2", "n2", ("data", "wal"))
    command = asyncio.create_task(shop.run("volume backup wal@n2"))
    await until(lambda: polls.called or command.done())
    for _ in range(2):
        await until(lambda: bool(shop.world.state.storage.active()) or command.done())
        assert not command.done(), command.result()
        id_ = shop.world.state.storage.active()[0].request.id
        record = BackupRecord(snapshot=NEW, at_ms=shop.world.now_ms)
        shop.world.do(AdvanceVolumeOperation(id_, OperationStep.DONE, backup=record))
    assert (await command).code == 0


async def test_volume_name_without_its_project_suggests_the_full_name(shop: Shop) -> None:
    mount = {"type": "volume", "source": "webshop_db", "target": "/db"}
    shop.world.running(job_spec("webshop", db={**DB, "mounts": [mount]}), "n2")
    assert "did you mean webshop_db?" in (await shop.run("volume backup db")).err


@pytest.mark.parametrize("line", ["restore {} -y", "backup {}@n2", "recover {} --node n2"])
async def test_command_on_set_aside_data_says_how_to_use_it(shop: Shop, line: str) -> None:
    command, request = await shop.started("volume restore data --yes")
    shop.finish(request)
    await command
    err = (await shop.run("volume " + line.format("data.cube-original"))).err
    assert "an earlier restore set aside on n2" in err, err
    assert "cube volume undo data.cube-original@n2" in err


async def test_history_keeps_the_names_of_removed_nodes(shop: Shop) -> None:
    await shop.back_up()
    shop.lose_n2()
    shop.world.do(c.RemoveNode(shop.world.state.node_names["n2"]))
    command, request = await shop.started("volume restore data --yes")
    shop.finish(request)
    assert request.source not in (await command).err
    out = (await shop.run("volume history data")).out
    assert "the former n2 → n1" in out and request.source not in out
    assert "n2 → n2" not in out


async def test_repeated_request_returns_its_operation_and_another_request_is_refused(
    shop: Shop,
) -> None:
    async def post(key: str, node: str, status: int) -> Json:
        sent = shop.api.client.post(
            "/v1/volumes/data/move", json={"node": node}, headers={"Idempotency-Key": key}
        )
        async with sent as response:
            return await read(response, status)

    assert (await post("one", "n1", 202))["id"] == (await post("one", "n1", 202))["id"]
    assert (await post("one", "n2", 409))["code"] == "key_reused"
    assert "cube volume cancel data" in (await post("two", "n1", 409))["hint"]
    assert (await shop.run("volume cancel wal")).code == 0
    assert shop.world.state.storage.active() == []


async def test_operation_shows_the_progress_of_another_node(shop: Shop) -> None:
    shop.n2.copied = CopyProgress(1, 4)
    async with shop.api.client.post("/v1/volumes/data/backup") as response:
        started: Json = await read(response, 202)
    found: Json = await shop.api.get(f"/v1/volume-operations/{started['id']}")
    assert (found["done_bytes"], found["total_bytes"]) == (1, 4)


async def test_ls_shows_sizes_and_loss_when_a_measurement_hangs(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space, "MEASURE_TIMEOUT_S", 0.05)
    shop.n2.hanging.add("wal")
    data, wal = (
        " ".join(row.split()) for row in (await shop.run("volume ls")).out.splitlines()[1:]
    )
    assert "1 GiB – none yet lose everything" in data and "– – none yet" in wal
    assert (await shop.back_up()).code == 0
    assert "lose the last" in (await shop.run("volume ls")).out


async def test_slow_removal_of_a_helper_container_does_not_delay_the_response(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space, "MEASURE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(snapshots, "SNAPSHOTS_TIMEOUT_S", 0.05)
    monkeypatch.setattr(space, "FORWARDING_S", 20)
    can_clean_up = asyncio.Event()
    for volumes in (shop.n1, shop.n2):
        volumes.hanging, volumes.can_clean_up = {"data"}, can_clean_up
    try:
        async with asyncio.timeout(60):
            plan = await shop.run("volume move data n1 --dry-run")
            assert plan.code == 0 and "could not be measured in time" in plan.out, plan.err
            assert "is slow" in (await shop.run("volume restore data -y --timeout 1ms")).err
    finally:
        can_clean_up.set()


async def test_slow_repository_shows_progress_and_is_not_blamed_on_the_login(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts = iter([TimeoutError(), TimeoutError()])

    def slowly(listing: Callable[..., Any]) -> Callable[..., Any]:
        async def list_or_time_out(*arguments: str) -> Any:
            if error := next(timeouts, None):
                raise error
            return await listing(*arguments)

        return list_or_time_out

    for volumes in (shop.n1, shop.n2):
        monkeypatch.setattr(volumes, "snapshots", slowly(volumes.snapshots))
    done = await shop.run("volume history data")
    assert done.code == 0, done.err
    assert done.err.count("the repository is slow") == 2
    assert "credentials" not in done.err


@pytest.mark.parametrize(("hours", "snapshot"), [(None, NEW), (0, NEW), (3, NEW), (4, OLD)])
async def test_restore_uses_the_volumes_newest_backup_that_is_not_after_the_time(
    shop: Shop, hours: int | None, snapshot: str
) -> None:
    at_s = (shop.n1.backups[0].at_ms + (5 - (hours or 0)) * HOUR_MS) / 1000
    at = datetime.datetime.fromtimestamp(at_s, datetime.UTC).isoformat(timespec="milliseconds")
    command, request = await shop.started(
        f"volume restore data -y {'' if hours is None else '--at ' + at}"
    )
    assert isinstance(request, StartRestore)
    assert (request.snapshot, request.names, request.target) == (
        snapshot,
        ("data", "wal"),
        request.source,
    )
    shop.finish(request)
    assert (await command).code == 0


async def test_restore_under_new_name_asks_nothing_and_accepts_a_foreign_backup(shop: Shop) -> None:
    command, request = await shop.started("volume restore data --as check --at cccccccc")
    assert isinstance(request, StartRestore)
    assert (request.snapshot, request.names, request.as_name) == (FOREIGN, ("data",), "check")
    shop.finish(request)
    assert (await command).code == 0


async def test_restore_picks_another_node_and_warns_when_the_node_is_down(shop: Shop) -> None:
    await shop.back_up()
    shop.lose_n2()
    assert "cube volume restore data --node n1" in (await shop.run("volume move data n1")).err
    assert "cube volume restore data@n2" in (await shop.run("node rm n2")).err
    command, request = await shop.started("volume restore data --yes")
    assert request.target == shop.world.state.node_names["n1"]
    shop.finish(request)
    code, _, err = await command
    assert (code, "shop.db.0 may still be running on n2" in err) == (0, True)


async def test_recover_with_empty_offers_the_backup_of_a_lost_volume(shop: Shop) -> None:
    await shop.back_up()
    shop.lose_n2()
    shop.world.do(c.RemoveNode(shop.world.state.node_names["n2"]))
    assert "cube volume restore data@n2" in (await shop.run("volume recover data --empty")).err
    command, request = await shop.started("volume restore data@n2 --yes")
    shop.finish(request)
    assert (await command).code == 0


async def test_restore_does_not_wait_for_tasks_while_another_volume_is_lost(shop: Shop) -> None:
    shop.world.running(job_spec("blog", db=BLOG), "n2")
    shop.lose_n2()
    shop.world.do(c.RemoveNode(shop.world.state.node_names["n2"]))
    command, request = await shop.started("volume restore data --yes")
    shop.world.do(AdvanceVolumeOperation(request.id, OperationStep.DONE))
    code, _, err = await command
    assert (code, "next: cube volume restore posts" in err) == (0, True), err


async def test_history_shows_operations_and_fails_when_the_password_is_wrong(shop: Shop) -> None:
    await shop.back_up()
    code, out, _ = await shop.run("volume history data")
    assert (code, "aaaaaaaa" in out, out.count("earlier volume")) == (0, True, 1)
    shop.n1.repository_failure = VolumeFailed(FailureCode.WRONG_PASSWORD)
    code, out, err = await shop.run("volume history data")
    assert (code, "OPERATION" in out, "backup/password" in err) == (1, True, True)


async def test_drain_reports_a_failed_move_and_finishes_after_the_next_one(shop: Shop) -> None:
    world, n2 = shop.world, shop.world.state.node_names["n2"]
    assert "2 volumes would move, copying 2 GiB" in (await shop.run("plan drain n2")).out
    command = asyncio.create_task(shop.run("node drain n2 --yes"))
    await until(lambda: world.state.nodes[n2].drain_deadline_ms is not None or command.done())
    for attempt in ("first", "second"):
        request = next_move(world.state, n2, world.now_ms + HOUR_MS // 2, attempt)
        assert request is not None
        world.do(request)
        if attempt == "first":
            failure = VolumeFailure(FailureCode.TRANSFER, "link lost")
            world.do(AdvanceVolumeOperation(request.id, OperationStep.FAILED, failure))
        else:
            shop.finish(request)
    code, _, err = await command
    assert (code, "link lost" in err, "2 volumes moved: data, wal" in err) == (0, True, True), err


async def test_ls_in_json_has_sizes_and_losses(shop: Shop) -> None:
    async def listed() -> list[tuple[str, int, str]]:
        items = json.loads((await shop.run("volume ls -o json")).out)["items"]
        return [(item["name"], item["size_bytes"], item["loss"]) for item in items]

    assert await listed() == [("data", GIB, "everything"), ("wal", GIB, "everything")]
    await shop.back_up()
    assert (await listed())[0] == ("data", GIB, "since_backup")


async def test_volume_of_a_removed_job_is_named_by_drain_and_node_rm_and_can_be_moved(
    shop: Shop,
) -> None:
    shop.world.do(c.DeleteJob("shop"))
    (task,) = shop.world.state.tasks.values()
    shop.world.report(task, TaskState.COMPLETED, released=True)
    assert "cube volume move data@n2 n1" in (await shop.run("plan drain n2")).out
    assert "cube volume move data@n2 n1" in (await shop.run("node drain n2")).err
    command, request = await shop.started("volume move data@n2 n1")
    for step in (OperationStep.HOLDING, OperationStep.DONE):
        shop.world.do(AdvanceVolumeOperation(request.id, step))
    assert (await command).code == 0
    shop.world.do(c.SetNodeStatus(TERM, request.target, NodeStatus.DOWN))
    code, _, err = await shop.run("node rm n1")
    assert (code, "no job uses: data, wal" in err) == (2, True), err


async def test_move_does_not_wait_for_a_task_that_has_ended_for_good(shop: Shop) -> None:
    shop.world.running(job_spec("blog", db=BLOG | {"restart": {"policy": "never"}}), "n2")
    (task,) = (task for task in shop.world.state.tasks.values() if task.job == "blog")
    shop.world.report(task, TaskState.FAILED, exit_code=1, released=True)
    assert json.loads((await shop.run("volume move posts n1 --dry-run -o json")).out)["tasks"] == []


async def test_restore_on_another_node_asks_about_a_host_directory_with_data(shop: Shop) -> None:
    directory = {"type": "bind", "source": "/srv/blog", "target": "/srv", "create": True}
    shop.world.running(job_spec("blog", db={**DB, "mounts": [POSTS, directory]}), "n2")
    series = {"posts": str(shop.world.state.node_names["n2"])}
    shop.n1.backups.append(VolumeSnapshot(id="d" * 64, at_ms=shop.world.now_ms, series=series))
    shop.lose_n2()
    code, _, err = await shop.run("volume restore posts")
    assert (code, "host directory /srv/blog, which is not in the backup" in err) == (2, True), err


async def test_restore_tells_a_removed_node_from_a_new_node_of_the_same_name(shop: Shop) -> None:
    shop.lose_n2()
    shop.world.do(c.RemoveNode(shop.world.state.node_names["n2"]))
    shop.world.do(c.RegisterNode(node_facts("n2", 3)))
    command, request = await shop.started("volume restore data --yes --node n1")
    failure = VolumeFailure(FailureCode.CANCELLED)
    shop.world.do(AdvanceVolumeOperation(request.id, OperationStep.FAILED, failure))
    err = (await command).err
    assert "running on the former n2" in err and "on n2" not in err, err
    assert "the former n2 → n1" in (await shop.run("volume history data")).out


@pytest.mark.parametrize("line", ["move data n1", "backup data", "restore data --yes"])
@pytest.mark.parametrize(
    ("error", "code"), [(KeyboardInterrupt(), 130), (NoAgent([("n1", "")]), 7)]
)
@pytest.mark.parametrize(
    ("method", "text"), [("_write", "may have started"), ("volume_operation", "continue")]
)
async def test_command_that_stops_watching_says_what_becomes_of_its_operation(
    shop: Shop, line: str, error: BaseException, code: int, method: str, text: str
) -> None:
    with mock.patch.object(Client, method, side_effect=error):
        done = await shop.run(f"volume {line}")
    assert (done.code, text in done.err) == (code, True), done.err
    assert "cube volume history data" in done.err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("02:00", "2026-03-10 02:00:59.999"),
        ("2:00:07", "2026-03-10 02:00:07.999"),
        ("13:00", "2026-03-09 13:00:59.999"),
        ("2026-03-01", "2026-03-01 23:59:59.999"),
        ("2026-03-01 04:05", "2026-03-01 04:05:59.999"),
        ("2h", "2026-03-10 10:00"),
    ],
)
def test_at_option_is_local_time_and_includes_its_last_unit(text: str, expected: str) -> None:
    now = datetime.datetime.fromisoformat("2026-03-10 12:00").astimezone()
    assert parse_at(text, now) == datetime.datetime.fromisoformat(expected).astimezone()


@pytest.mark.parametrize("show", [local_time, utc_time])
def test_at_option_accepts_a_printed_time_with_its_zone(show: Callable[[str], str]) -> None:
    at = datetime.datetime.fromisoformat("2026-07-01T04:05:06.999Z")
    assert not show(at.isoformat())[-1].isdigit()
    assert parse_at(show(at.isoformat()), at) == at


@pytest.mark.parametrize("text", ["", "25:00", "2026-13-01", "9999-12-31", "abc", "9999d"])
def test_at_option_rejects_impossible_times(text: str) -> None:
    with pytest.raises(CommandError):
        parse_at(text, datetime.datetime.now(datetime.UTC))


@pytest.mark.parametrize("code", FailureCode)
@pytest.mark.parametrize("detail", ["", "{x} 1", "1 2"])
def test_every_failure_has_a_reason_and_a_hint(code: FailureCode, detail: str) -> None:
    view = describe_failure(VolumeFailure(code, detail), OperationKind.MOVE, "data", "n2")
    assert view.what == "cannot move volume data to n2" and view.why and view.hint


async def test_node_without_an_engine_reads_the_repository_through_another(shop: Shop) -> None:
    shop.api.shared.volumes, shop.n2.backups = None, shop.n1.backups
    assert OLD[:8] in (await cube(shop.api, "volume history data")).out
    command, request = await shop.started("volume restore data --yes")
    assert isinstance(request, StartRestore)
    assert request.snapshot == NEW
    shop.finish(request)
    assert (await command).code == 0
    shop.n2.repository_failure = VolumeFailed(FailureCode.WRONG_PASSWORD)
    assert "is not the repository's password" in (await shop.run("volume restore data --yes")).err


async def test_restore_by_whole_id_works_when_the_repository_cannot_be_listed(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def only_by_id(name: str, id_: str = "") -> list[VolumeSnapshot]:
        if not id_:
            raise TimeoutError
        return [backup for backup in shop.n1.backups if backup.id == id_]

    await shop.back_up()
    monkeypatch.setattr(shop.n1, "snapshots", only_by_id)
    monkeypatch.setattr(shop.n2, "snapshots", only_by_id)
    failed = await shop.run("volume restore data --yes --timeout 1ms")
    [line] = re.findall(r"cube (volume restore .*[0-9a-f]{64})", failed.err)
    command, request = await shop.started(f"{line} --yes")
    shop.finish(request)
    assert isinstance(request, StartRestore)
    assert (request.snapshot, (await command).code) == (NEW, 0)
