"""Running the host's programs: nft, ip, wg and others. Blocking; for a thread."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections import deque

from cube.model.errors import Unavailable

# Where each program is from, to name it when it is missing.
PACKAGES = {
    "ip": "iproute2",
    "bridge": "iproute2",
    "nft": "nftables",
    "wg": "wireguard-tools",
    "wireguard-go": "wireguard-go",
    "iptables": "iptables",
    "ip6tables": "iptables",
    "conntrack": "conntrack",
    "nsenter": "util-linux",
}
TIMEOUT_S = 20  # a table with 10,000 endpoints takes 1 s; a busy host is allowed to be slow
ERROR_LENGTH_MAX = 300  # of what a program complains about, its beginning says enough

# Process ids of the latest: what the kernel says of them is no news (see watch.py).
OWN: deque[int] = deque(maxlen=256)

# They are in sbin, which services and users often lack in their PATH.
PATH = os.pathsep.join(
    (os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin", "/sbin")
)


class TimedOut(Unavailable):
    """A program did not finish in time, which says nothing about what the host can do."""


def find(program: str) -> str | None:
    return shutil.which(program, path=PATH)


def run(*argv: str, text: str = "") -> str:
    """What it printed. Raises Unavailable when it is missing, fails or takes too long."""
    done = attempt(*argv, text=text)
    if done.returncode:
        why = " ".join((done.stderr or done.stdout).split())[:ERROR_LENGTH_MAX]
        raise Unavailable(f"{' '.join(argv[:4])}: {why or f'ended with {done.returncode}'}")
    return done.stdout


def attempt(*argv: str, text: str = "") -> subprocess.CompletedProcess[str]:
    """Its exit code and output, whatever they are. Raises Unavailable like run()."""
    program = find(argv[0])
    if program is None:
        raise Unavailable(f"{argv[0]} is missing: install {PACKAGES.get(argv[0], argv[0])}")
    try:
        process = subprocess.Popen(
            [program, *argv[1:]],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            env={"PATH": PATH, "LC_ALL": "C"},
            start_new_session=True,  # what it leaves behind is no part of the agent's
        )
    except OSError as error:
        raise Unavailable(f"cannot run {program}: {error.strerror}") from error
    OWN.append(
        process.pid
    )  # before it has its input, so that nobody takes what it does for a stranger's
    with process:
        try:
            out, err = process.communicate(text, TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            process.kill()
            raise TimedOut(f"{argv[0]} has not ended after {TIMEOUT_S} s") from error
    return subprocess.CompletedProcess(argv, process.returncode, out, err)
