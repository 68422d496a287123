"""Extract `cube` commands from documentation and check them with the real CLI parser."""

import re
import shlex
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import click

from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.root import make_root
from tests.documented.pages import Block, Page

PROMPT = "$ "
_OPERATORS = frozenset({"|", "||", "&&", "&", ";", "(", ")", "|&", ";;"})
_REDIRECTIONS = re.compile(r"[<>]+&?")
_VARIABLE = re.compile(r"[A-Za-z_]\w*=.*", re.DOTALL)
_INNER = re.compile(r"\$\(([^()]*)\)")
_SPAN = re.compile(r"(?<!`)`([^`]+)`(?!`)")


class Command(NamedTuple):
    """A `cube` command found in the documentation.

    `words` are the arguments after `cube`. `is_whole` is false for a mention in prose, which may
    omit required arguments.
    """

    line: int
    words: tuple[str, ...]
    is_whole: bool = True


def logical_lines(block: Block) -> Iterator[tuple[int, str]]:
    """Yield each logical shell line of the block with its first line number.

    Continuation lines are joined. In a console block, only the lines after a prompt count.
    """
    number = 0
    while number < len(block.lines):
        first, text = number, block.lines[number]
        if block.language == "console":
            number += 1
            if not text.startswith(PROMPT):
                continue
            text = text.removeprefix(PROMPT)
        else:
            number += 1
        while text.endswith("\\") and number < len(block.lines):
            text = f"{text[:-1]} {block.lines[number].removeprefix('> ').strip()}"
            number += 1
        yield block.line + first, text


def commands_of(block: Block) -> Iterator[Command]:
    for line, text in logical_lines(block):
        for words in cube_arguments(text):
            yield Command(line, words)


def cube_arguments(text: str) -> Iterator[tuple[str, ...]]:
    """Yield the arguments of each `cube` command in a shell line."""
    for inner in _INNER.findall(text):
        yield from cube_arguments(inner)
    text = re.sub(r"(?<=\s)[012]>", ">", text)
    lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
    lexer.wordchars += "…,:@%+^[]{}$!"
    try:
        tokens = list(lexer)
    # The line is inside a multi-line quoted string or the body of a here-document.
    except ValueError:
        return
    command: list[str] = []
    tokens.append(";")
    is_target = False
    for token in tokens:
        if token in _OPERATORS:
            if "cube" in command[:1]:
                yield tuple(command[1:])
            command = []
        elif is_target or _REDIRECTIONS.fullmatch(token):
            is_target = not is_target
        elif command or not (token == "sudo" or _VARIABLE.fullmatch(token)):
            command.append(token)


def mentioned_commands(page: Page) -> Iterator[Command]:
    """Yield the `cube …` commands mentioned in the page's prose and tables."""
    for line, text in _spans(page):
        for arguments in cube_arguments(text.replace("\\|", "|")):
            yield Command(line, arguments, is_whole=False)


def mentioned_options(page: Page) -> Iterator[tuple[int, str]]:
    """Yield the options mentioned on their own in prose, such as `--canaries`."""
    for line, text in _spans(page):
        if text.startswith("--") and len(text) > 2:
            yield line, re.split(r"[ =]", text, maxsplit=1)[0]


def _spans(page: Page) -> Iterator[tuple[int, str]]:
    for number, line in enumerate(page.prose, 1):
        for span in _SPAN.findall(line):
            yield number, span


def problem_of(command: Command) -> str:
    """Parse the command without running it, and return the error message, or "" if it is valid."""
    found: click.Command = make_root()
    rest, parent, name = list(command.words), None, "cube"
    try:
        while True:
            ctx = found.make_context(name, rest, parent=parent, obj=parent or Settings())
            rest = [*ctx._protected_args, *ctx.args]
            if not isinstance(found, click.Group) or not rest:
                return ""
            word, subcommand, rest = found.resolve_command(ctx, rest)
            assert subcommand is not None
            found, parent, name = subcommand, ctx, word or ""
    except click.exceptions.Exit:  # --help, --version
        return ""
    except (
        click.MissingParameter,
        click.BadOptionUsage,
        click.exceptions.NoArgsIsHelpError,
    ) as error:
        return error.format_message() if command.is_whole else ""
    except click.UsageError as error:
        return error.format_message()
    except CommandError as error:
        return f"{error.what}; {error.hint}" if error.hint else error.what


def every_option() -> frozenset[str]:
    """Return the option names of all commands."""
    found: set[str] = set()
    stack: Sequence[click.Command] = [make_root()]
    while stack:
        command, *stack = stack
        found |= {name for item in command.params for name in (*item.opts, *item.secondary_opts)}
        if isinstance(command, click.Group):
            ctx = click.Context(command)
            subcommands = (command.get_command(ctx, name) for name in command.list_commands(ctx))
            stack += [item for item in subcommands if item is not None]
    return frozenset(found)
