"""Tests that run the staging scripts on plain directories."""

from __future__ import annotations

import contextlib
import os
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from cube.volumes.core import staging_scripts as scripts
from cube.volumes.core.changed_files import IS_RECENT
from tests.contract.volumes.backup_rig import describe
from tests.support.programs import require

FILE_BYTES = 1 << 20
NAMES = ("a", "b", "-c *", "d\n#e", "\nd 1 \udcff\nf \\ ")


class Directories:
    """A volume and its staging copy. Only the entries named "b" count as recently changed."""

    def __init__(self, root: Path) -> None:
        require("rsync")
        self._root = root
        self.volume = root / "volumes/db"
        self.copy = root / "staging/db"
        for directory in (self.volume, self.copy, root / "notes/all"):
            directory.mkdir(parents=True)

    def run(self, *steps: str) -> bytes:
        """Run the scripts and return the last one's output. Later changes get a later ctime."""
        output = b""
        for step in steps:
            script = re.sub("/(volumes|staging|notes)", rf"{self._root}\g<0>", step)
            # Flushing would only make the test slow.
            script = script.replace(IS_RECENT, "-name b").replace("sync -d --", "true")
            output = subprocess.check_output(
                ["sh", "-c", f"sync() {{ :; }}\n{script}"], env=os.environ | {"LC_ALL": "C"}
            )
        clock = self._root / "clock"
        clock.touch()
        began_ns = clock.stat().st_ctime_ns
        while clock.stat().st_ctime_ns == began_ns:
            clock.touch()
        return output

    def finish(self) -> None:
        self.run(scripts.START, scripts.BEGIN_FINAL, scripts.COPY_FINAL)
        self.run(scripts.UNCHANGED, scripts.COMMIT)

    def shell(self, command: str) -> None:
        subprocess.run(["sh", "-ec", command], cwd=self.volume, check=True)


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)


def change_at_random(root: Path, rng: random.Random) -> None:
    for _ in range(rng.randrange(12)):
        entries = sorted(path for path in root.rglob("*") if not path.is_symlink())
        new = rng.choice([root, *filter(Path.is_dir, entries)]) / rng.choice(NAMES)
        old = rng.choice(entries or [new])
        with contextlib.suppress(OSError):
            match rng.randrange(11):
                case 0 | 1:
                    new.mkdir()
                case 2 | 3:
                    new.write_bytes(rng.randbytes(4))
                case 4:
                    remove(new)
                    new.symlink_to(rng.choice(NAMES))
                case 5:
                    remove(new)
                    new.mkdir()
                case 6:
                    old.rename(new)
                case 7:
                    os.link(old, new)
                case 8:
                    old.chmod(rng.choice((0o700, 0o755)))
                case 9:
                    times = old.stat()
                    old.write_bytes(rng.randbytes(4))
                    os.utime(old, ns=(times.st_atime_ns, times.st_mtime_ns))
                case _:
                    remove(old)


@pytest.mark.parametrize("seed", range(3))
def test_copy_equals_volume_after_changes_before_during_and_after_live_pass(
    tmp_path: Path, seed: int
) -> None:
    stage = Directories(tmp_path)
    rng = random.Random(seed)
    for _ in range(5):
        for script in (scripts.BEGIN_LIVE, scripts.COPY_LIVE):
            change_at_random(stage.volume, rng)
            stage.run(script)
        change_at_random(stage.volume, rng)
        stage.finish()
        assert describe(stage.copy) == describe(stage.volume)


@pytest.fixture
def stage(tmp_path: Path) -> Directories:
    stage = Directories(tmp_path)
    stage.shell("mkdir dir; echo 1 >dir/cold; echo 1 >dir/linked; ln dir/linked twin; echo 1 >b")
    stage.run(scripts.BEGIN_LIVE, scripts.COPY_LIVE)
    stage.finish()
    return stage


def test_hard_link_survives_when_directory_of_one_name_is_renamed(stage: Directories) -> None:
    stage.shell("mv dir other")
    stage.finish()
    assert describe(stage.copy) == describe(stage.volume)


@pytest.mark.parametrize(
    ("before_scan", "after_scan"),
    [("echo 2 >dir/cold", ""), ("rm dir/cold", ""), ("", "echo 2 >b"), ("", "rm b")],
)
def test_final_pass_detects_write_that_may_have_reached_copy(
    stage: Directories, before_scan: str, after_scan: str
) -> None:
    stage.shell("echo 3 >b")
    stage.run(scripts.START)
    stage.shell(before_scan)
    stage.run(scripts.BEGIN_FINAL, scripts.COPY_FINAL)
    stage.shell(after_scan)
    with pytest.raises(subprocess.CalledProcessError):
        stage.run(scripts.UNCHANGED)
    stage.run(scripts.DISCARD, scripts.BEGIN_LIVE, scripts.COPY_LIVE)
    stage.finish()
    assert describe(stage.copy) == describe(stage.volume)


def test_copy_is_refused_when_somebody_has_deleted_a_part_of_it(stage: Directories) -> None:
    (stage.copy / "dir/cold").unlink()
    with pytest.raises(subprocess.CalledProcessError):
        stage.finish()


def test_file_name_cannot_inflate_the_space_that_a_pass_reserves(tmp_path: Path) -> None:
    stage = Directories(tmp_path)
    (stage.volume / "x\n999999999999\ttotal").write_bytes(b"x" * FILE_BYTES)
    changed_bytes, _free_bytes = map(int, stage.run(scripts.BEGIN_LIVE).split())
    assert 0 < changed_bytes < 2 * FILE_BYTES
