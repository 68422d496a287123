"""Tests that data from before the oldest supported release is refused and left as it is."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cube.agent.offline.old_data import has_old_data
from cube.agent.runtime.fatal_errors import EXIT_TOO_OLD
from cube.cli.exits import FAILED, CommandError
from cube.cli.install import service, systemd
from cube.model.levels import MOVE_DATA_HINT
from tests.support.command_line import cube_alone
from tests.support.data_dirs import files_in, make_data_dir

# The record as 0.5.0 writes it.
OLD_RECORD = {
    "node_id": "7d1b7a52-0000-4000-8000-000000000003",
    "raft_address": "127.0.0.1:7701",
    "cluster_id": "11111111-2222-4333-8444-555555555555",
    "cluster_name": "cube",
    "created": True,
    "insecure": True,
    "voters": [],
    "gossip_seeds": [],
    "peers": [],
    "lineage": "",
    "vouches_for": None,
    "raft_name": "",
    "is_behind_nat": False,
    "local": "127.0.0.1",
    "public": "",
}


@pytest.fixture
def old(tmp_path: Path) -> Path:
    directory = make_data_dir(tmp_path / "data", level=6)
    (directory / "node.json").write_text(json.dumps(OLD_RECORD))
    return directory


@pytest.mark.parametrize("log", ["entries", "unreadable snapshot", "none"])
def test_agent_refuses_old_data_and_changes_nothing_whatever_its_log(old: Path, log: str) -> None:
    if log != "entries":
        shutil.rmtree(old / "raft" / "journal")
    if log == "unreadable snapshot":
        (old / "raft" / "snapshot").write_bytes(b"CUBESNP1" + bytes(100))
    before = files_in(old), sorted(old.rglob("*"))
    command = [sys.executable, "-m", "cube", "agent", "--insecure", "--data-dir", str(old)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == EXIT_TOO_OLD, done.stderr
    assert "cube volume export" in done.stderr
    assert "cube volume import" in done.stderr
    assert (files_in(old), sorted(old.rglob("*"))) == before


def test_install_refuses_old_data_before_it_writes_or_stops_anything(
    old: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "cube.toml"
    config.write_text(f'[node]\ndata_dir = "{old}"\n')
    monkeypatch.setattr(service, "CONFIG", str(config))
    monkeypatch.setattr(service, "UNIT", str(tmp_path / "cube.service"))
    for name in ("check_host", "check_root_only", "check_data_directory", "find_program"):
        monkeypatch.setattr(service, name, lambda *_, **__: None)
    monkeypatch.setattr(systemd, "service_status", lambda: None)
    monkeypatch.setattr(systemd, "call", lambda *_: pytest.fail("systemd was called"))
    before = files_in(tmp_path)
    with pytest.raises(CommandError) as raised:
        service.install(None, None, None, {"join": ()})
    assert "cube volume export" in raised.value.hint
    assert files_in(tmp_path) == before


def test_recovery_refuses_old_data_and_leaves_its_log_unchanged(old: Path) -> None:
    before = files_in(old / "raft")
    done = cube_alone("cluster", "recover", "--data-dir", old, "--yes")
    assert done.code == FAILED
    assert "cube volume export" in done.err
    assert files_in(old / "raft") == before


@pytest.mark.parametrize("record", [None, "", "[]", json.dumps(OLD_RECORD | {"cluster_id": None})])
def test_directory_without_a_member_of_a_cluster_is_not_old(
    tmp_path: Path, record: str | None
) -> None:
    if record is not None:
        (tmp_path / "node.json").write_text(record)
    assert not has_old_data(tmp_path)


@pytest.mark.parametrize("line", MOVE_DATA_HINT.splitlines())
def test_advice_names_commands_and_options_that_exist(line: str) -> None:
    _, *words = re.split(r" {4}", line)[0].split()
    done = cube_alone(*words, "--help")
    assert done.code == 0, done.err
    path = " ".join(word for word in words if word.isalpha() and word.islower())
    assert done.out.startswith(f"Usage: cube {path} ")
