"""Refuse the commands that do a node's work on a machine that can only be a client."""

import sys

from cube.cli.exits import FAILED, CommandError


def require_node_support(command: str) -> None:
    """Raise CommandError unless this is Linux, and the agent's libraries are installed."""
    system: str = sys.platform
    if system != "linux":
        raise CommandError(
            FAILED,
            f"`cube {command}` needs Linux",
            f"on {'macOS' if system == 'darwin' else system}, cube only controls clusters that run "
            "elsewhere",
            "run it on a Linux host, or in a Linux virtual machine\n"
            "cube host add USER@HOST    sets up a cluster on Linux hosts from here",
        )
    try:
        import immutables  # noqa: F401 - the only library that an installation on Linux may omit
    except ImportError:
        raise CommandError(
            FAILED,
            f"`cube {command}` needs the immutables library",
            "it must be compiled, so it is installed only on request",
            "pipx install --force '.[agent]'    in a clone of Cube; needs gcc and Python's headers",
        ) from None
