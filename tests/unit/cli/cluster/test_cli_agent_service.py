"""Tests for how `cube agent install` builds the systemd unit, configuration and join token."""

import fcntl
import json
import os
import stat
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from cube.cli.exits import CommandError
from cube.cli.install import host, join_token, purge, service
from cube.cli.install.host_config import changed, template, values_of
from cube.cli.install.ownership import check_data_directory
from cube.cli.install.unit_file import UnitSettings, unit
from cube.config import build
from cube.model.ids import ClusterId
from cube.model.security.trust import JoinToken, format_join_token
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.authority import fingerprint as fingerprint_of
from cube.volumes.adapters import toolbox_image
from tests.support.command_line import TerminalInput

FILE = "/etc/cube/cube.toml"


def test_config_template_documents_keys_without_changing_defaults() -> None:
    text = template()
    assert build(tomllib.loads(text), {}, {}) == build({}, {}, {})
    assert "\n# node_grace = " in text
    assert text.startswith("#")


@pytest.mark.parametrize(
    ("before", "values", "after"),
    [
        ("", {"bind.advertise": "10.0.0.1"}, "\n\n[bind]\nadvertise = \"10.0.0.1\"\n"),
        ("[bind]\nhttp = 1  # x\n", {"bind.http": 2}, "[bind]\nhttp = 2\n"),
        ("[bind]\nhttp = 1\n[raft]\nvoters = 3\n", {"bind.http": None}, "[bind]\n[raft]\nvoters = 3\n"),
        ("[bind]\n# http = 1  # a\n     # b\n\n[raft]\n", {"bind.http": 2},
         "[bind]\n# http = 1  # a\n     # b\nhttp = 2\n\n[raft]\n"),
        ("[raft]\n", {"bind.http": None}, "[raft]\n"),
        ("[node]\n", {"node.labels": {"a.b": 'x"'}}, '[node]\nlabels = { "a.b" = "x\\"" }\n'),
        ("[ cluster ] # c\n", {"cluster.join": ["a", "b"]}, '[ cluster ] # c\njoin = ["a", "b"]\n'),
    ],
)  # fmt: skip
def test_config_edit_changes_only_one_line(
    before: str, values: dict[str, object], after: str
) -> None:
    assert changed(before, values, FILE) == after
    assert changed(after, values, FILE) == after  # the edit is idempotent


@pytest.mark.parametrize(
    "text",
    ["[cluster]\njoin = [\n  'a',\n]\n", "cluster = { join = ['a'] }\n", "cluster.join = ['a']\n"],
)
def test_config_edit_is_rejected_with_a_hint_unless_the_setting_is_one_simple_line(
    text: str,
) -> None:
    with pytest.raises(CommandError) as raised:
        changed(text, {"cluster.join": ["b"]}, FILE)
    assert 'join = ["b"] in [cluster]' in raised.value.hint


def test_install_flags_are_converted_to_agent_config_settings() -> None:
    flags: dict[str, Any] = {"join": (), "name": None, "http": 7800, "label": ("disk=ssd",)}
    assert values_of(flags, "[node]\nlabels = { zone = 'a' }\n") == {
        "bind.http": 7800, "node.labels": {"zone": "a", "disk": "ssd"},
    }  # fmt: skip
    with pytest.raises(CommandError):
        values_of({"label": ("ssd",)}, "")


def test_systemd_unit_is_sandboxed_only_when_the_process_driver_is_disabled() -> None:
    """Process tasks must have the same permissions as they would without Cube."""
    here = UnitSettings(program="/opt/my cube/100%")
    assert 'ExecStart="/opt/my cube/100%%" agent --config' in unit(here)
    assert "NoNewPrivileges" in unit(here)
    for_all = unit(UnitSettings(program="/usr/local/bin/cube", runs_processes=True))
    assert not [
        word
        for word in ("Protect", "Restrict", "Capab", "SystemCall")
        if word in for_all.replace("RestartPrevent", "")
    ]
    assert "ExecStart=/usr/local/bin/cube agent" in for_all


def test_systemd_unit_for_a_non_root_user_runs_its_setup_steps_as_root() -> None:
    other = unit(UnitSettings(program="/x", user="cube", groups=("docker",), data_dir="/srv/a b"))
    assert "User=cube\nSupplementaryGroups=docker\n" in other
    # This step unpacks a new release as root. HOME is unset, because root would otherwise run
    # Python files from the user's home directory.
    assert "\nExecStartPre=+/usr/bin/env -u HOME /x version\n" in other
    assert (
        '\nExecStartPre=+/bin/chown -R cube: "/srv/a b"\n' in other
    )  # `sudo cube cluster recover` leaves files owned by root


@pytest.mark.parametrize(
    ("directory", "user", "why"),
    [
        ("/tmp/not-there/cube", "", "can modify /tmp"),
        ("tmp/not-there", "nobody", "can modify /tmp"),
        ("/tmp", "", "can modify /tmp"),
        ("/usr", "nobody", "ownership of all its files"),
        ("/etc/cube", "nobody", "ownership of all its files"),
    ],
)
def test_install_rejects_a_data_directory_that_is_not_dedicated_to_the_agent(
    directory: str, user: str, why: str
) -> None:
    check_data_directory(Path("/not-there/cube"), user, Path(FILE))
    with pytest.raises(CommandError) as raised:
        check_data_directory(Path(directory), user, Path(FILE))
    assert why in raised.value.why


