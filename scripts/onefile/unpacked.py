"""Run by the one file's head, with the Python that it has unpacked:

-m unpacked settle BASE NAME NEW    BASE/NAME is what is in NEW now, whole even after a power cut
-m unpacked tidy BASE NAME          other versions in BASE are deleted, if no process runs from them
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import shutil
import sys

NEW = ".new-"  # then the version, a dot, and the id of the process that unpacks or deletes it
VERSION = r"[0-9][0-9A-Za-z.+_-]*-[0-9a-f]{12}"  # as building.assemble() names it


def settle(base: str, name: str, new: str) -> None:
    """Of two that start at once, the first one's is kept."""
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "memfd_create"):
        sys.exit("this host's glibc is older than 2.27")
    directory = os.open(new, os.O_RDONLY)
    libc.syncfs(directory)
    os.close(directory)
    try:
        os.rename(new, f"{base}/{name}")
    except OSError:
        if not os.path.isdir(f"{base}/{name}"):
            raise
        shutil.rmtree(new)


def tidy(base: str, name: str) -> None:
    """Delete unused copies of Cube. BASE may hold anything else too, which is left alone."""
    base = os.path.realpath(base)  # as /proc names it
    used = set(_running(base))
    for other in os.listdir(base):
        if other == name or other in used or os.path.islink(f"{base}/{other}"):
            continue
        if unfinished := re.fullmatch(rf"{re.escape(NEW)}{VERSION}\.([0-9]+)", other):
            if not os.path.exists(f"/proc/{unfinished[1]}"):
                shutil.rmtree(f"{base}/{other}", ignore_errors=True)
        elif re.fullmatch(VERSION, other) and os.path.isfile(f"{base}/{other}/bin/cube-python"):
            gone = f"{base}/{NEW}{other}.{os.getpid()}"
            os.rename(f"{base}/{other}", gone)  # first, so that half a copy does not look like one
            shutil.rmtree(gone, ignore_errors=True)


def _running(base: str) -> list[str]:
    """The versions in `base` that processes run from: agents, and the supervisors of their tasks."""
    found = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # it has ended, or is another user's
            program = os.readlink(f"/proc/{pid}/exe")
            if program.startswith(f"{base}/"):
                found.append(program.removeprefix(f"{base}/").partition("/")[0])
    return found


if __name__ == "__main__":
    action, *arguments = sys.argv[1:]
    if action == "settle":
        settle(*arguments)
    with contextlib.suppress(OSError):  # who may not delete, leaves it
        tidy(*arguments[:2])
