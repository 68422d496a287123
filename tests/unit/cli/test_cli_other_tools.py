"""Tests for the suggestions shown when users type commands from other tools."""

from pathlib import Path

import click
import pytest

from cube.cli import root
from cube.cli.other_tools import EQUIVALENT_COMMANDS, OPTIONS, suggest, suggest_option
from cube.cli.usage import tree

TREE = tree(root.make_root())


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("inspect web", "cube status web"),
        ("delete web", "cube rm web"),
        ("deploy app.toml", "cube run app.toml"),
        ("apply -f app.toml", "cube run app.toml"),
        ("up -d", "cube run FILE"),
        ("down", "cube rm JOB"),
        ("ls", "cube ps"),
        ("describe web", "cube status web"),
        ("kill web.web.0", "cube stop web.web.0"),
        ("drain n2 --deadline 1m", "cube node drain n2 --deadline 1m"),
        ("label n2 zone=a", "cube node label n2 zone=a"),
        ("members", "cube raft members"),
        ("backup", "cube volume backup VOLUME"),
        ("restore db", "cube volume restore db"),
        ("compose", "cube run FILE"),
        ("compose up -d", "cube run FILE"),
        ("compose -f a.yaml up", "cube run FILE"),
        ("compose down", "cube rm JOB"),
        ("compose logs web", "cube logs web"),
        ("docker compose ps", "cube ps"),
        ("volume mv data n2", "cube volume move data n2"),
        ("user ls", "cube token ls"),
        ("user create", "cube token create"),
        ("get pods", "cube ps"),
        ("get nodes", "cube node ls"),
        ("get node n2", "cube node show n2"),
        ("delete job shop", "cube rm shop"),
        ("create", "cube run FILE"),
        ("stauts", "cube status"),
        ("node list", "cube node ls"),
        ("images", "cube image ls"),
        ("get images", "cube image ls"),
        ("rmi shop/web:1", "cube image rm shop/web:1"),
        ("prune", "cube node gc"),
        ("node lss", "cube node ls"),
        ("node describe n2", "cube node show n2"),
        ("node remove n2", "cube node rm n2"),
        ("job stop shop", "cube stop shop"),
        ("job describe shop", "cube status shop"),
        ("task logs shop.web.0", "cube logs shop.web.0"),
        ("secret create db", "cube secret set db"),
        ("drain n2 --token CUBE-API-x", "cube node drain n2"),
        ("zzz", "cube --help"),
        ("ps --json", "-o json"),
        ("--json ps", "-o json"),
        ("logs web --lines 5", "--tail"),
        ("run -d app.toml", "--detach"),
        ("restart -y web", "remove it: `cube restart` does not need it"),
    ],
)
def test_command_from_another_tool_suggests_the_cube_equivalent(
    typed: str,
    expected: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    assert root.run(typed.split()) == 2
    assert capsys.readouterr().err.splitlines()[-1] == f"  try: {expected}"


def test_cube_up_suggests_running_the_local_compose_file(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "compose.yaml").write_text("services: {}")
    monkeypatch.chdir(tmp_path)
    assert root.run(["up"]) == 2
    assert capsys.readouterr().err.endswith("try: cube run compose.yaml\n")


@pytest.mark.parametrize("word", sorted(EQUIVALENT_COMMANDS))
def test_every_suggested_command_exists(word: str) -> None:
    assert word not in TREE, "a command of this name exists: this line is never read"
    _, name, *rest = (suggest([word], TREE) or "cube status").split()
    assert name in TREE
    if TREE[name] and name != "agent":  # `cube agent` also runs without a subcommand
        assert rest[0] in TREE[name]
    ctx = click.Context(root.make_root(), info_name="cube")
    command = root.make_root().get_command(ctx, name)
    while isinstance(command, click.Group) and rest:
        command = command.get_command(ctx, rest.pop(0))
    assert command is not None
    options = {option for parameter in command.params for option in parameter.opts}
    assert {word for word in rest if word.startswith("-")} <= options


def test_option_is_suggested_only_if_the_command_has_it() -> None:
    assert suggest_option("-n", ["--tail"]) == "--tail"
    assert suggest_option("-n", ["--yes"]) is None
    assert suggest_option("--json", []) == "-o json"
    assert suggest_option("--frobnicate", ["--tail"]) is None
    assert all(OPTIONS.values())


def test_help_command_shows_usage_of_the_given_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert root.run(["help", "node", "drain"]) == 0
    assert capsys.readouterr().out.startswith("Usage: cube node drain")
    assert root.run(["help", "stauts"]) == 2
    assert "cube status" in capsys.readouterr().err


def test_help_command_with_an_extra_argument_suggests_the_help_flag(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert root.run(["help", "ps", "web"]) == 2
    assert capsys.readouterr().err.endswith("try: cube ps --help\n")
