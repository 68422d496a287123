"""Tests for task placement on real agents: canaries, volumes and constraints.

The volume tests use Docker.
"""

import contextlib
import json
import secrets
import tempfile
from collections.abc import Iterator
from pathlib import Path

import docker
import docker.errors
import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import Json, TestCluster, task_identity, wait_for
from tests.e2e.rollouts import docker_nodes, submit

pytestmark = [pytest.mark.e2e, pytest.mark.docker]


@pytest.fixture(scope="module")
def volume() -> Iterator[str]:
    """Yield an unused volume name and remove the volume after the tests."""
    name = f"cube-test-{secrets.token_hex(4)}"
    yield name
    engine = docker.APIClient(base_url=engine_for_tests())
    with contextlib.closing(engine), contextlib.suppress(docker.errors.NotFound):
        engine.remove_volume(name)


@pytest.fixture(scope="module")
def nodes(
    volume: str, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[TestCluster]:
    """Yield a three-node cluster that all tests in this module share.

    Each test removes its own jobs. This fixture depends on `volume` so that the cluster is torn down
    before the volume is removed.
    """
    with docker_nodes(tmp_path_factory.mktemp("nodes"), engine_for_tests(), 3) as cluster:
        failures = request.session.testsfailed
        yield cluster
        if request.session.testsfailed > failures:
            print(cluster.logs())


def sleeper(name: str, count: int, **changes: object) -> Json:
    """Return a job whose processes only sleep.

    `changes` overrides fields of the job's task group.
    """
    group: Json = {
        "count": count,
        "driver": "process",
        "command": ["sleep", "100000"],
        "resources": {"cpu": 0.01, "memory": "4MiB"},
        "update": {"min_healthy": "500ms", "order": "start-first"},
        **changes,
    }
    return {"name": name, "type": "service", "groups": {"g": group}}


def as_json(job: Json) -> bytes:
    return json.dumps(job).encode()


def deployment(cluster: TestCluster, name: str) -> Json:
    return cluster.running()[0].get(f"/v1/deployments/{name}")


def remove(cluster: TestCluster, *jobs: str) -> None:
    for job in jobs:
        cluster.cube("rm", "--yes", job)


def test_canary_deployment_waits_for_promotion(nodes: TestCluster) -> None:
    update = {"min_healthy": "500ms", "canaries": 1, "order": "start-first"}
    nodes.cube("run", "-", "--format", "json", stdin=as_json(sleeper("bird", 3, update=update)))
    before = nodes.serving("bird", 3)
    changed = sleeper("bird", 3, update=update, env={"SONG": "2"})
    assert submit(nodes, changed) == 2

    def waiting() -> Json | None:
        found: Json = nodes.cube_json("deployment", "show", "bird")
        return found if found["awaits_promotion"] else None

    waiting_deployment = wait_for("the canary waits", waiting)
    assert waiting_deployment is not None
    assert waiting_deployment["status"] == "running"
    counts = waiting_deployment["groups"]["g"]
    assert (counts["canaries"], counts["healthy"], counts["promoted"]) == (1, 1, False)
    four = nodes.serving("bird", 4)
    assert {task_identity(task) for task in before} < {task_identity(task) for task in four}, (
        "all old ones serve on"
    )
    [canary] = [task for task in four if task["version"] == 2]
    assert "cube deployment promote" in nodes.cube("deployment", "ls", "bird").stdout
    nodes.cube("deployment", "promote", "bird", at=nodes.follower())
    wait_for("it is rolled out", lambda: deployment(nodes, "bird.v2")["status"] == "successful")
    after = nodes.serving("bird", 3)
    assert {task["version"] for task in after} == {2}
    assert task_identity(canary) in {task_identity(task) for task in after}, (
        "the canary is one of them"
    )
    assert deployment(nodes, "bird.v2")["groups"]["g"]["promoted"]
    remove(nodes, "bird")


def test_task_is_pinned_to_node_with_its_volume_and_waits_while_node_is_down(
    nodes: TestCluster, volume: str
) -> None:
    mount = {"type": "volume", "source": volume, "target": "/data"}
    script = "echo $CUBE_TASK_ID >> /data/who; cat /data/who; exec sleep 1000"
    group = {
        "driver": "docker",
        "image": "busybox",
        "command": ["sh", "-c", script],
        "stop_signal": "SIGKILL",
        "resources": {"cpu": 0.01, "memory": "8MiB"},
        "mounts": [mount],
        "update": {"min_healthy": "500ms", "order": "stop-first"},
    }
    submit(nodes, sleeper("keeper", 1, **group))
    [first] = nodes.serving("keeper", 1)
    home = next(node for node in nodes.nodes if node.name == first["node_name"])
    # Put load on this node, so that every other node gets a better placement score.
    here = {"attribute": "node.name", "operator": "==", "value": home.name}
    resources = {"cpu": 0.5, "memory": "4MiB"}
    submit(nodes, sleeper("crowd", 1, resources=resources, placement={"constraints": [here]}))
    nodes.serving("crowd", 1)
    nodes.cube("stop", first["id"])

    def another() -> Json | None:
        [found] = nodes.serving("keeper", 1, at=next(n for n in nodes.running() if n is not home))
        return found if found["id"] != first["id"] else None

    second = wait_for("another task runs", another)
    assert second is not None
    assert second["node_name"] == home.name
    logs = "logs", second["id"]
    wait_for("it has printed its own id", lambda: second["id"] in nodes.cube(*logs).stdout)
    assert nodes.cube(*logs).stdout.split() == [first["id"], second["id"]]
    # When the node dies, the task stays pending and `cube why` gives the reason.
    home.kill()
    at = nodes.running()[0]
    reason = f"its volume {volume} is on {home.name}, which is down"
    wait_for("it is told why", lambda: reason in nodes.cube("why", "keeper", at=at).stdout)
    [waits] = nodes.tasks("keeper", at=at)
    assert (waits["state"], waits["node_id"]) == ("pending", None)
    nodes.start(home)
    [third] = nodes.serving("keeper", 1, at=at)
    assert third["node_name"] == home.name
    wait_for("all are ready", lambda: nodes.all_ready(3))
    remove(nodes, "keeper", "crowd")


@pytest.mark.variation
def test_task_moves_when_its_node_stops_matching_constraints_even_if_slow_to_stop(
    nodes: TestCluster,
) -> None:
    slow = {
        "command": ["sh", "-c", "trap 'sleep 3; exit 0' TERM; while :; do sleep 0.1; done"],
        "stop_timeout": "30s",
        "update": {"min_healthy": "500ms", "deadline": "2s"},
        "placement": {"constraints": [{"attribute": "node.labels.zone", "value": "east"}]},
    }
    first, second, _ = [node.name for node in nodes.nodes]

    def label(name: str, **labels: str) -> None:
        nodes.leader().call("PUT", f"/v1/nodes/{name}/labels", labels)

    label(first, zone="east")
    submit(nodes, sleeper("choosy", 1, **slow))
    nodes.serving("choosy", 1)
    label(first)
    wait_for("it is told", lambda: f"stays on {first}" in nodes.cube("why", "choosy").stdout)
    label(second, zone="east")
    wait_for("it moves", lambda: nodes.serving("choosy", 1)[0]["node_name"] == second)
    again = sleeper("choosy", 1, **slow, env={"A": "1"})
    nodes.cube("run", "--yes", "-", "--format", "json", stdin=as_json(again))
    assert deployment(nodes, "choosy.v2")["status"] == "successful"
    label(second)
    remove(nodes, "choosy")


WRITER = """
if [ -e lock ]; then touch two-writers; fi
touch lock
trap 'sleep 2; rm lock; exit 0' TERM
while :; do sleep 0.1; done
"""


@pytest.mark.variation
def test_tasks_of_resubmitted_job_never_run_at_the_same_time_as_tasks_of_the_removed_job(
    nodes: TestCluster,
) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        # Make the directory world-writable, because tasks run under their own user accounts.
        directory.chmod(0o777)
        spec = sleeper("writer", 1, command=["sh", "-c", WRITER], working_dir=name)
        nodes.run("-", "--format", "json", stdin=as_json(spec))
        wait_for("it writes", (directory / "lock").exists)
        nodes.cube("rm", "--yes", "--detach", "writer")
        nodes.run("-", "--format", "json", stdin=as_json(spec))
        assert "all tasks of writer have stopped" in nodes.cube("rm", "--yes", "writer").stderr
        assert list(directory.iterdir()) == []
