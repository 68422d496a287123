"""Tests that salvage an abandoned copy with a real engine, rsync and Git."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.data.recovery.abandoned_copies import abandoned_copies
from cube.host.system_clock import SystemClock
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import Abandonment
from cube.volumes.adapters import salvage as adapter
from cube.volumes.adapters import transfer_source
from cube.volumes.core.salvage import Differences, Omission, Selection, select
from tests.contract.docker.transfer_rig import OTHER, TARGET, Move, started_move
from tests.contract.docker_rig import DockerRig
from tests.support.drivers.transfer import ODD_NAMES
from tests.support.volume_operations import advance

pytestmark = pytest.mark.docker


@pytest.fixture
async def move(rig: DockerRig, tmp_path: Path) -> AsyncIterator[Move]:
    async with started_move(rig, tmp_path, has_tls=True) as started:
        yield started


def shell(directory: Path, script: str) -> str:
    prelude = """
    git() { command git -c user.name=a -c user.email=a@example.com -c init.defaultBranch=main "$@"; }
    put() { for path; do mkdir -p "$(dirname "$path")"; echo "$path" >"$path"; done; }
    """
    return subprocess.check_output(["sh", "-ec", prelude + script], cwd=directory, text=True)


async def last_round(move: Move) -> None:
    """Make the copies equal, and record that the source's later writes are abandoned."""
    shell(move.source, f"cp -a . {move.copy}")
    await asyncio.sleep(3)  # no call can make a ctime older
    move.hold()
    advance(move.machine, "done", move.request.id)
    state = move.machine.state
    old = replace(state.storage.set_aside[0], abandoned=Abandonment(SystemClock().now_ms()))
    move.machine.state = replace(state, storage=replace(state.storage, set_aside=(old,)))


async def salvage(move: Move, node: NodeId = TARGET, *, is_dry_run: bool = False) -> Selection:
    [copy] = abandoned_copies(move.machine.state)
    return await move.node(node).salvage(SystemClock(), copy, is_dry_run)


