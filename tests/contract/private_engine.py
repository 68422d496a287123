"""A private Docker engine that tests can hang, kill, fill up and restart."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.programs import require

CHECKOUT = Path(__file__).resolve().parents[2]
PROGRAMS = ("dockerd", "containerd", "ip", "busybox")
SIGNAL_TIMEOUT_S = 60.0  # how long to wait for a signal to take effect
SCRIPT = CHECKOUT / "scripts" / "test-engine"


def add_image(host: str) -> None:
    script = CHECKOUT / "scripts" / "tools" / "busybox-image"
    subprocess.run([sys.executable, script, "--host", host], check=True, capture_output=True)


class PrivateEngine:
    def __init__(self, home: Path, *flags: str, own_network: bool = False) -> None:
        self.home = home
        self._command_prefix = ("unshare", "--net") if own_network else ()
        self._flags = flags
        self.host = f"unix://{home}/docker.sock"

    def start(self) -> None:
        argv = [
            *self._command_prefix,
            sys.executable,
            str(SCRIPT),
            "start",
            str(self.home),
            "--net",
            "none",
            *self._flags,
        ]
        subprocess.run(argv, check=True, capture_output=True, timeout=120)

    def stop(self) -> None:
        argv = [sys.executable, str(SCRIPT), "stop", str(self.home)]
        subprocess.run(argv, check=True, capture_output=True, timeout=120)

    def signal(self, number: int) -> None:
        os.kill(int((self.home / "docker.pid").read_text()), number)

    def _is_suspended(self) -> bool:
        """Return True if every thread of the engine has stopped.

        SIGSTOP takes effect thread by thread, so the engine may still respond just after it is
        sent.
        """
        threads = Path(f"/proc/{(self.home / 'docker.pid').read_text()}/task").glob("*/stat")
        try:
            return all(stat.read_text().rpartition(")")[2].split()[0] == "T" for stat in threads)
        except FileNotFoundError, ProcessLookupError:  # a thread exited before it was stopped
            return False

    @contextlib.contextmanager
    def hung(self) -> Iterator[None]:
        self.signal(signal.SIGSTOP)
        try:
            deadline = time.monotonic() + SIGNAL_TIMEOUT_S
            while not self._is_suspended():
                assert time.monotonic() < deadline, "the engine does not stand still"
                time.sleep(0.001)
            yield
        finally:
            self.signal(signal.SIGCONT)


@contextlib.contextmanager
def private_engine(*flags: str, own_network: bool = False) -> Iterator[PrivateEngine]:
    """Start a private engine that has the test image, or skip the test if that is impossible.

    `flags` are passed to scripts/test-engine. With `own_network`, the engine runs in its own
    network namespace and does not share the host's loopback interface.
    """
    if os.geteuid() != 0:
        pytest.skip("needs root and Docker")
    require(*PROGRAMS)
    # tmp_path is too long to be used in a Unix socket path.
    home = Path(tempfile.mkdtemp(prefix="engine-"))
    engine = PrivateEngine(home, *flags, own_network=own_network)
    try:
        engine.start()
        add_image(engine.host)
        yield engine
    finally:
        engine.stop()
