"""The environment that the documentation's examples assume.

The environment has three nodes configured as in `cube dev`, a Docker engine, two jobs and the files
in cube/examples/. Stand-in images replace the images that the examples use.
"""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import docker

from cube.drivers.docker.labels import LABEL_CLUSTER
from cube.drivers.docker.storage.volumes import delete_volume
from tests.campaigns.standins import StandIns
from tests.documented.pages import ROOT, Page
from tests.documented.shell import COMMAND_S, FOLLOW_S
from tests.e2e.harness import EXAMPLES, TestCluster, wait_for

JOBS = ("hello", "shop")  # jobs from cube/examples/, started before any page that mentions them
# The stand-in image listens on every port in PORTS, whatever command it is given.
STAND_IN = "cube-example-stand-in:1"
PORTS = (80, 3000, 5000, 5432, 6379, 8000, 8080, 9000)
# paths in the checkout that are linked into the directory where the examples run
LINKED_PATHS = ("README.md", "docs", "scripts", "cube")
FILES = {"app.toml": 'level = "info"\n', "notes.txt": "hello\n", "key.pem": "a key\n"}
_IMAGE = re.compile(r"""(?:\bimage\s*[=:]|--image[ =]|\bimage push )\s*["']?([a-z0-9][\w./:-]*)""")


class World:
    """A running cluster for documentation examples, whose nodes share one Docker engine."""

    def __init__(self, cluster: TestCluster, engine: str) -> None:
        self._cluster = cluster
        self._host = engine
        self._engine = docker.APIClient(base_url=engine, timeout=60)
        self._cluster_id: str = cluster.nodes[0].get("/v1/status")["cluster_id"]
        self._tags: set[str] = set()
        self._fifo = cluster.directory / "cube"
        os.mkfifo(self._fifo)
        command = [sys.executable, "-m", "tests.documented.server", str(self._fifo)]
        self._server = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL)

    def environment(self, home: Path) -> dict[str, str]:
        nodes = self._cluster.nodes
        return {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "PYTHONPATH": str(ROOT),
            "CUBE_ADDR": ",".join(node.address for node in nodes),
            "CUBE_DATA_DIR": str(home / "none"),
            "CUBE_SERVER": str(self._fifo),
            "DOCKER_HOST": self._host,
            "COMMAND_S": str(COMMAND_S),
            "FOLLOW_S": str(FOLLOW_S),
        }

    def prepare(self, page: Page, directory: Path) -> None:
        """Set up the directory, images and jobs for a page, removing the jobs of earlier pages."""
        directory.mkdir()
        for name in LINKED_PATHS:
            (directory / name).symlink_to(ROOT / name)
        for file in EXAMPLES.iterdir():
            # Another test's cluster may already have a volume with this name on the engine.
            text = file.read_text().replace("blog-db", f"db-{self._cluster_id[:8]}")
            (directory / file.name).write_text(text)
        for name, content in FILES.items():
            (directory / name).write_text(content)
        text = "\n".join(line for block in page.blocks for line in (*block.lines, block.first[1]))
        self._tag(_IMAGE.findall(text))
        self._reset_jobs([name for name in JOBS if re.search(rf"\b{name}\b", text)], directory)

    def _tag(self, images: Iterable[str]) -> None:
        """Tag the stand-in image with the given image names, because tests cannot reach a registry."""
        for image in set(images) - self._tags - {"busybox", "busybox:latest"}:
            if not self._tags:
                StandIns(self._host).make(STAND_IN, PORTS, ())
            repository, _, tag = image.partition(":")
            self._engine.tag(STAND_IN, repository, tag or "latest")
            self._tags.add(image)

    def _reset_jobs(self, jobs: list[str], directory: Path) -> None:
        """Remove all jobs, then start the given jobs and wait until they run."""
        node = self._cluster.nodes[0]
        for job in node.get("/v1/jobs")["items"]:
            node.call("DELETE", f"/v1/jobs/{job['name']}")
        for name in jobs:
            command = [sys.executable, "-m", "cube", "run", "--detach", f"{name}.toml"]
            done = subprocess.run(
                command,
                cwd=directory,
                env=self.environment(directory),
                check=False,
                capture_output=True,
            )
            assert done.returncode == 0, done.stderr.decode()

        def all_running() -> bool:
            return all(job["status"] == "running" for job in node.get("/v1/jobs")["items"])

        wait_for(f"{', '.join(jobs)} run", all_running)

    def close(self) -> None:
        self._reset_jobs([], ROOT)
        self._server.terminate()
        self._server.wait()
        wait_for("all tasks have ended", lambda: not self._cluster.tasks())
        for image in {*self._tags, STAND_IN} if self._tags else ():
            # An example or an agent may have removed the image already.
            with contextlib.suppress(docker.errors.ImageNotFound):
                self._engine.remove_image(image, force=True)
        cluster_filter = {"label": f"{LABEL_CLUSTER}={self._cluster_id}"}
        for volume in self._engine.volumes(filters=cluster_filter)["Volumes"] or ():
            delete_volume(self._engine, volume["Name"], is_adopted=lambda _: False)
        self._engine.close()
