"""Tests for `cube volume import`, `export` and `undo`, on two API servers that share one state.

The tests play the part of the nodes that do the copying.
"""

import asyncio
import bz2
import contextlib
import gzip
import lzma
import random
import re
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest import mock

import pytest

from cube.api.handlers.storage import archives
from cube.api.routes import ROUTES
from cube.api.security.auth import Role
from cube.cli.commands.volumes import archives as volume_archives
from cube.cli.files.tar_streams import read_archive
from cube.data.explain.backups import backup_warnings
from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.job import VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.ports.volumes import CopyProgress, VolumeArchive, VolumeDisk
from cube.volumes.core.backup_schedule import next_backup
from cube.volumes.imports import ImportRunner
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import TERM, World
from tests.support.command_line import cube
from tests.support.failovers import database
from tests.support.volume_operations import (
    advance,
    assign_standby,
    complete,
    finish_failover,
    node_id,
    protect,
    record_round,
    start,
)
from tests.support.volumes.volume_commands import GIB, HOUR_MS, Shop, shop
from tests.support.waiting import until

__all__ = ["shop"]

ARCHIVE = random.Random(1).randbytes(600_000)  # the fake nodes do not look inside
BOTH = ("data", "wal")


@pytest.fixture(autouse=True)
def _no_wait_for_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archives, "OUTCOME_WAIT_MS", 0)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "in.tar").write_bytes(ARCHIVE)
    return tmp_path / "in.tar"


@pytest.mark.parametrize("compress", [bytes, gzip.compress, lzma.compress, bz2.compress])
async def test_import_sends_the_plain_archive_to_the_volumes_node_and_sets_the_data_aside(
    shop: Shop, file: Path, compress: Callable[[bytes], bytes]
) -> None:
    file.write_bytes(compress(ARCHIVE))
    command, request = await shop.started(f"volume import data {file} -y")
    await until(lambda: request.id in shop.n2.uploads)
    shop.finish(request)
    code, _, err = await command
    assert (code, shop.n2.uploads[request.id] == ARCHIVE) == (0, True), err
    assert [one.reference for one in shop.world.state.storage.set_aside] == ["data.cube-original"]
    assert "cube volume undo data" in err


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("import data {file}", 2, "the current data is set aside on n2"),
        ("import data {file}.missing -y", 2, "no such file"),
        ("import data - -y", 1, "the input is empty"),
        ("import data {file} --node n1 -y", 5, "data, wal must be handled together"),
        ("import fresh {file} --node n1", 5, "n1 has 1 MiB free"),
        ("import data.cube-original {file}", 5, "a volume name must consist of"),
        ("import fresh {file} --node n9", 4, "there is no node n9"),
        ("export dat {file}.new", 4, "did you mean data?"),
        ("export data {file}", 2, "confirmation is required to replace"),
        ("export data {file.parent}", 2, "is not an empty directory"),
        ("export data {file}.zst", 2, "cannot write an archive in the format"),
        ("export data {file}.missing/out.tar", 1, "no such file"),
        ("undo data -y", 5, "there is no set-aside data left"),
    ],
)
async def test_bad_input_is_explained_and_changes_nothing(
    shop: Shop, file: Path, line: str, code: int, text: str
) -> None:
    shop.n1.free = GIB >> 10
    done = await cube(shop.api, "volume " + line.format(file=file))
    assert (done.code, text in done.err) == (code, True), done.err
    assert shop.world.state.storage.operations == ()
    assert (list(file.parent.iterdir()), file.read_bytes()) == ([file], ARCHIVE)


async def test_import_is_cancelled_when_a_compressed_file_is_truncated(
    shop: Shop, file: Path
) -> None:
    file.write_bytes(gzip.compress(ARCHIVE)[:-4])
    code, _, err = await shop.run(f"volume import data {file} -y")
    assert (code, "it is truncated" in err) == (2, True), err
    assert [one.step for one in shop.world.state.storage.operations] == [OperationStep.FAILED]
    assert shop.n2.uploads == {}


@pytest.mark.parametrize(
    "path",
    ["volumes/x/import", "volumes/x/export", "volumes/x/undo", "volume-operations/x/archive"],
)
def test_only_operators_without_an_application_may_read_or_replace_data(path: str) -> None:
    [route] = [
        one
        for one in ROUTES
        if (one.method, re.sub(r"{\w+}", "x", one.path)) == ("POST", f"/v1/{path}")
    ]
    assert (route.role, route.app_role) == (Role.OPERATOR, None)


