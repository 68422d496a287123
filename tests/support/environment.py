"""Gives tests the same environment on every machine, so that CI sees the bugs that users see."""

import os
import pwd
import signal
from collections.abc import Mapping

# The environment variables that tests inherit. All other variables are dropped because they can
# hide bugs. For example, PYTHONUNBUFFERED once hid a bug in CI.
KEPT = frozenset({"PATH", "HOME", "TMPDIR", "SUDO_UID", "HYPOTHESIS_STORAGE_DIRECTORY"})
KEPT_PREFIXES = ("CUBE_TEST_", "CUBE_RAFT_", "PYTEST_")
# The test of scripts/build downloads packages, perhaps from a mirror or through a proxy.
DOWNLOAD_PREFIXES = ("PIP_", "SSL_CERT_", "HTTPS_PROXY", "https_proxy")
LOOPBACK = ",".join(["localhost", "::1", *(f"127.0.0.{last}" for last in range(1, 10))])
FIXED = {
    "LANG": "C.UTF-8",
    "OPENBLAS_NUM_THREADS": "1",  # otherwise each import of numpy starts threads that spin
    "no_proxy": LOOPBACK,
    # This machine may be running a real cluster and a real Docker engine. Tests must not connect to
    # either.
    "CUBE_DATA_DIR": "/nonexistent",
    "XDG_CONFIG_HOME": "/proc/nonexistent",  # not even root can create this directory
    "DOCKER_HOST": "unix:///nonexistent/docker.sock",
}


def isolated(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables for tests and their child processes."""
    defaults = {"PATH": os.defpath, "HOME": _home()}
    kept = {
        name: value
        for name, value in environment.items()
        if name in KEPT or name.startswith(KEPT_PREFIXES + DOWNLOAD_PREFIXES)
    }
    return defaults | kept | FIXED


def _home() -> str:
    try:
        return pwd.getpwuid(os.geteuid()).pw_dir
    except KeyError:  # this happens in a container whose uid has no passwd entry
        return "/nonexistent"


def restore_signals() -> None:
    """Reset the signal settings inherited from a parent such as `nohup` or a shell's `&`."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    # Python itself ignores SIGPIPE and SIGXFSZ
    for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}:
        if signal.getsignal(number) is signal.SIG_IGN:
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)


def isolate_process() -> None:
    """Reset the environment variables, signal settings and umask that this process inherited."""
    variables = isolated(os.environ)
    os.environ.clear()
    os.environ.update(variables)
    restore_signals()
    os.umask(0o022)
