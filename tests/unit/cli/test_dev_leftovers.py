"""Tests for starting `cube dev` while another instance is running or after one was killed."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.cli.commands import dev, dev_leftovers

IDLE = "import signal, sys; print(flush=True); signal.pause()"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a dev cluster directory that contains one node's data directory."""
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    directory = tmp_path / f"{dev_leftovers.PREFIX}x"
    (directory / "n1").mkdir(parents=True)
    return directory


@pytest.fixture
def agent(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a process whose command line looks like that of the dev node's agent."""
    command = [sys.executable, "-c", IDLE, "agent", "--data-dir", str(folder / "n1")]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process
        process.kill()


def test_agents_and_files_of_a_killed_dev_cluster_are_cleaned_up(
    folder: Path, agent: subprocess.Popen[bytes]
) -> None:
    os.close(dev_leftovers.hold(folder))
    dev_leftovers.clean_up_abandoned_clusters()
    assert agent.wait(10) != 0
    assert not folder.exists()


def test_cleanup_skips_a_running_dev_cluster(folder: Path, agent: subprocess.Popen[bytes]) -> None:
    lock_fd = dev_leftovers.hold(folder)
    dev_leftovers.clean_up_abandoned_clusters()
    assert agent.poll() is None
    assert folder.exists()
    os.close(lock_fd)


def test_cleanup_of_abandoned_dev_clusters_skips_a_directory_the_user_chose_to_keep(
    folder: Path,
) -> None:
    dev_leftovers.clean_up_abandoned_clusters()
    assert folder.exists()


def test_concurrent_dev_clusters_get_different_ports() -> None:
    first, one = dev._claim_ports(3)
    second, two = dev._claim_ports(3)
    with one, two:
        assert first != second
    third, again = dev._claim_ports(3)
    with again:
        assert third == first


def test_cleanup_ignores_a_directory_that_was_replaced_with_a_symlink(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = tmp_path / "kept"
    (kept / "n1/tasks").mkdir(parents=True)
    (kept / dev_leftovers.LOCK).touch()
    entry = tmp_path / f"{dev_leftovers.PREFIX}x"
    entry.symlink_to(kept)
    # Simulate a race: the path is another user's directory when it is checked, and then becomes a
    # link to this user's directory.
    fields = list(kept.stat())
    fields[4] += 1  # field 4 is st_uid, the id of the owner
    monkeypatch.setattr(Path, "lstat", lambda _: os.stat_result(fields))
    monkeypatch.setattr("tempfile.gettempdir", lambda: str(tmp_path))
    dev_leftovers.clean_up_abandoned_clusters()
    assert (kept / "n1/tasks").exists()