def make_node(directory: Path) -> str:
    """Create the files of a node that has joined a cluster, and return the CA's fingerprint."""
    certificates = X509Certificates()
    ca = certificates.make_ca(ClusterId("c1"), certificates.make_key(), 0)
    directory.joinpath("ca.crt").write_text(ca)
    record = {"cluster_id": "c1", "cluster_name": "lab"}
    directory.joinpath("node.json").write_text(json.dumps(record))
    return fingerprint_of(ca)


def test_join_token_is_kept_only_until_the_node_has_joined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join_token, "TOKEN_FILE", str(tmp_path / "join-token"))
    other = format_join_token(JoinToken("0" * 64, b"0" * 16))
    peers = ("10.0.0.1",)
    assert join_token.token_to_join(other, peers, tmp_path) == other
    assert join_token.token_to_join("", (), tmp_path) == ""
    for token, join, why in (
        ("", peers, "requires a join token"),
        (other, (), "requires --join"),
        ("x", peers, "CUBE-1-"),
    ):
        with pytest.raises(CommandError, match=why):
            join_token.token_to_join(token, join, tmp_path)
    own = format_join_token(JoinToken(make_node(tmp_path), b"0" * 16))
    assert join_token.token_to_join(own, peers, tmp_path) == ""
    assert join_token.token_to_join("", peers, tmp_path) == ""
    with pytest.raises(CommandError, match="belongs to another cluster") as raised:
        join_token.token_to_join(other, peers, tmp_path)
    assert "cluster lab" in raised.value.why


def test_install_prompts_for_join_token_on_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join_token, "TOKEN_FILE", str(tmp_path / "join-token"))
    monkeypatch.setattr("sys.stdin", TerminalInput())
    typed = format_join_token(JoinToken("0" * 64, b"0" * 16))
    monkeypatch.setattr("getpass.getpass", lambda _: typed)
    assert join_token.token_to_join("", ("10.0.0.1",), tmp_path) == typed
    assert join_token.token_to_join("", (), tmp_path) == ""


def test_install_reports_pid_of_manually_started_agent(tmp_path: Path) -> None:
    host.check_data_dir_unused(tmp_path)
    with (tmp_path / "lock").open("w") as lock:
        host.check_data_dir_unused(tmp_path)  # a stale lock file from an earlier agent
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(CommandError) as raised:
            host.check_data_dir_unused(tmp_path)
    assert f"kill {os.getpid()} " in raised.value.hint


def test_installer_rewrites_a_file_only_if_its_content_changed_and_keeps_its_permissions(
    tmp_path: Path,
) -> None:
    path = tmp_path / "cube" / "join-token"
    assert host.write(str(path), "a", 0o600)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not host.write(str(path), "a", 0o644)
    path.chmod(0o640)
    assert host.write(str(path), "b", 0o644)
    assert (path.read_text(), stat.S_IMODE(path.stat().st_mode)) == ("b", 0o640)
    assert [one.name for one in path.parent.iterdir()] == ["join-token"]


def test_installed_file_and_its_directory_are_flushed_to_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, synced = tmp_path / "cube.toml", []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    host.write(str(path), "a", 0o644)
    assert synced == [path.stat().st_ino, tmp_path.stat().st_ino]


def test_systemd_service_uses_a_version_independent_path_to_the_cube_executable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    typed = tmp_path / "venv" / "cube"
    typed.parent.mkdir()
    typed.touch()
    monkeypatch.setattr(sys, "argv", [str(typed)])
    monkeypatch.delenv(host.PROGRAM, raising=False)
    assert host.find_program() == str(typed)
    monkeypatch.setattr(sys, "argv", ["/opt/cube/0.2-1f/lib/cube/__main__.py"])
    monkeypatch.setattr(sys, "executable", str(typed.with_name("python")))
    assert host.find_program() == str(typed)
    # the path of Cube's self-extracting executable
    monkeypatch.setenv(host.PROGRAM, "/usr/local/bin/cube")
    assert host.find_program() == "/usr/local/bin/cube"
    monkeypatch.delenv(host.PROGRAM)
    monkeypatch.setattr(sys, "executable", "/opt/cube/0.2-1f/bin/cube-python")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(CommandError):
        host.find_program()


@pytest.mark.parametrize(
    ("text", "why"),
    [("[bind]\nhttp = 0\n", "bind.http"), ("[bind]\naddress = '192.0.2.9'\n", "--advertise")],
)
def test_invalid_agent_config_is_rejected_before_install_writes_anything(
    text: str, why: str
) -> None:
    with pytest.raises(CommandError) as raised:
        host.place(host.read_config(text))
    assert raised.value.code == 2
    assert why in raised.value.what


def test_install_names_the_package_that_volumes_need(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("shutil.which", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(
        toolbox_image, "find_program", {"restic": Path("libexec/restic"), "tar": Path("tar")}.get
    )
    service._warn_of_missing_tools(build({}, {}, {}))
    assert capsys.readouterr().err.endswith("apt-get install rsync\n")


@pytest.mark.parametrize("name", ["shared", "default"])
def test_purge_keeps_a_data_directory_that_may_have_other_files(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "shared/photos").mkdir(parents=True)
    (tmp_path / "default").symlink_to("shared")
    purge.remove_data_dir(tmp_path / name, tmp_path / "default")
    assert (tmp_path / "shared/photos").exists()
    assert "shared still holds the cluster's keys" in capsys.readouterr().err