async def test_import_needs_consent_in_the_api_too(shop: Shop) -> None:
    async with shop.api.client.post("/v1/volumes/data/import", json={}) as response:
        assert response.status == 409


async def test_directory_is_refused_when_this_machine_has_no_tar(
    shop: Shop, tmp_path: Path
) -> None:
    for line in (f"import fresh {tmp_path}", f"export data {tmp_path}/out"):
        done = await cube(shop.api, f"volume {line}", PATH="/nonexistent")
        assert "tar is not installed on this machine" in done.err
    assert (shop.world.state.storage.operations, list(tmp_path.iterdir())) == ((), [])


@pytest.mark.parametrize("is_done", [False, True])
@pytest.mark.parametrize("node", ["n1", "n2"])
@pytest.mark.parametrize("names", [("blog_db", "blog.uploads"), ("posts", "index")])
async def test_new_volume_goes_to_the_node_of_the_previous_import(
    shop: Shop, names: tuple[str, str], node: str, is_done: bool
) -> None:
    (complete if is_done else start)(shop.world, "import", node, node, names[:1])
    plan = await shop.api.get(f"/v1/volumes/{names[1]}/import")
    assert isinstance(plan, dict) and plan["target"] == node


@pytest.mark.parametrize(("name", "read"), [("out.tar", bytes), ("out.tgz", gzip.decompress)])
async def test_export_writes_a_private_file_with_the_archive_of_the_volumes_node(
    shop: Shop, tmp_path: Path, name: str, read: Callable[[bytes], bytes]
) -> None:
    shop.n2.archive = ARCHIVE
    assert (await cube(shop.api, f"volume export data {tmp_path / name}")).code == 0
    [file] = tmp_path.iterdir()
    assert (read(file.read_bytes()) == ARCHIVE, file.stat().st_mode & 0o777) == (True, 0o600)


@pytest.mark.parametrize(
    ("sent", "text"), [(b"", "rsync is not installed"), (b"x", "was interrupted")]
)
async def test_export_that_fails_keeps_the_existing_file(
    shop: Shop, file: Path, monkeypatch: pytest.MonkeyPatch, sent: bytes, text: str
) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield sent * len(ARCHIVE)
        yield sent * len(ARCHIVE)
        raise VolumeFailed(FailureCode.NO_TOOLS, "rsync")

    export = contextlib.nullcontext(VolumeArchive(0, chunks()))
    monkeypatch.setattr(shop.n2, "export", lambda *_: export)
    code, _, err = await cube(shop.api, f"volume export data {file} -y")
    assert (code, text in err) == (1, True), err
    assert (list(file.parent.iterdir()), file.read_bytes() == ARCHIVE) == ([file], True)


