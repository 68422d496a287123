"""The team that runs the test application, and its cluster of three hosts."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.application.base_images import DJANGO, HERE, NGINX, POSTGRES, REDIS, import_image
from tests.faults.networked import Networked, networked
from tests.faults.networks import Hosts
from tests.support.programs import require

HOSTS = (1, 2, 3)
PRODUCTION_PORT, STAGING_PORT = 8080, 8081
COMMAND_TIMEOUT_S = 420


@dataclass
class Team:
    """A simulated developer with a checkout on the first host, plus clients outside the cluster.

    Commands go to `command_host`, and single requests to `request_host`.
    """

    cluster: Networked
    checkout: Path
    command_host: int = 1
    request_host: int = 2

    def environment(self, **variables: str) -> dict[str, str]:
        first, asked = self.cluster.agents[0], self.cluster.agents[self.command_host - 1]
        where = {"CUBE_ADDR": asked.address, "CUBE_DATA_DIR": str(first.directory)}
        return {**os.environ, "PYTHONPATH": str(self.cluster.program), **where, **variables}

    def cube(self, *args: str, code: int = 0, stdin: str = "", **variables: str) -> str:
        """Run a cube command without a terminal, and return its combined stdout and stderr."""
        done = subprocess.run(
            self.cluster.network.wrap(self.command_host, [sys.executable, "-m", "cube", *args]),
            cwd=self.checkout,
            env=self.environment(**variables),
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        print(f"$ cube {' '.join(args)}\n{done.stdout}")
        assert done.returncode == code, f"cube {' '.join(args)} exited with {done.returncode}"
        return done.stdout

    def request(self, port: int, method: str, path: str) -> tuple[int, str]:
        network = self.cluster.network
        connection = http.client.HTTPConnection("notes.example.com")
        connection.sock = network.dial(network.address(self.request_host), port, 30)
        with contextlib.closing(connection):
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def responds(self) -> bool:
        """Return True if the production application can read its database."""
        try:
            return self.request(PRODUCTION_PORT, "GET", "/notes")[0] == 200
        except OSError, http.client.HTTPException:
            return False

    def get_json(self, port: int, path: str) -> Any:
        status, body = self.request(port, "GET", path)
        assert status == 200, body
        return json.loads(body)

    def tasks(self, group: str) -> list[dict[str, Any]]:
        """Return all tasks of a group in the production job, including those that have ended."""
        items = json.loads(self.cube("ps", "notes", "--all", "-o", "json"))["items"]
        return [task for task in items if task["group"] == group]

    def load(self, pause_s: float = 0.5) -> contextlib.AbstractContextManager[dict[str, Any]]:
        """Return a context that puts load() on the production port of every host."""
        urls = [f"http://{self.cluster.network.address(host)}:{PRODUCTION_PORT}" for host in HOSTS]
        return load(self.cluster.network, self._load_log, f"--pause={pause_s}", *urls)

    def acknowledged(self) -> dict[str, float]:
        """Return the notes that the latest load has written so far, with the time of each reply."""
        lines = self._load_log.read_text().split("\n")[:-1]
        return {key: float(at) for key, at in map(str.split, lines)}

    @property
    def _load_log(self) -> Path:
        return self.cluster.directory / "load.log"


@contextlib.contextmanager
def load(network: Hosts, log: Path, *arguments: str) -> Iterator[dict[str, Any]]:
    """Run the script `load` with the given options and URLs while in the context.

    On exit, the yielded dict holds the load report.
    """
    options = ["--seconds=1200", f"--log={log}"]
    log.write_text("")
    with network.outside():
        clients = subprocess.Popen(
            [sys.executable, HERE / "load", *options, *arguments], stdout=subprocess.PIPE
        )
    report: dict[str, Any] = {}
    try:
        yield report
    finally:
        clients.send_signal(signal.SIGINT)
        report.update(json.loads(clients.communicate(timeout=COMMAND_TIMEOUT_S)[0]))
        print(report)


@contextlib.contextmanager
def new_team(directory: Path, **variables: str) -> Iterator[Team]:
    """Yield a team with an empty cluster, and a checkout in `directory`.

    `variables` are added to each agent's environment.
    """
    require("apt-get", "docker", "rsync", "restic", "curl")
    with networked(len(HOSTS), has_disks=False, **variables) as cluster:
        # The other hosts receive this base image as part of the built images.
        import_image(cluster.network.engine(1), DJANGO)
        import_public_images(cluster)
        yield Team(cluster, shutil.copytree(HERE / "notes", directory / "notes"))


def import_public_images(cluster: Networked) -> None:
    for host in HOSTS:
        for name in (POSTGRES, REDIS, NGINX):
            import_image(cluster.network.engine(host), name)
