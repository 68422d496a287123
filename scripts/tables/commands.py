"""Generate docs/reference/commands.md from the help of each command."""

from collections.abc import Iterator

import click

from cube.cli.root import SECTIONS, make_root

WIDTH = 80


def reference() -> str:
    root = make_root()
    context = click.Context(root, info_name="cube", terminal_width=WIDTH, **root.context_settings)
    parts = [_help_block(context)]
    for title, names in SECTIONS.items():
        parts.append(f"## {title}")
        for name in names:
            parts += _sections(context, name)
    return "\n\n".join(parts)


def _sections(parent: click.Context, name: str) -> Iterator[str]:
    """Yield the heading and the help of a subcommand, and then those of its own subcommands."""
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None
    context = click.Context(command, parent, info_name=name)
    yield f"### {context.command_path}"
    yield _help_block(context)
    if isinstance(command, click.Group):
        for subcommand in command.list_commands(context):
            yield from _sections(context, subcommand)


def _help_block(context: click.Context) -> str:
    # Every command ends with a reminder of the global options, which the page lists only once.
    text = context.get_help().partition("\n\nGlobal options (see ")[0]
    return f"```text\n{text}\n```"