def test_progress_bar_measures_a_compressed_file_by_its_own_size(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file.write_bytes(gzip.compress(bytes(len(ARCHIVE))))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(volume_archives, "REDRAW_S", 0)
    size_bytes = file.stat().st_size
    list(volume_archives.with_progress(read_archive(str(file)), size_bytes))
    *_, last, cleared = capsys.readouterr().err.split("\r")
    assert (last.endswith(f"=] {size_bytes} B of {size_bytes} B\x1b[K"), cleared) == (
        True,
        "\x1b[K",
    )


def fail_over(shop: Shop) -> None:
    record_round(shop.world, assign_standby(shop.world, "n2", "n1", *BOTH).id)
    shop.lose_n2()
    start(shop.world, "failover", "n2", "n1", BOTH)
    finish_failover(shop.world)


async def undo(shop: Shop, name: str = "data") -> None:
    command, request = await shop.started(f"volume undo {name} -y")
    shop.finish(request)
    assert (await command).code == 0


def current(shop: Shop) -> list[tuple[str, str]]:
    """Return the node and the Docker name of each of the shop's volumes."""
    state = shop.world.state
    [records] = state.volumes.values()
    return sorted(
        (state.name_of_node(one.node_id), state.storage.data_of(one.node_id, one.name).engine_name)
        for one in records.values()
    )


@pytest.mark.parametrize("kind", ["restore", "import", "restore elsewhere", "failover"])
async def test_undo_swaps_all_volumes_that_were_replaced_together(shop: Shop, kind: str) -> None:
    protect(shop.world, "shop")
    before = current(shop)
    if kind == "failover":
        fail_over(shop)
        refused = await shop.run("volume undo data -y")
        assert (refused.code, "to revert to is on n2, which is down" in refused.err) == (5, True)
        shop.world.do(c.SetNodeStatus(TERM, node_id(shop.world, "n2"), NodeStatus.READY))
    elif kind == "import":
        complete(shop.world, kind, "n2", "n2")
    else:
        complete(shop.world, "restore", "n2", "n2" if kind == "restore" else "n1", BOTH)
    after = current(shop)
    assert after != before
    assert (await shop.run("volume undo data")).code == 2
    await undo(shop)
    assert current(shop) == before
    await undo(shop)
    assert current(shop) == after


async def test_undo_skips_the_copy_that_a_standby_left(shop: Shop) -> None:
    protect(shop.world, "shop")
    standby = assign_standby(shop.world, "n2", "n1", *BOTH)
    record_round(shop.world, standby.id)
    shop.lose_n2()
    start(shop.world, "failover", "n2", "n1", BOTH)
    shop.world.do(
        AdvanceVolumeOperation("first1", OperationStep.FAILED, VolumeFailure(FailureCode.NO_DATA))
    )
    complete(shop.world, "restore", "n2", "n1", BOTH, id_="second")
    shop.world.do(c.SetNodeStatus(TERM, node_id(shop.world, "n2"), NodeStatus.READY))
    copy = f"data.cube-{standby.id}-a"
    assert copy in [one.reference for one in shop.world.state.storage.set_aside]
    assert "half-written" in (await shop.run(f"volume undo {copy}")).err
    await undo(shop)
    assert current(shop) == [("n2", "data"), ("n2", "wal")]


async def test_backup_and_history_say_how_to_remove_the_lock_that_a_backup_awaits(
    shop: Shop,
) -> None:
    start(shop.world, "backup", "n2", "n2", BOTH)
    assert "restic unlock" not in (await shop.run("volume history data")).err
    shop.n2.copied = CopyProgress(awaits_lock=True)
    assert "restic unlock --remove-all" in (await shop.run("volume history data")).err
    await shop.run("volume cancel data")
    waited = await cube(shop.api, "volume backup data --timeout 1s")
    assert waited.err.count("restic unlock --remove-all") == 1


async def test_paused_cluster_refuses_backups_and_says_how_to_resume(shop: Shop) -> None:
    await shop.run("cluster settings volume_backups=off")
    state, far_ms = shop.world.state, shop.world.now_ms + 30 * 24 * HOUR_MS
    assert "volume_backups=on" in (await shop.run("volume backup data")).err
    assert "volume_backups=on" in backup_warnings(state, state.now_ms)[0].detail
    assert next_backup(state, node_id(shop.world, "n2"), far_ms) is None
    await shop.run("cluster settings volume_backups=on")
    assert next_backup(shop.world.state, node_id(shop.world, "n2"), far_ms) is not None
    assert (await shop.back_up()).code == 0


def test_job_waits_for_the_import_of_its_new_volume_and_then_runs_on_that_node() -> None:
    cluster = Cluster("a", "b")
    start(cluster, "import", "b", "b")
    cluster.submit(database(options=VolumeOptions()))
    cluster.roll(10_000)
    assert not cluster.state.tasks
    advance(cluster, "done")
    cluster.roll()
    assert [one.node_id for one in cluster.state.tasks.values()] == [node_id(cluster, "b")]


@pytest.mark.parametrize("failure", ["too_large", "rejected"])
async def test_runner_deletes_its_copy_without_waiting_for_the_log(failure: str) -> None:
    """A stream of unknown size must also be stopped before it has filled the disk."""
    world, written = World(), []
    start(world, "import", "n1", "n1")
    disk = mock.AsyncMock(spec=VolumeDisk, **{"free_bytes.return_value": 100 << 20})

    async def unpack(_copy: str, chunks: AsyncIterator[bytes]) -> None:
        async for chunk in chunks:
            written.append(len(chunk))
            if failure == "rejected":
                raise VolumeFailed(FailureCode.BAD_ARCHIVE)

    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield bytes(1 << 20)

    runner, request = ImportRunner(lambda: disk, unpack), world.state.storage.active()[0].request
    uploading = asyncio.create_task(runner.upload(request.id, endless()))
    with pytest.raises(VolumeFailed) as raised:
        await runner(mock.Mock(request=request, state=world.state))
    await uploading
    assert (raised.value.failure.code is FailureCode.NO_SPACE) == (failure == "too_large")
    assert sum(written) <= (100 - 64) << 20
    disk.remove.assert_awaited_once_with("data.cube-first1")
