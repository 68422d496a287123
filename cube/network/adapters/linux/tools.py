"""Run the host's network tools, such as nft, ip and wg. These calls block, so use a thread."""

import os
import shutil
import subprocess
from collections import deque

from cube.model.errors import Unavailable

# The package that provides each program. The error message for a missing program names its package.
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
# loading a table with 10,000 endpoints takes 1 s; the rest is a margin for a busy host
TIMEOUT_S = 20
ERROR_LENGTH_MAX = 300  # only the beginning of a program's error output is needed

# Process ids of recently started tools. watch.py ignores the changes that these processes make.
OWN_PIDS: deque[int] = deque(maxlen=256)

# The tools are in sbin, which is often missing from the PATH of services and users.
PATH = os.pathsep.join(
    (os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin", "/sbin")
)


class TimedOut(Unavailable):
    """The error raised when a program times out.

    A timeout does not imply that the host lacks the feature being used.
    """


def find(program: str) -> str | None:
    return shutil.which(program, path=PATH)


def run(*argv: str, text: str = "") -> str:
    """Run a program and return its output.

    Raise Unavailable if the program is missing, fails or times out.
    """
    result = attempt(*argv, text=text)
    if result.returncode:
        error_text = " ".join((result.stderr or result.stdout).split())[:ERROR_LENGTH_MAX]
        raise Unavailable(f"{' '.join(argv[:4])}: {error_text or f'exit code {result.returncode}'}")
    return result.stdout


def attempt(*argv: str, text: str = "") -> subprocess.CompletedProcess[str]:
    """Run a program and return the result, even if its exit code is not zero.

    Raise Unavailable if the program is missing, cannot start or times out.
    """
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
            start_new_session=True,  # detach any daemon that the tool leaves behind
        )
    except OSError as error:
        raise Unavailable(f"cannot run {program}: {error.strerror}") from error
    OWN_PIDS.append(
        process.pid
    )  # record the pid before sending input, so that the tool's changes are not seen as external
    with process:
        try:
            out, err = process.communicate(text, TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            process.kill()
            raise TimedOut(f"{argv[0]} timed out after {TIMEOUT_S}s") from error
    return subprocess.CompletedProcess(argv, process.returncode, out, err)
