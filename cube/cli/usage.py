"""Turn click's usage errors into helpful messages."""

import re
from collections.abc import Sequence

import click

from cube.cli.exits import USAGE, CommandError
from cube.cli.files.job_files import default_compose_command
from cube.cli.other_tools import suggest, suggest_option, suggest_subcommand

# Maps each argument type to the command that lists its values. Used for command groups without an
# `ls` subcommand.
_LISTS = {"JOB": "cube job ls", "TASK": "cube ps", "NODE": "cube node ls"}


def describe_usage_error(error: click.ClickException) -> tuple[str, str]:
    """Return the error message and the suggested command for a click error."""
    ctx: click.Context | None = getattr(error, "ctx", None)
    if ctx is None:
        return error.format_message(), "cube --help"
    help_command = f"{ctx.command_path} --help"
    match error:
        case click.NoSuchOption():
            return _unknown_option(error, ctx, help_command)
        case click.MissingParameter() if isinstance(error.param, click.Argument):
            kind = _metavar(error.param)
            return f"missing {' or '.join(kind.split('|'))}", "\n".join(
                [_synopsis(ctx), *_list_of(ctx, kind)]
            )
        case click.UsageError() if "unexpected extra argument" in error.message:
            words = re.sub(r".*\((.*)\)", r"\1", error.message)
            return f"unexpected argument: {words}", _synopsis(ctx)
        case _:
            return error.format_message(), help_command


def _unknown_option(
    error: click.NoSuchOption, ctx: click.Context, help_command: str
) -> tuple[str, str]:
    if ctx.parent is None and error.option_name in ("-v", "-V"):
        return f"unknown option {error.option_name}", "cube version"
    known = [name for parameter in ctx.command.params for name in parameter.opts]
    found = suggest_option(error.option_name, known)
    if found is None:
        return error.format_message(), help_command
    hint = found or f"remove it: `{ctx.command_path}` does not need it"
    return f"unknown option {error.option_name}", hint


def _metavar(argument: click.Argument) -> str:
    return argument.metavar or str(argument.name).upper()


def _synopsis(ctx: click.Context) -> str:
    arguments = [
        parameter for parameter in ctx.command.params if isinstance(parameter, click.Argument)
    ]
    return " ".join([ctx.command_path, *map(_metavar, arguments)])


def _list_of(ctx: click.Context, kind: str) -> list[str]:
    """Return the command that lists the valid values for an argument that the user omitted."""
    noun = ctx.parent.command if ctx.parent is not None else None
    if isinstance(noun, click.Group) and "ls" in noun.commands and noun.name:
        return [f"cube {noun.name} ls"]
    return [line for word, line in _LISTS.items() if word in re.findall("[A-Z]+", kind)][:1]


def unknown_command(ctx: click.Context, words: Sequence[str]) -> CommandError:
    """Return the error for an unknown command, with a suggestion or the available commands.

    `ctx` is the context of the parent command.
    """
    root = ctx.find_root().command
    assert isinstance(root, click.Group)
    commands = tree(root)
    what = f"unknown command `{ctx.command_path} {words[0]}`"
    if ctx.parent is None:
        hint = suggest(words, commands, default_compose_command("run"))
    else:
        noun = str(ctx.info_name)
        hint = suggest_subcommand(noun, words, commands) if noun in commands else ""
        if not hint and isinstance(ctx.command, click.Group):
            what += f"; available: {', '.join(ctx.command.list_commands(ctx))}"
    return CommandError(USAGE, what, hint=hint or f"{ctx.command_path} --help")


def tree(root: click.Group) -> dict[str, list[str]]:
    """Return a mapping of every command to its subcommands.

    This imports all commands, so it is called only when the user has typed an unknown command.
    """
    ctx = click.Context(root, info_name="cube")
    found = {}
    for name in root.list_commands(ctx):
        command = root.get_command(ctx, name)
        found[name] = command.list_commands(ctx) if isinstance(command, click.Group) else []
    return found
