"""Tests for mistakes in `cube volume import`: a wrong name, a pipe, and a running database."""

import asyncio
import contextlib
import io
import os
import pty
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from cube.api.handlers.storage import archives
from tests.support.command_line import ROOT, cube
from tests.support.volume_operations import complete
from tests.support.volumes.volume_commands import Shop, shop
from tests.support.waiting import until

__all__ = ["shop"]

FILES = {
    "compose.yaml": "name: notes\nservices: {db: {image: db, volumes: [db:/db]}}\nvolumes: {db: }",
    "job.toml": 'name = "notes"\ntype = "service"\n[groups.db]\nimage = "db"\n'
    'mounts = [{type = "volume", source = "notes_db", target = "/db"}]',
}
# Makes the terminal on standard error the controlling one, as a shell would have.
IN_TERMINAL = """
import fcntl, sys, termios
from cube.cli.root import run
fcntl.ioctl(2, termios.TIOCSCTTY, 0)
sys.exit(run(sys.argv[1:]))
"""


def restore_as(shop: Shop, *names: str) -> None:
    for number, name in enumerate(names):
        complete(shop.world, "restore", "n2", "n2", id_=f"restore{number}", as_name=name)


@pytest.mark.parametrize("file", FILES)
@pytest.mark.parametrize("name", ["notes-db", "db", "notes_bd", "note_db", "Notes.DB"])
async def test_deploy_asks_before_it_starts_empty_beside_a_similar_unused_volume(
    shop: Shop, tmp_path: Path, file: str, name: str
) -> None:
    (tmp_path / file).write_text(FILES[file])
    restore_as(shop, name)
    fix = f"cube volume export {name} - | cube volume import notes_db -"
    for line, code, exists in (("plan", 1, False), ("run", 2, False), ("run --detach -y", 0, True)):
        done = await cube(shop.api, f"{line} {file}", cwd=tmp_path)
        assert (done.code, fix in done.err) == (code, True), done.err
        assert bool(shop.world.state.job_named("notes")) == exists
    assert "empty" not in (await cube(shop.api, f"run --detach {file}", cwd=tmp_path)).err


@pytest.mark.parametrize("name", ["notes_db-var-lib-mysql", "notes_db-data.1"])
async def test_deploy_asks_before_it_ignores_an_imported_anonymous_volume(
    shop: Shop, tmp_path: Path, name: str
) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text("name: notes\nservices: {db: {image: db}}")
    restore_as(shop, name)
    done = await cube(shop.api, "run --detach compose.yaml", cwd=tmp_path)
    assert (done.code, f"name: {name}" in done.err) == (2, True), done.err
    file.write_text(FILES[file.name].replace("{db: }", f"{{db: {{name: {name}}}}}"))
    done = await cube(shop.api, "run --detach compose.yaml", cwd=tmp_path)
    assert (done.code, "empty" in done.err) == (0, False), done.err


@pytest.mark.parametrize("names", ["blog_db", "notes_media", "notes_db_test", "notes-db notes_db"])
async def test_deploy_ignores_unused_volumes_that_are_unrelated_or_not_needed(
    shop: Shop, tmp_path: Path, names: str
) -> None:
    (tmp_path / "compose.yaml").write_text(FILES["compose.yaml"])
    restore_as(shop, *names.split())
    done = await cube(shop.api, "run --detach compose.yaml", cwd=tmp_path)
    assert (done.code, "empty" in done.err) == (0, False), done.err


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("volume import data -", 1, "Replace volume data on n2"),
        ("run -", 1, "Start with empty volumes: notes_db"),
        ("rm shop", 2, "confirmation is required"),
    ],
)
async def test_command_asks_on_the_terminal_only_if_it_reads_data_from_the_pipe(
    shop: Shop, line: str, code: int, text: str
) -> None:
    restore_as(shop, "notes-db")
    ours, theirs = pty.openpty()
    with open(ours, "r+b", 0) as terminal, open(theirs, "wb") as stderr:
        terminal.write(b"n\n")
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", IN_TERMINAL, f"--addr=http://{shop.api.address}", *line.split()],
            input=FILES["job.toml"].encode(),
            stderr=stderr,
            cwd=ROOT,
            start_new_session=True,
            timeout=60,
        )
        shown = b""
        stderr.close()
        with contextlib.suppress(OSError):
            while chunk := os.read(ours, 4096):
                shown += chunk
    assert (done.returncode, text in shown.decode()) == (code, True), shown


@pytest.mark.parametrize(
    ("member", "warns"),
    [("./postmaster.pid", True), ("18/docker/postmaster.pid", True), ("postmaster.opts", False)],
)
async def test_import_warns_about_the_files_of_a_running_postgres(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, member: str, warns: bool
) -> None:
    monkeypatch.setattr(archives, "OUTCOME_WAIT_MS", 0)
    with tarfile.open(tmp_path / "in.tar", "w") as tar:
        for name, data in (("big", b"postmaster.pid\0" * 99_999), (member, b"1")):
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    command, request = await shop.started(f"volume import data {tmp_path}/in.tar -y")
    await until(lambda: request.id in shop.n2.uploads)
    shop.finish(request)
    code, _, err = await command
    assert (code, "running PostgreSQL" in err) == (0, warns), err
