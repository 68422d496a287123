"""A test of autoscaling with real agents and a real CPU load."""

import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.harness import TestCluster, wait_for

pytestmark = pytest.mark.e2e

# Each task registers in a directory, and burns its share of the cores that the file `load` names,
# as if it were behind a load balancer.
WORKER = """
import os, pathlib, signal, sys, time
root = pathlib.Path(sys.argv[1])
mine = root / "tasks" / os.environ["CUBE_SLOT"]
mine.touch()
signal.signal(signal.SIGTERM, lambda *_: (mine.unlink(), os._exit(0)))
last, due = time.monotonic(), time.process_time()
while True:
    time.sleep(0.1)
    now = time.monotonic()
    due += (now - last) * float((root / "load").read_text()) / len(os.listdir(root / "tasks"))
    last, due = now, max(due, time.process_time() - 0.01)
    while time.process_time() < due:
        pass
"""


@pytest.fixture
def shared_directory() -> Iterator[Path]:
    """Return a directory that tasks can use under their own accounts."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        root = Path(name)
        root.chmod(0o755)
        (root / "tasks").mkdir()
        (root / "tasks").chmod(0o777)
        yield root


def set_load(root: Path, cores: float) -> None:
    (root / "next").write_text(str(cores))
    (root / "next").chmod(0o644)
    (root / "next").replace(root / "load")


def job_file(root: Path, scale_down_after: str) -> bytes:
    return f"""
name = "elastic"
type = "service"
[groups.web]
driver = "process"
command = {json.dumps(["python3", "-c", WORKER, str(root)])}
resources.cpu = 0.5  # far more than is used, so that a busy machine does not starve the tasks
update.min_healthy = "1s"
autoscale = {{ min = 2, max = 6, cpu = 0.04, scale_down_after = "{scale_down_after}" }}
""".encode()


def test_count_follows_a_step_load_and_survives_a_deploy_and_a_new_leader(
    cluster: TestCluster, shared_directory: Path
) -> None:
    root = shared_directory
    set_load(root, 0)
    cluster.form(3)
    cluster.voters(3)
    cluster.run("-", stdin=job_file(root, "5m"))
    first = {task["id"] for task in cluster.serving("elastic", 2)}

    set_load(root, 0.07)  # 3.5 times the target of 0.02 cores
    follower = cluster.follower()

    def current_count() -> int:
        return int(follower.get("/v1/jobs/elastic")["groups"]["web"]["count"])

    def running() -> set[str]:
        return {task["id"] for task in cluster.tasks("elastic") if task["state"] == "running"}

    wait_for("the group has enough tasks for the load", lambda: current_count() >= 4)
    wait_for(
        "the new tasks run beside the first", lambda: first < running() and len(running()) >= 4
    )
    # On a busy machine, any CPU sample can be too high or too low. Unit tests check the arithmetic.
    scaled = "scaled from [2-4] to [45]"
    assert re.search(f"{scaled} tasks: CPU at", cluster.cube("why", "elastic", at=follower).stdout)
    assert re.search(f"web {scaled}", cluster.cube("events", at=follower).stdout)
    assert "--min N" in cluster.cube("scale", "elastic=3", code=None).stderr

    cluster.cube("run", "--detach", "-", stdin=job_file(root, "5m"))
    assert follower.get("/v1/jobs/elastic")["version"] == 1
    cluster.cube("update", "elastic", "--max", "8", "--detach", at=follower)
    job = follower.get("/v1/jobs/elastic")
    assert (job["version"], job["groups"]["web"]["count"]) in ((2, 4), (2, 5))

    set_load(root, 0)
    old = cluster.leader()
    cluster.cube("raft", "transfer")
    wait_for("another node leads", lambda: cluster.leader() is not old)
    cluster.cube("run", "--detach", "--yes", "-", stdin=job_file(root, "1s"))
    assert {task["id"] for task in cluster.serving("elastic", 2)} == first
