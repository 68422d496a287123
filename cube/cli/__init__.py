"""The `cube` command-line interface. See DESIGN.md."""

from __future__ import annotations


def main() -> None:
    """Run the command line, and exit with one of the codes in cube/cli/exits.py."""
    try:
        from cube.cli.conceal import conceal_arguments

        # Conceal the command-line arguments first, because other users can read them until then.
        conceal_arguments()
        from cube.cli.inherited import (
            drop_relative_path_entries,
            ignore_write_errors,
            reset_signals,
        )

        drop_relative_path_entries()  # some modules read PATH when they are imported
        from cube.cli.root import run

        reset_signals()
        ignore_write_errors("stderr")
    except KeyboardInterrupt:  # Ctrl-C during startup
        raise SystemExit(130) from None
    raise SystemExit(run())
