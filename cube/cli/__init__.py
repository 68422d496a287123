"""The `cube` command-line interface. See DESIGN.md."""

import gc
import os
import sys

# A short command spends most of its time on imports, whose objects are never freed. With this
# threshold (the default is 700), it ends before the first collection.
ALLOCATIONS_PER_COLLECTION = 100_000
_USE_WSL = """\
error: cube does not run natively on Windows
  why: it needs the terminals, signals and file modes of Linux or macOS
  try: wsl --install    then use WSL: install and run cube in its Linux shell
"""


def main() -> None:
    """Run the command line, and exit with one of the codes in cube/cli/exits.py."""
    # Only Windows lacks this function. Check before any import that would fail there.
    if not hasattr(os, "geteuid"):
        sys.stderr.write(_USE_WSL)
        raise SystemExit(1)
    gc.set_threshold(ALLOCATIONS_PER_COLLECTION)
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
    code = run()
    gc.freeze()  # spares the interpreter a full collection at exit
    raise SystemExit(code)
