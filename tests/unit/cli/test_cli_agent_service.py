"""`cube agent install`, as far as it decides: the unit, the configuration, the token."""

from __future__ import annotations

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
from cube.cli.install import host, join_token
from cube.cli.install.host_config import changed, template, values_of
from cube.cli.install.ownership import check_data_directory
from cube.cli.install.unit_file import UnitSettings, unit
from cube.config import build
from cube.model.ids import ClusterId
from cube.model.security.trust import JoinToken, format_join_token
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.authority import fingerprint as fingerprint_of
from tests.support.command_line import Typed

FILE = "/etc/cube/cube.toml"


def test_the_first_configuration_says_every_key_and_changes_nothing() -> None:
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
def test_one_line_of_the_configuration_changes(
    before: str, values: dict[str, object], after: str
) -> None:
    assert changed(before, values, FILE) == after
    assert changed(after, values, FILE) == after  # run again, it changes nothing


@pytest.mark.parametrize(
    "text",
    ["[cluster]\njoin = [\n  'a',\n]\n", "cluster = { join = ['a'] }\n", "cluster.join = ['a']\n"],
)
def test_what_takes_more_than_a_line_is_left_to_people(text: str) -> None:
    with pytest.raises(CommandError) as refused:
        changed(text, {"cluster.join": ["b"]}, FILE)
    assert 'join = ["b"] in [cluster]' in refused.value.hint


def test_flags_say_keys_and_labels_add_to_the_files() -> None:
    flags: dict[str, Any] = {"join": (), "name": None, "http": 7800, "label": ("disk=ssd",)}
    assert values_of(flags, "[node]\nlabels = { zone = 'a' }\n") == {
        "bind.http": 7800, "node.labels": {"zone": "a", "disk": "ssd"},
    }  # fmt: skip
    with pytest.raises(CommandError):
        values_of({"label": ("ssd",)}, "")


def test_only_containers_are_confined() -> None:
    """What a plain process may do is what it could do without Cube."""
    here = UnitSettings(program="/opt/my cube/100%")
    assert 'ExecStart="/opt/my cube/100%%" agent --config' in unit(here)
    assert "NoNewPrivileges" in unit(here)
    for_all = unit(UnitSettings(program="/usr/local/bin/cube", runs_processes=True))
    assert not [word for word in ("Protect", "Restrict", "Capab", "SystemCall") if word in for_all.
                replace("RestartPrevent", "")]  # fmt: skip
    assert "ExecStart=/usr/local/bin/cube agent" in for_all


def test_root_does_for_another_user_what_that_one_cannot() -> None:
    other = unit(UnitSettings(program="/x", user="cube", groups=("docker",), data_dir="/srv/a b"))
    assert "User=cube\nSupplementaryGroups=docker\n" in other
    # This unpacks a new release. With the user's HOME, root would run the user's Python files.
    assert "\nExecStartPre=+/usr/bin/env -u HOME /x version\n" in other
    assert (
        '\nExecStartPre=+/bin/chown -R cube: "/srv/a b"\n' in other
    )  # `sudo cube cluster recover`


@pytest.mark.parametrize(
    ("directory", "user", "why"),
    [
        ("/tmp/not-there/cube", "", "can change /tmp"),
        ("tmp/not-there", "nobody", "can change /tmp"),
        ("/tmp", "", "can change /tmp"),
        ("/usr", "nobody", "owner of all its files"),
        ("/etc/cube", "nobody", "owner of all its files"),
    ],
)
def test_data_directory_that_is_shared_is_refused(directory: str, user: str, why: str) -> None:
    check_data_directory(Path("/not-there/cube"), user, Path(FILE))
    with pytest.raises(CommandError) as refused:
        check_data_directory(Path(directory), user, Path(FILE))
    assert why in refused.value.why


def made_node(directory: Path) -> str:
    """The fingerprint of its cluster's CA."""
    certificates = X509Certificates()
    ca = certificates.make_ca(ClusterId("c1"), certificates.make_key(), 0)
    directory.joinpath("ca.crt").write_text(ca)
    record = {"cluster_id": "c1", "cluster_name": "lab"}
    directory.joinpath("node.json").write_text(json.dumps(record))
    return fingerprint_of(ca)


def test_a_token_is_kept_only_until_the_node_has_joined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join_token, "TOKEN_FILE", str(tmp_path / "join-token"))
    other = format_join_token(JoinToken("0" * 64, b"0" * 16))
    peers = ("10.0.0.1",)
    assert join_token.token_to_join(other, peers, tmp_path) == other
    assert join_token.token_to_join("", (), tmp_path) == ""
    for token, join, why in (
        ("", peers, "requires a join token"), (other, (), "requires --join"), ("x", peers, "CUBE-1-"),
    ):  # fmt: skip
        with pytest.raises(CommandError, match=why):
            join_token.token_to_join(token, join, tmp_path)
    own = format_join_token(JoinToken(made_node(tmp_path), b"0" * 16))
    assert join_token.token_to_join(own, peers, tmp_path) == ""
    assert join_token.token_to_join("", peers, tmp_path) == ""
    with pytest.raises(CommandError, match="a node of another cluster") as refused:
        join_token.token_to_join(other, peers, tmp_path)
    assert "cluster lab" in refused.value.why


def test_a_terminal_is_asked_for_the_join_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join_token, "TOKEN_FILE", str(tmp_path / "join-token"))
    monkeypatch.setattr("sys.stdin", Typed())
    typed = format_join_token(JoinToken("0" * 64, b"0" * 16))
    monkeypatch.setattr("getpass.getpass", lambda _: typed)
    assert join_token.token_to_join("", ("10.0.0.1",), tmp_path) == typed
    assert join_token.token_to_join("", (), tmp_path) == ""


def test_an_agent_that_was_started_manually_is_named(tmp_path: Path) -> None:
    host.check_nobody_runs(tmp_path)
    with (tmp_path / "lock").open("w") as lock:
        host.check_nobody_runs(tmp_path)  # what an agent has left
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(CommandError) as refused:
            host.check_nobody_runs(tmp_path)
    assert f"kill {os.getpid()} " in refused.value.hint


def test_files_are_written_once_with_their_mode(tmp_path: Path) -> None:
    path = tmp_path / "cube" / "join-token"
    assert host.write(str(path), "a", 0o600)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not host.write(str(path), "a", 0o644)
    path.chmod(0o640)
    assert host.write(str(path), "b", 0o644)
    assert (path.read_text(), stat.S_IMODE(path.stat().st_mode)) == ("b", 0o640)
    assert [one.name for one in path.parent.iterdir()] == ["join-token"]


def test_the_service_starts_what_an_upgrade_replaces(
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
    monkeypatch.setenv(host.PROGRAM, "/usr/local/bin/cube")  # the one file, which unpacks itself
    assert host.find_program() == "/usr/local/bin/cube"
    monkeypatch.delenv(host.PROGRAM)
    monkeypatch.setattr(sys, "executable", "/opt/cube/0.2-1f/bin/cube-python")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(CommandError):
        host.find_program()


@pytest.mark.parametrize(
    ("text", "why"),
    [("[bind]\nhttp = 0\n", "bind.http"), ("[bind]\nadvertise = '192.0.2.9'\n", "--advertise")],
)
def test_what_an_agent_would_refuse_is_refused_before_anything_is_written(
    text: str, why: str
) -> None:
    with pytest.raises(CommandError) as refused:
        host.place(host.read_config(text))
    assert refused.value.code == 2
    assert why in refused.value.what
