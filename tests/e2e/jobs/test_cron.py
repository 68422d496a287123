"""Tests that cron runs survive a leader crash on real agents and are recorded only once.

tests/unit/manager/test_cron_leaders.py covers every possible timing of a leader change around a
run's scheduled time.
"""

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.process_rig import open_directory
from tests.e2e.harness import Json, TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = pytest.mark.e2e

JOB = """
name = "nightly"
type = "cron"
cron = {{ schedule = "0 0 1 1 *", timezone = "Europe/Berlin" }}
[groups.report]
driver = "process"
command = ["sh", "-c", "echo began; while [ ! -e {flag} ]; do sleep 0.1; done; echo ended"]
placement.constraints = [{{ attribute = "node.name", operator = "!=", value = "{leader}" }}]
"""


@pytest.fixture
def public_dir() -> Iterator[Path]:
    """Yield a world-writable directory, since tasks cannot access pytest's temporary directories."""
    with open_directory() as directory:
        directory.chmod(0o777)
        yield directory


def test_running_cron_job_continues_when_the_leader_dies(
    cluster: TestCluster, public_dir: Path
) -> None:
    cluster.form(3)
    victim = cluster.leader()
    at = next(node for node in cluster.nodes if node is not victim)
    flag = public_dir / "flag"
    text = JOB.format(flag=flag, leader=victim.name)
    done = cluster.cube("run", "-", stdin=text.encode(), at=at)
    assert "the next run of nightly is due in" in done.stderr
    assert cluster.cube_json("job", "trigger", "nightly", at=at)["run"] == 1
    [before] = cluster.serving("nightly", 1, at=at)
    refused = cluster.cube("job", "trigger", "nightly", at=at, code=5)
    assert "run 1 is still active" in refused.stderr
    victim.kill()
    flag.touch()

    def runs() -> list[Json]:
        found: list[Json] = cluster.cube_json("job", "runs", "nightly", at=at)["items"]
        return found

    wait_for("the run has completed", lambda: runs()[0]["status"] == "completed")
    [run] = runs()
    assert (run["run"], run["trigger"], run["completed"], run["failed"]) == (1, "hand", 1, 0)
    assert cluster.cube_json("task", "show", before["id"], at=at)["restarts"] == 0
    assert "ended" in cluster.cube("logs", "nightly.report.0", at=at).stdout
    cluster.cube("job", "trigger", "nightly", at=at)
    wait_for("another run has completed", lambda: runs()[0]["status"] == "completed")
    assert [run["run"] for run in runs()] == [2, 1]
    status = cluster.cube("status", "nightly", at=at)
    assert "1 completed, 0 failed" in status.stdout

    flag.unlink()
    cluster.cube("run", "-", stdin=f'{text}time_limit = "1s"\n'.encode(), at=at)
    cluster.cube("job", "trigger", "nightly", at=at)
    wait_for("the hung run has failed", lambda: runs()[0]["status"] == "failed")
    assert "exceeded its time limit of 1s" in cluster.cube("status", at=at).stdout
    cluster.cube("rm", "--yes", "nightly", at=at)
    assert cluster.cube_json("job", "ls", at=at)["items"] == []


PROJECT = """
name: {job}
services:
  web:
    image: busybox
    init: true
    command: httpd -f -p 80 -h /uploads
    volumes: [uploads:/uploads]
    x-cube: {{update: {{min_healthy: 1s}}}}
  clean:
    image: busybox
    restart: always
    depends_on: [web]
    volumes: [uploads:/uploads]
    command: [sh, -c, "{script}"]
    x-cube: {{cron: {{schedule: "0 0 1 1 *"}}}}
volumes:
  uploads:
"""


@pytest.mark.docker
def test_scheduled_service_uses_its_project_and_outlasts_a_deploy(
    docker_cluster: TestCluster,
) -> None:
    cluster = docker_cluster
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    job = f"shop-{uuid.uuid4().hex[:6]}"
    clean = f"{job}/clean"

    def deploy(script: str) -> str:
        text = PROJECT.format(job=job, script=script)
        return cluster.cube("run", "--format", "compose", "-", stdin=text.encode()).stderr

    def statuses() -> list[str]:
        return [run["status"] for run in cluster.cube_json("job", "runs", clean)["items"]]

    assert f"the next run of {clean} is due in" in deploy(
        "until [ -e /uploads/go ]; do sleep 0.1; done; echo broken; exit 3"
    )
    assert statuses() == []
    cluster.cube("job", "trigger", clean)
    wait_for("the run has a task", lambda: statuses() == ["running"])
    deploy("wget -qO- http://web/go")
    cluster.cube("exec", f"{job}/web", "--", "sh", "-c", "echo served >/uploads/go")
    wait_for("the run has failed", lambda: statuses() == ["failed"])
    assert f"run 1 of {clean} failed" in cluster.cube("why", job).stdout
    assert "broken" in cluster.cube("logs", clean).stdout
    cluster.cube("job", "trigger", job)
    wait_for("the next run has completed", lambda: statuses() == ["completed", "failed"])
    assert cluster.cube("logs", "--no-prefix", clean).stdout == "served\n"
    assert "broken" in cluster.cube("logs", f"{job}.clean.run1").stdout
    assert "run1" not in cluster.cube("ps", job).stdout
    assert "failed" not in cluster.cube("why", job).stdout
    cluster.cube("rm", "--yes", "--purge", job)
