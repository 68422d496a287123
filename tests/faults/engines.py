"""Hosts that each have a Docker Engine of their own, in their own network."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import docker

from tests.e2e.harness import wait_for
from tests.faults.networks import Hosts, why_no_hosts

CHECKOUT = Path(__file__).resolve().parents[2]
PROGRAMS = ("dockerd", "nft", "iptables", "wg")


class HostsWithEngines(Hosts):
    """Commands find their host's engine in DOCKER_HOST. It has the image busybox."""

    def __init__(self, count: int) -> None:
        self._homes = Path(
            tempfile.mkdtemp(prefix="engines-")
        )  # not tmp_path: too long for a socket
        super().__init__(count)
        try:
            for number in range(1, count + 1):
                self.start_engine(number)
                _script(["scripts/tools/busybox-image", "--host", self.engine(number)])
        except BaseException:
            self.close()
            raise

    def engine(self, number: int) -> str:
        return f"unix://{self._home(number)}/docker.sock"

    def _home(self, number: int) -> Path:
        return self._homes / str(number)

    def start_engine(self, number: int, *words: str) -> None:
        """`words`: further ones for scripts/test-engine."""
        start = ["scripts/test-engine", "start", str(self._home(number)), "--net", "none", *words]
        _script(start, super().wrap(number, []))

    def kill_engine(self, number: int) -> None:
        """Its containers go on."""
        pid = int((self._home(number) / "docker.pid").read_text())
        os.kill(pid, signal.SIGKILL)
        wait_for("the engine has ended", lambda: not Path(f"/proc/{pid}").exists())

    def crash(self, number: int) -> None:
        """The host has lost its power and is back: nothing runs, and eth0 is all that its kernel knows."""
        client = docker.APIClient(base_url=self.engine(number))
        for container in client.containers():
            client.kill(container["Id"])
        client.close()
        name = self._namespace(number)
        _end_all(name)
        for link in json.loads(_output("ip", "-n", name, "-json", "link", "show", "type", "veth")):
            if link["ifname"] != "eth0":  # one end goes with the other
                words = ["ip", "-n", name, "link", "del", link["ifname"]]
                subprocess.run(words, check=False, capture_output=True)
        _output(*self.wrap(number, ["nft", "flush", "ruleset"]))

    def wrap(self, number: int, command: list[str]) -> list[str]:
        return super().wrap(number, ["env", f"DOCKER_HOST={self.engine(number)}", *command])

    def close(self) -> None:
        for home in self._homes.glob("*"):
            _script(["scripts/test-engine", "stop", str(home)])
        for number in range(1, self.count + 1):
            _end_all(self._namespace(number))  # tunnels outlive their agent
        shutil.rmtree(self._homes, ignore_errors=True)
        super().close()


def _end_all(namespace: str) -> None:
    """No process is left that is on this host."""
    done = subprocess.run(
        ["ip", "netns", "pids", namespace], capture_output=True, text=True, timeout=60, check=False
    )
    for pid in done.stdout.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def _output(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, timeout=60, check=True).stdout


def _script(words: list[str], before: list[str] | None = None) -> None:
    done = subprocess.run(
        [*(before or []), sys.executable, *words],
        cwd=CHECKOUT, capture_output=True, text=True, timeout=180, check=False,
    )  # fmt: skip
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"


def why_no_engines() -> str:
    """Why this machine cannot do it; empty when it can."""
    missing = [program for program in PROGRAMS if shutil.which(program) is None]
    return f"needs {', '.join(missing)}" if missing else why_no_hosts()