def listing(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*")}


async def test_only_new_independent_files_come_back(move: Move) -> None:
    old = move.source
    shell(old, "put app.db sql/ibdata1 deleted album/old edited draft unpacked/a/b linked/old")
    await last_round(move)
    shell(
        old,
        """
        put new/deep/file album/new linked/new both sql/t.ibd app.db-wal own.db own.db-wal a.pid
        chown -R 33:44 new; chmod 2750 new; chmod 640 new/deep/file; touch -d 2001-01-01 new/deep/file
        mv draft final; mv unpacked placed; echo edit >edited; : >cut; ln -s /etc link; mkfifo pipe
        """,
    )
    odd = {*ODD_NAMES, "end", "  edited", "$(x)\n"}
    for name in odd:
        (old / name).write_text("odd")
    shell(move.copy, "rm -r deleted album linked; ln -s sql linked; echo mine >both")
    before = listing(move.copy)
    planned = await salvage(move, is_dry_run=True)
    assert listing(move.copy) == before
    assert await salvage(move) == planned
    added = listing(move.copy) - before
    assert added - odd == {
        *("new", "new/deep", "new/deep/file", "album", "album/new"),
        *("final", "placed", "placed/a", "placed/a/b", "link"),
    }
    for name in added | odd:
        for field in ("st_uid", "st_gid", "st_mode", "st_mtime_ns", "st_size"):
            assert getattr((move.copy / name).lstat(), field) == getattr(
                (old / name).lstat(), field
            )
    assert shell(move.copy, "cat both edited final") == "mine\nedited\ndraft\n"
    assert planned.left_out == {
        Omission.DATABASE: [b"app.db-wal", b"own.db", b"own.db-wal", b"sql/t.ibd"],
        Omission.EMPTY: [b"cut"],
        Omission.EXISTS: [b"both", b"edited", b"linked/new"],
        Omission.OLD: [b"album/old", b"deleted", b"linked/old"],
        Omission.SPECIAL: [b"pipe"],
        Omission.TEMPORARY: [b"a.pid"],
    }


async def test_half_written_files_are_replaced_unless_they_have_changed(move: Move) -> None:
    shell(move.source, "put 'a/ half' appended cleared rewritten app.sqlite shrunk; : >begun")
    await last_round(move)
    shell(
        move.source,
        """
        for name in 'a/ half' appended cleared app.sqlite begun; do echo the rest >>"$name"; done
        echo something else entirely >rewritten; echo s >shrunk
        """,
    )
    shell(
        move.copy,
        "echo me >>appended; : >cleared; touch -d '1 min' appended cleared; chown -R 33 .",
    )
    planned = await salvage(move, is_dry_run=True)
    assert planned.partial == [b"a/ half", b"begun", b"rewritten"]
    with (move.copy / "begun").open("a") as log:  # a task has kept it open since it started
        done = await salvage(move)
        log.write("later\n")
    assert done.files == done.partial == [b"a/ half", b"begun"]
    assert {name: (move.copy / name).read_text() for name in listing(move.copy) - {"a"}} == {
        "a/ half": "a/ half\nthe rest\n",
        "a/.cube-partial-8- half": "a/ half\n",
        "begun": "the rest\nlater\n",
        ".cube-partial-0-begun": "",
        "appended": "appended\nme\n",
        "cleared": "",
        "rewritten": "rewritten\n",
        "app.sqlite": "app.sqlite\n",
        "shrunk": "shrunk\n",
    }


@pytest.mark.promise("P2")
async def test_half_written_file_that_a_task_exchanges_meanwhile_is_left_alone(
    move: Move, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell(move.source, "touch link pipe taken secret")
    await last_round(move)
    shell(move.source, "put link pipe taken")

    def select_and_race(differences: Differences, since_s: float) -> Selection:
        shell(move.copy, "rm pipe; mkfifo pipe; ln -sf secret link; put .cube-partial-0-taken")
        return select(differences, since_s)

    monkeypatch.setattr(adapter, "select", select_and_race)
    assert not (await salvage(move)).files
    assert shell(move.copy, "cat link taken .cube-partial-*") == ".cube-partial-0-taken\n"


async def test_hostile_entries_neither_escape_nor_hold_up_other_files(
    move: Move, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell(move.source, "mkdir swapped; put kept")
    await last_round(move)
    shell(
        move.source,
        r"""
        put fifo/a device/a out/remote-shell loop/a dangling .cube-salvage/a .cube-copies upload
        put "$(printf 'd/%.0s' $(seq 120))deep" "$(printf 'a\n/ 0 d0 /\033[2J')" object/xl.meta setuid
        chown 33 setuid; chmod 4755 setuid; ln kept hard; mknod disk b 8 0
        rmdir swapped; ln -s /bin swapped; ln -s ../../.. up
        long=$(printf 'n%.0s' $(seq 250)); put long/file
        for _ in $(seq 30); do mkdir next; mv long next/$long; mv next long; done
        """,
    )
    shell(
        move.copy,
        r"""
        mkfifo fifo swapped/packed-refs; mknod device c 1 5; ln -s /tmp out; ln -s loop loop
        ln -s kept.new dangling; printf ' refs/\0/\0/\0x 0 f1 ../HEAD\0' >packed-refs
        """,
    )
    before = listing(move.copy)
    with monkeypatch.context() as patch:
        patch.setattr(adapter, "DIFFERENCES_BYTES_MAX", 10_000)
        with pytest.raises(VolumeFailed, match="too many files"):
            await salvage(move)
    selection = await salvage(move)
    assert listing(move.copy) - before == {
        *("a\n", "a\n/ 0 d0 ", "a\n/ 0 d0 /\033[2J"),
        *("hard", "object", "object/xl.meta", "setuid", "up", "upload"),
    }
    assert shell(move.copy, "stat -c '%u %a' setuid; readlink up") == "33 4755\n../../..\n"
    counts = {reason: len(paths) for reason, paths in selection.left_out.items()}
    assert counts == {Omission.EXISTS: 6, Omission.SPECIAL: 1, Omission.TOO_DEEP: 2}


async def test_repositories_get_new_branches_only_with_their_whole_history(
    move: Move, tmp_path: Path
) -> None:
    work = f"git -C {tmp_path}/work"
    shell(
        move.source,
        f"""
        git init -q {tmp_path}/work; {work} commit -q --allow-empty -m first
        for name in loose packed cut pruned deleted; do
            git init -q --bare $name; {work} push -q $PWD/$name main
        done
        git -C packed gc -q; mkdir -p half/refs
        """,
    )
    await last_round(move)
    shell(
        move.source,
        f"""
        git init -q --bare new; git init -q --bare half; {work} commit -q --allow-empty -m second
        for name in *; do {work} push -q $PWD/$name main main:fix-journal; done
        : >cut/objects/$({work} rev-parse HEAD | sed 's,..,&/,'); put loose/refs/heads/main.lock
        """,
    )
    shell(move.copy, "rm -r deleted pruned/refs/heads/main; git -C pruned prune")
    await salvage(move)
    branches = "git fsck >&2; git for-each-ref --format='%(refname:short)=%(subject)'"
    assert {path.name: shell(path, branches).split() for path in move.copy.iterdir()} == {
        "loose": ["fix-journal=second", "main=first"],
        "packed": ["fix-journal=second", "main=first"],
        "new": ["fix-journal=second", "main=second"],
        "half": ["fix-journal=second", "main=second"],
        "cut": ["main=first"],
        "pruned": [],
    }
    assert not list(move.copy.rglob("*.lock"))


async def test_strangers_broken_links_and_racing_tasks_do_no_harm(
    move: Move, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell(move.source, "mkdir private uploads")
    await last_round(move)
    shell(move.source, "put a/taken a/free uploads/file; head -c 8M /dev/urandom >big")
    with monkeypatch.context() as patch:
        patch.setattr(transfer_source, "HELLO_TIMEOUT_S", 0.5)
        with pytest.raises(VolumeFailed, match="no matching"):
            await salvage(move, OTHER)

    move.wire.limit_bytes = 4 << 20
    with pytest.raises(VolumeFailed):
        await salvage(move)
    assert listing(move.copy) == {"private", "uploads"}
    move.wire.limit_bytes = 1 << 60

    def select_and_race(differences: Differences, since_s: float) -> Selection:
        shell(move.copy, "mkdir a; echo mine >a/taken; rmdir uploads")
        shell(move.copy, "ln -s private uploads; ln -s private .cube-salvage; ln -s private/x big")
        return select(differences, since_s)

    monkeypatch.setattr(adapter, "select", select_and_race)
    with pytest.raises(VolumeFailed, match="a directory has changed"):
        await salvage(move)
    assert shell(move.copy, "cat a/taken a/free; ls -A private") == "mine\na/free\n"
