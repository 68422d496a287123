"""Find the directory in which containerd keeps an engine's images and its containers' files.

The engine does not report it, and it stays where it is when Docker's `data-root` is moved to another
disk. The sources used here are readable without root: the daemons' command lines, and containerd's
configuration. See containerd-config.toml(5).
"""

import contextlib
import re
import tomllib
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

DEFAULT_ADDRESS = "/run/containerd/containerd.sock"
DEFAULT_CONFIG = "/etc/containerd/config.toml"
DEFAULT_ROOT = "/var/lib/containerd"
_ONE_PID = re.compile(r"^NSpid:\t\d+$", re.MULTILINE)


def containerd_root(engine_socket: str, address: str, proc: Path = Path("/proc")) -> str:
    """Return the root of the containerd that the engine uses, or "" if there is no separate one.

    `address` is containerd's socket, which engines report since version 27. An engine that starts
    its own containerd keeps that root inside its own.
    """
    address = address or address_in_options(engine_socket, proc) or DEFAULT_ADDRESS
    for argv in _command_lines(proc, "containerd"):
        try:
            text = Path(_option(argv, "--config", "-c") or DEFAULT_CONFIG).read_text()
            config = tomllib.loads(text)
        except FileNotFoundError:
            config = {}
        except OSError, ValueError:
            continue
        listens_at = _option(argv, "--address", "-a") or config.get("grpc", {}).get("address")
        if (listens_at or DEFAULT_ADDRESS) == address:
            return _option(argv, "--root") or config.get("root") or DEFAULT_ROOT
    return ""


def address_in_options(engine_socket: str, proc: Path = Path("/proc")) -> str:
    """Return the socket of containerd that the engine's command line names, or ""."""
    for argv in _command_lines(proc, "dockerd"):
        if any(word.endswith(f"unix://{engine_socket}") for word in argv):
            return _option(argv, "--containerd")
    return ""


def _command_lines(proc: Path, program: str) -> Iterator[list[str]]:
    """Yield the command lines of the host's own processes with this name.

    A container can give its processes any name and arguments, so they are left out.
    """
    for process in proc.glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):
            # Check the name first, because reading the command line of a hung process can block.
            name = (process / "comm").read_text().strip()
            if name == program and _is_outside_containers(process):
                yield (process / "cmdline").read_text().rstrip("\0").split("\0")


def _is_outside_containers(process: Path) -> bool:
    """Return True if the process has a pid in only one namespace. See proc_pid_status(5)."""
    return _ONE_PID.search((process / "status").read_text()) is not None


def _option(argv: Sequence[str], *names: str) -> str:
    """Return the value of an option that is given as `NAME VALUE` or `NAME=VALUE`, or ""."""
    words = (part for word in argv for part in word.split("=", 1))
    return next((value for name, value in pairwise(words) if name in names), "")
