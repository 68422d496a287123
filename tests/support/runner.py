"""Implements scripts/test, which selects the tests, runs pytest once and cleans up.

Tests start agents and tasks that are designed to outlive their parent. This process is a subreaper
(see prctl(2)), so those processes remain its descendants and can be killed no matter how pytest
exits.
"""

import argparse
import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import psutil

from tests.faults.networks import remove_stale_namespaces
from tests.support.environment import restore_signals
from tests.support.suites import ALL, CAMPAIGNS, CI, QUICK, TESTS, Suite

ROOT = Path(__file__).resolve().parents[2]
PR_SET_CHILD_SUBREAPER = 36
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP)
# the values of these options do not select tests to run, even if they are paths
EXCLUDING = ("--ignore", "--ignore-glob", "--deselect", "-k", "-m")
INTERRUPTED = 130
# limited because each pytest worker collects all tests and may start a Docker Engine
WORKERS_MAX = 8
TEARDOWN_TIMEOUT_S = 20  # time for fixture teardown after Ctrl-C
KILL_TIMEOUT_S = 20
POLL_S = 0.05


def parse(arguments: Sequence[str]) -> tuple[Suite, list[str]]:
    """Return the suite that the arguments select, and the remaining arguments for pytest."""
    campaigns = "".join(f"\n  {name:<14}{item.summary}" for name, item in CAMPAIGNS.items())
    parser = argparse.ArgumentParser(
        prog="scripts/test",
        usage="%(prog)s [--all | --ci LEVEL | --campaign NAME] [PATH ...] [pytest options]",
        description=f"Run {QUICK.summary}, or the tests in the given paths.",
        epilog=f"campaigns:{campaigns}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--all", action="store_true", help=f"run {ALL.summary}")
    choice.add_argument("--campaign", choices=CAMPAIGNS, metavar="NAME", help="run a long search")
    choice.add_argument("--ci", choices=CI, help="run a stage of .ci/run; most need root")
    chosen, rest = parser.parse_known_args(arguments)
    if chosen.ci:
        return CI[chosen.ci], rest
    return CAMPAIGNS[chosen.campaign] if chosen.campaign else ALL if chosen.all else QUICK, rest


def named_paths(arguments: Sequence[str]) -> list[Path]:
    """Return the files and directories that pytest arguments select, without test names."""
    words = (Path(word.partition("::")[0]) for word in arguments if not word.startswith("-"))
    paths = [path for path in words if path.suffix == ".py" or path.resolve().is_relative_to(TESTS)]
    excluded = {
        Path(word.partition("::")[0]) for before, word in pairwise(arguments) if before in EXCLUDING
    }
    return [path for path in paths if path not in excluded]


def pytest_arguments(suite: Suite, given: Sequence[str], cores: int) -> list[str]:
    """Return the arguments for pytest. The user's arguments come last so that they take precedence."""
    paths = named_paths(given)
    arguments = [*suite.options, *given, *(() if paths else suite.paths)]
    if len(paths) == 1 and paths[0].suffix == ".py":  # use a single process, so that --pdb works
        return arguments
    workers = min(cores + suite.extra_workers, WORKERS_MAX)
    return [f"--numprocesses={workers}", *arguments]


def run_pytest(arguments: Sequence[str], environment: dict[str, str]) -> int:
    """Run pytest and return its exit code, or 130 if a stop signal interrupted it."""
    # Run pytest in its own session, so that it has no controlling terminal (as in CI) and receives
    # each Ctrl-C only once.
    command = [sys.executable, "-m", "pytest", *arguments]
    process = subprocess.Popen(command, env=environment, start_new_session=True)
    pid = process.pid
    deadline: float | None = None

    def interrupt(*_: object) -> None:
        nonlocal deadline
        if deadline is None:
            deadline = time.monotonic() + TEARDOWN_TIMEOUT_S
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGINT)

    def suspend(*_: object) -> None:
        os.killpg(pid, signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        os.killpg(pid, signal.SIGCONT)

    for number in STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, interrupt)
    signal.signal(signal.SIGTSTP, suspend)
    while deadline is None or time.monotonic() < deadline:
        # this also reaps orphaned processes, as init would
        ended, status = os.waitpid(-1, os.WNOHANG)
        if ended == pid and deadline is None:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
        if ended == pid:
            break
        if not ended:
            time.sleep(POLL_S)
    return INTERRUPTED


def kill_descendants() -> None:
    """Kill every process that the tests left behind."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while (processes := psutil.Process().children(recursive=True)) and time.monotonic() < deadline:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes, POLL_S)


def remove_directory(directory: Path) -> None:
    """Remove the test run's directory, including any Docker engines and mounts left in it."""
    for marker in (*directory.glob("*/cube-test-engine"), *directory.glob("*/*/cube-test-engine")):
        stop = [sys.executable, f"{ROOT}/scripts/test-engine", "stop", str(marker.parent)]
        subprocess.run(stop, check=False, start_new_session=True)
    mounts = [Path(item.mountpoint) for item in psutil.disk_partitions(all=True)]
    for mount in sorted((item for item in mounts if item.is_relative_to(directory)), reverse=True):
        subprocess.run(["umount", "--lazy", mount], check=False, start_new_session=True)
    shutil.rmtree(directory, ignore_errors=True)
    if directory.exists():  # some tests make directories that their owner cannot write to
        subprocess.run(["chmod", "-R", "u+rwX", directory], check=False, start_new_session=True)
        shutil.rmtree(directory)


def main() -> int:
    suite, given = parse(sys.argv[1:])
    is_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    restore_signals()
    if is_nohup:
        # keep ignoring SIGHUP in this process; tests/conftest.py restores the default handler for
        # the tests
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    if os.geteuid() == 0:  # ip, nft and dockerd are in the sbin directories
        os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
    if not named_paths(given):
        print(f"Running {suite.summary} …", flush=True)
    # Avoid $TMPDIR, which may be long: socket paths are limited to 107 bytes.
    directory = Path(tempfile.mkdtemp(prefix="cube-", dir="/tmp"))
    try:
        directory.chmod(0o755)  # some tasks run as other users
        environment = {**suite.environment, **os.environ, "TMPDIR": str(directory)}
        environment["PYTHONHASHSEED"] = "0"
        options = [f"--basetemp={directory / 'p'}"]
        if (
            ROOT.stat().st_uid != os.geteuid()
        ):  # under sudo, avoid leaving a cache that only root can write to
            options.append(f"--override-ini=cache_dir={directory / 'cache'}")
            environment["HYPOTHESIS_STORAGE_DIRECTORY"] = str(directory / "hypothesis")
        cores = len(os.sched_getaffinity(0))
        code = run_pytest([*options, *pytest_arguments(suite, given, cores)], environment)
    finally:
        kill_descendants()
        remove_directory(directory)
        if os.geteuid() == 0:
            remove_stale_namespaces()
    if code == INTERRUPTED:
        with contextlib.suppress(OSError):  # the terminal may already have been closed
            os.write(2, b"interrupted: the remaining tests did not run\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
