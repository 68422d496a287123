"""A Docker Engine of a test's own, that can be hung, killed, filled up and started again."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).resolve().parents[2]
PROGRAMS = ("dockerd", "containerd", "ip", "busybox")
STOPS_S = 60.0  # for a signal to take effect
SCRIPT = CHECKOUT / "scripts" / "test-engine"


def add_image(host: str) -> None:
    script = CHECKOUT / "scripts" / "tools" / "busybox-image"
    subprocess.run([sys.executable, script, "--host", host], check=True, capture_output=True)


class PrivateEngine:
    def __init__(self, home: Path, *flags: str, own_network: bool = False) -> None:
        self.home = home
        self._before = ("unshare", "--net") if own_network else ()
        self._flags = flags
        self.host = f"unix://{home}/docker.sock"

    def start(self) -> None:
        words = [
            *self._before,
            sys.executable,
            str(SCRIPT),
            "start",
            str(self.home),
            "--net",
            "none",
            *self._flags,
        ]
        subprocess.run(words, check=True, capture_output=True, timeout=120)

    def stop(self) -> None:
        words = [sys.executable, str(SCRIPT), "stop", str(self.home)]
        subprocess.run(words, check=True, capture_output=True, timeout=120)

    def signal(self, number: int) -> None:
        os.kill(int((self.home / "docker.pid").read_text()), number)

    def _stands_still(self) -> bool:
        """The signal is sent at once, and takes effect thread by thread: one may still answer."""
        threads = Path(f"/proc/{(self.home / 'docker.pid').read_text()}/task").glob("*/stat")
        return all(one.read_text().rpartition(")")[2].split()[0] == "T" for one in threads)

    @contextlib.contextmanager
    def hung(self) -> Iterator[None]:
        self.signal(signal.SIGSTOP)
        try:
            deadline = time.monotonic() + STOPS_S
            while not self._stands_still():
                assert time.monotonic() < deadline, "the engine does not stand still"
                time.sleep(0.001)
            yield
        finally:
            self.signal(signal.SIGCONT)


@contextlib.contextmanager
def private_engine(*flags: str, own_network: bool = False) -> Iterator[PrivateEngine]:
    """Started with those flags of scripts/test-engine, and with the image; skips where it cannot be.
    `own_network`: this host's loopback is not the engine's."""
    if os.geteuid() != 0:
        pytest.skip("needs root and Docker")
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
    if missing := [name for name in PROGRAMS if not shutil.which(name, path=path)]:
        pytest.skip(f"needs {', '.join(missing)}: apt-get install docker.io busybox-static")
    home = Path(tempfile.mkdtemp(prefix="engine-"))  # not tmp_path: too long for a socket
    engine = PrivateEngine(home, *flags, own_network=own_network)
    try:
        engine.start()
        add_image(engine.host)
        yield engine
    finally:
        engine.stop()
