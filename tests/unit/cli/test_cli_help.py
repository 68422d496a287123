"""Tests that compare `cube --help` with the real tree of commands."""

import re
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from cube.cli.root import make_root


def commands_below(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        assert command is not None
        yield f"{path}{name}", command
        if isinstance(command, click.Group):
            yield from commands_below(command, f"{path}{name} ")


@pytest.fixture
def text() -> str:
    # click leaves two columns of an 80-column terminal empty.
    return CliRunner().invoke(make_root(), ["--help"], prog_name="cube", terminal_width=78).output


def test_help_lists_exactly_the_commands_that_can_be_run(text: str) -> None:
    listed = []
    for name, description in re.findall(
        r"(?m)^  (\S+) +(.*(?:\n   .*)*)", text.split("Deploy:")[1]
    ):
        subcommands = " ".join(description.partition(":")[2].split())
        listed += [name, *(f"{name} {words}" for words in subcommands.split(", ") if words)]
    real = [
        path
        for path, command in commands_below(make_root())
        if " " not in path or not isinstance(command, click.Group) or command.invoke_without_command
    ]
    assert sorted(listed) == sorted(real), "update SECTIONS in cube/cli/root.py"


def test_help_groups_the_commands_by_purpose(text: str) -> None:
    titles = re.findall(r"(?m)^(\w+):$", text.split("Options:")[1])
    assert titles == ["Deploy", "Inspect", "Data", "Cluster", "Access", "Other"]


def test_help_fits_in_80_columns(text: str) -> None:
    assert not [line for line in text.splitlines() if len(line) >= 80]


def test_dry_run_is_accepted_wherever_plan_is() -> None:
    spellings = {
        path: parameter.opts
        for path, command in commands_below(make_root())
        for parameter in command.params
        if "--plan" in parameter.opts
    }
    assert "update" in spellings
    assert not [path for path, names in spellings.items() if "--dry-run" not in names]
