"""The confirmation prompt shown before a command destroys or replaces data or a running job."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from cube.cli.exits import FAILED, USAGE, CommandError, clean
from cube.cli.output import note

yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(action: str, consequences: Sequence[str] = (), *, yes: bool, hint: str = "") -> None:
    """Ask the user to confirm `action`, such as "remove job shop", unless --yes was passed.

    Raise CommandError with exit code 2 if there is no terminal, or with exit code 1 if the user
    declines.
    """
    if yes:
        return
    action, consequences = clean(action), [clean(line) for line in consequences]
    if not sys.stdin.isatty():
        raise CommandError(
            USAGE,
            f"confirmation is required to {action}, but there is no terminal",
            "\n".join(consequences),
            hint or "the same command with --yes",
        )
    for line in consequences:
        note(line)
    if not click.confirm(f"{action[0].upper()}{action[1:]}?", err=True):
        raise CommandError(FAILED, "nothing was changed")


def announce_and_confirm(action: str, consequences: Sequence[str], *, yes: bool) -> None:
    """Ask as `confirm` does, but show the consequences even if --yes was passed."""
    for line in consequences if yes else ():
        note(clean(line))
    confirm(action, consequences, yes=yes)
