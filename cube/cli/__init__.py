"""The command line. See DESIGN.md."""

from __future__ import annotations


def main() -> None:
    """The process has done what its arguments said, and exits with the codes of cube/cli/exits.py."""
    try:
        from cube.cli.conceal import conceal_arguments

        conceal_arguments()  # first of all: they can be read meanwhile
        from cube.cli.inherited import ignore_write_errors, reset_signals
        from cube.cli.root import run

        reset_signals()
        ignore_write_errors("stderr")
    except KeyboardInterrupt:  # Ctrl-C before anything was begun
        raise SystemExit(130) from None
    raise SystemExit(run())
