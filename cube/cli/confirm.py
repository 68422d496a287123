"""The confirmation prompt shown before a command destroys or replaces data or a running job."""

import os
import select
import sys
from collections.abc import Sequence

import click

from cube.cli.exits import FAILED, USAGE, CommandError, clean
from cube.cli.output import note

yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
_INPUT_IS_DATA = "cube.input_is_data"  # a key in the click context's `meta`


def reserve_input() -> None:
    """Record that standard input carries data, so that questions are asked on the terminal."""
    if context := click.get_current_context(silent=True):
        context.meta[_INPUT_IS_DATA] = True


def can_ask() -> bool:
    """Return True if there is a user to answer a question."""
    if sys.stdin.isatty():
        return True
    context = click.get_current_context(silent=True)
    if context is None or _INPUT_IS_DATA not in context.meta:
        return False
    # A program that captures the messages, or runs in the background, must not be kept waiting.
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:
        return False


def agrees(question: str, consequences: Sequence[str]) -> bool:
    """Show the consequences, ask the question, and return True if the answer is yes."""
    if not sys.stdin.isatty():
        # Wait for the data, because its source may be asking for a password, as sudo and ssh do.
        select.select([sys.stdin], [], [])
    for line in consequences:
        note(line)
    if sys.stdin.isatty():
        return click.confirm(question, err=True)
    with open("/dev/tty", "rb") as terminal:
        click.echo(f"{question} [y/N]: ", nl=False, err=True)
        return terminal.readline().strip().lower() in (b"y", b"yes")


def confirm(action: str, consequences: Sequence[str] = (), *, yes: bool, hint: str = "") -> None:
    """Ask the user to confirm `action`, such as "remove job shop", unless --yes was passed.

    Raise CommandError with exit code 2 if there is no terminal, or with exit code 1 if the user
    declines.
    """
    if yes:
        return
    action = clean(action)
    consequences = [clean(line) for line in consequences]
    if not can_ask():
        raise CommandError(
            USAGE,
            f"confirmation is required to {action}, but there is no terminal",
            "\n".join(consequences),
            hint or "the same command with --yes",
        )
    if not agrees(f"{action[0].upper()}{action[1:]}?", consequences):
        raise CommandError(FAILED, "nothing was changed")


def announce_and_confirm(action: str, consequences: Sequence[str], *, yes: bool) -> None:
    """Ask as `confirm` does, but show the consequences even if --yes was passed."""
    for line in consequences if yes else ():
        note(clean(line))
    confirm(action, consequences, yes=yes)
