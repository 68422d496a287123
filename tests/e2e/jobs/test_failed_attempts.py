"""Tests that the output of a crash outlives its task, with real agents and both drivers."""

import contextlib
import json

import docker
import pytest

from tests.e2e.harness import Json, TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = pytest.mark.e2e

FEW_TASKS = {"CUBE_GC_FINISHED_PER_SLOT": "1"}  # with the default of five, it takes six deploys
DEPLOYS = 2
# In version 1, the first three attempts crash. Docker keeps only the last two attempts of a task.
SCRIPT = """
[ -d /crashy ] && cd /crashy; echo >> starts; n=$(wc -l < starts)
if [ $RELEASE = 1 ] && [ $n -le 3 ]; then echo "boom $n" >&2; exit 3; fi
echo "serving $RELEASE"; exec sleep 1000
"""
JOB = """
name = "crashy"
type = "service"
[groups.web]
{runs}
command = ["sh", "-c", {script}]
env = {{ RELEASE = "{release}" }}
stop_timeout = "0s"
shutdown_delay = "0s"
restart = {{ attempts = 5, delay = "100ms" }}
update = {{ min_healthy = "0s" }}
"""
PROCESS_ON_N2 = """
driver = "process"
placement.constraints = [{ attribute = "node.name", operator = "==", value = "n2" }]
"""
CONTAINER = """
image = "busybox"
mounts = [{ type = "volume", source = "crashy-starts", target = "/crashy" }]
"""
CRASHES = ["boom 1", "boom 2", "boom 3"]


def deploy(cluster: TestCluster, runs: str, release: int) -> Json:
    text = JOB.format(runs=runs, script=json.dumps(SCRIPT), release=release)
    cluster.cube("run", "--detach", "-", stdin=text.encode())
    wait_for(f"release {release} serves", lambda: f"serving {release}" in output(cluster))
    (task,) = cluster.serving("crashy", 1)
    return task


def output(cluster: TestCluster) -> str:
    return cluster.nodes[0].read("/v1/jobs/crashy/logs").decode()


def crashes(cluster: TestCluster, name: str, *options: str) -> list[str]:
    lines = cluster.cube("logs", name, "--no-prefix", *options).stdout.splitlines()
    return [line for line in lines if line.startswith("boom")]


def crash_and_deploy(cluster: TestCluster, runs: str) -> Json:
    """Let the first version crash, deploy until its task is forgotten, and return that task."""
    crashed = deploy(cluster, runs, 1)
    assert crashes(cluster, "crashy", "--since", "24h") == CRASHES, "each line appears once"
    for release in range(2, 2 + DEPLOYS):
        deploy(cluster, runs, release)
    path = f"/v1/tasks/{crashed['id']}"
    wait_for("the task is forgotten", lambda: cluster.nodes[0].try_get(path) is None)
    assert crashes(cluster, "crashy", "--since", "24h") == CRASHES
    return crashed


@pytest.mark.variation
def test_crash_outlives_deploys_and_agent_restart_but_not_its_job(cluster: TestCluster) -> None:
    cluster.environment |= FEW_TASKS
    cluster.form(2)
    _, second = cluster.nodes
    runs = PROCESS_ON_N2
    crash_and_deploy(cluster, runs)
    listed = cluster.cube("ps", "--all", "crashy")
    assert listed.stdout.count("exited with code 3") == 3
    assert "cube logs crashy --failed" in listed.stderr

    second.kill()
    down = cluster.cube("logs", "crashy", "--failed", code=1)
    assert "cube: n2: " in down.stderr
    assert "n2: " in cluster.cube("ps", "--all", "crashy").stderr
    cluster.wait_ready(cluster.start(second))
    assert crashes(cluster, "crashy.web.0", "--since", "24h") == CRASHES
    assert crashes(cluster, "crashy/web", "--failed", "--version", "1") == CRASHES

    kept = second.directory / "failures"
    assert len(list(kept.iterdir())) == 3
    cluster.cube("rm", "--yes", "crashy")
    deploy(cluster, runs, 2)
    assert crashes(cluster, "crashy", "--since", "24h") == []
    wait_for("the output is deleted", lambda: not list(kept.iterdir()))


@pytest.mark.docker
def test_crash_outlives_its_containers(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    with contextlib.suppress(docker.errors.NotFound):
        engine.remove_volume("crashy-starts")  # left over from an earlier run
    docker_cluster.environment |= FEW_TASKS
    docker_cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(docker_cluster))
    crashed = crash_and_deploy(docker_cluster, CONTAINER)
    name = {"name": crashed["id"]}
    wait_for("no container is left", lambda: not engine.containers(all=True, filters=name))
    assert crashes(docker_cluster, "crashy", "--failed") == CRASHES
