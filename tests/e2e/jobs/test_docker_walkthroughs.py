"""End-to-end scenarios on a real Docker Engine.

They cover the shop.toml example, node failures and the adoption of containers by restarted agents.
"""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import (
    EXAMPLES,
    Json,
    Node,
    TestCluster,
    curl,
    task_identity,
    wait_for,
    wait_for_response,
)
from tests.e2e.registry import registry
from tests.support.ports import free_port
from tests.support.projects.docker_walkthroughs import address, docker_ready, is_running

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

SHOP = str(EXAMPLES / "shop.toml")


def test_example_web_app_starts_after_its_cache_and_survives_node_crashes(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    cluster = docker_cluster
    cluster.form(3)
    wait_for("every node's engine answers", lambda: docker_ready(cluster))
    done = cluster.cube("run", SHOP)
    assert "shop v1 is running: 4 tasks healthy" in done.stderr
    tasks = cluster.serving("shop", 4)
    cache = next(task for task in tasks if task["group"] == "cache")
    webs = [task for task in tasks if task["group"] == "web"]
    healthy_at = max(e["at"] for e in cache["history"] if e["state"] == "running")
    assert all(web["created_at"] >= healthy_at for web in webs), (
        "the web did not wait for the cache"
    )
    assert len({web["node_id"] for web in webs}) == 3, "spread over the nodes"
    for web in webs:
        assert curl(address(web, "http") + "/hostname")
        assert is_running(engine, web["handle"])
    for line in ("RUNS", "busybox"):
        assert line in cluster.cube("ps", "shop").stdout

    # Kill the leader. Its containers are replaced, and the containers of the other nodes are
    # unaffected.
    victim = cluster.leader()
    victim_id = victim.get("/v1/status")["node"]["id"]
    survivor = cluster.follower()
    victim.kill()
    kept = {task_identity(task) for task in tasks if task["node_id"] != victim_id}
    moved = [task for task in tasks if task["node_id"] == victim_id]

    def replaced() -> list[Json] | None:
        now = cluster.serving("shop", 4, at=survivor)
        return now if all(task["node_id"] != victim_id for task in now) else None

    now = wait_for("the dead node's tasks are replaced", replaced)
    assert now is not None
    assert kept <= {task_identity(task) for task in now}
    assert all(is_running(engine, handle) for _, handle, _ in kept)

    # When the node returns, it stops its stale containers so that no task runs twice.
    cluster.start(victim)
    wait_for("the killed node is ready again", victim.is_ready)
    for task in moved:
        wait_for("stale is stopped", lambda t=task: not is_running(engine, t["handle"]))  # type: ignore[misc]
    label = f"cube.cluster={victim.get('/v1/status')['cluster_id']}"
    running = engine.containers(filters={"label": label, "status": "running"})
    assert len(running) == 4

    # After all agents crash and restart, they adopt the same containers.
    before = {task_identity(task) for task in cluster.serving("shop", 4)}
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        cluster.start(node)
    for node in cluster.nodes:
        wait_for(f"{node.name} is ready again", node.is_ready)
    assert {task_identity(task) for task in cluster.serving("shop", 4)} == before
    assert all(task["restarts"] == 0 for task in cluster.tasks("shop"))

    assert cluster.cube("logs", "shop").returncode == 0
    cluster.cube("stop", "shop")
    assert engine.containers(filters={"label": label, "status": "running"}) == []
    cluster.stop()
    assert engine.containers(all=True, filters={"label": label}) == []


@pytest.mark.variation
def test_run_command_with_image_option_starts_a_container_or_reports_that_the_image_is_missing(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    cluster = docker_cluster
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    cluster.run("--image", "busybox", "--name", "sleeper", "-e", "A=b", "--", "sleep", "1000")
    [task] = cluster.serving("sleeper", 1)
    assert "A=b" in engine.inspect_container(task["handle"])["Config"]["Env"]
    missing = cluster.cube(
        "run", "--image", "no-such-image:1", "--name", "ghost", "--timeout", "8s", code=None
    )
    assert missing.returncode in (1, 3, 8)
    assert "image" in missing.stderr


@pytest.mark.variation
def test_update_leaves_the_old_container_running_until_the_new_image_is_pulled(
    docker_cluster: TestCluster, engine: docker.APIClient, book_image: str, tmp_path: Path
) -> None:
    cluster = docker_cluster
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))

    def file(image: str) -> str:
        service = {"image": image, "init": True, "command": "sleep 1000"}
        service |= {"x-cube": {"update": {"min_healthy": "1s"}}}
        path = tmp_path / "compose.yaml"
        path.write_text(json.dumps({"name": "shop", "services": {"web": service}}))
        return str(path)

    cluster.cube("run", file("busybox"))
    [old] = cluster.serving("shop", 1)
    with socket.create_server(("127.0.0.1", 0)) as silent_registry:
        slow = f"127.0.0.1:{silent_registry.getsockname()[1]}/web:2"
        cluster.cube("run", "--detach", file(slow))
        assert f"pulling {slow}" in cluster.cube("why", "shop", code=None).stdout
        unreachable = f"127.0.0.1:{free_port()}/web:3"
        failed = cluster.cube("run", file(unreachable), code=1)
    assert "rolled back to v1" in failed.stderr
    assert f"cannot pull {unreachable}" in failed.stderr
    assert [task["id"] for task in cluster.serving("shop", 1)] == [old["id"]]
    assert is_running(engine, old["handle"])
    cluster.cube("run", file(book_image))
    assert not is_running(engine, old["handle"])


@pytest.mark.variation
def test_drain_leaves_the_container_running_while_no_other_node_has_its_image(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster, image = docker_cluster, f"cube-test-drain-{free_port()}"
    cluster.form(2)
    wait_for("every node's engine answers", lambda: docker_ready(cluster))
    service = {"image": image, "init": True, "command": "sleep 1000", "pull_policy": "never"}
    service |= {"x-cube": {"update": {"min_healthy": "0s"}}}
    path = tmp_path / "compose.yaml"
    path.write_text(json.dumps({"name": "shop", "services": {"web": service}}))
    container = engine.create_container("busybox:latest")
    made = engine.commit(container["Id"], repository=image)["Id"]
    engine.remove_container(container["Id"])
    engine.tag(made, image, "kept")
    try:
        cluster.cube("run", str(path))
        [first] = cluster.serving("shop", 1)
        cluster.cube("node", "drain", first["node_name"])
        cluster.cube("node", "undrain", first["node_name"])
        [second] = cluster.serving("shop", 1)
        assert second["node_name"] != first["node_name"]
        engine.remove_image(f"{image}:latest")
        cluster.cube("node", "drain", "--detach", second["node_name"])
        wait_for(
            "the missing image is reported",
            lambda: "is not on this node" in cluster.cube("why", "shop", code=None).stdout,
        )
        assert [task["id"] for task in cluster.serving("shop", 1)] == [second["id"]]
        assert is_running(engine, second["handle"])
    finally:
        cluster.cube("rm", "shop", "--yes", code=None)
        with contextlib.suppress(docker.errors.APIError):
            engine.remove_image(made, force=True)


@pytest.fixture
def book_image(engine: docker.APIClient) -> Iterator[str]:
    """Yield an image that starts a web server by default.

    The example tasks from the book "Build an Orchestrator in Go" do not set a command.
    """
    container = engine.create_container("busybox:latest")
    engine.commit(
        container["Id"],
        repository="cube-test-book",
        tag="1",
        changes='CMD ["httpd", "-f", "-p", "7777", "-h", "/etc"]',
    )
    engine.remove_container(container["Id"])
    yield "cube-test-book:1"
    engine.remove_image("cube-test-book:1", force=True)


def call(node: Node, method: str, path: str, body: Json | None = None) -> tuple[int, bytes]:
    data = None if body is None else json.dumps(body)
    headers = {"Content-Type": "application/json"} if data else {}
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.http)) as connection:
        connection.request(method, path, data, headers)
        answer = connection.getresponse()
        return answer.status, answer.read()


def test_task_file_and_api_from_the_go_orchestrator_book_still_work(
    book_image: str, docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    cluster.form(1)
    node = cluster.nodes[0]
    wait_for("the engine answers", lambda: docker_ready(cluster))
    port = free_port()
    task = {
        "ID": "266592cd-960d-4091-981c-8c25c44b1018",
        "State": 2,
        "Task": {
            "ID": "266592cd-960d-4091-981c-8c25c44b1018", "Name": "test-chapter-9.1",
            "Image": book_image, "Cpu": 0.1, "Memory": 16 << 20, "Disk": 1 << 20,
            "ExposedPorts": {"7777/tcp": {}}, "PortBindings": {"7777/tcp": str(port)},
            "RestartPolicy": "always", "HealthCheck": "/hostname",
        },
    }  # fmt: skip
    file = tmp_path / "task.json"
    file.write_text(json.dumps(task))
    cluster.cube("run", "-f", str(file))

    def book_task() -> Json:
        items: list[Json] = json.loads(call(node, "GET", "/tasks")[1])
        return next(item for item in items if item["ID"] == task["ID"])

    wait_for("it runs", lambda: book_task()["State"] == 2)
    assert wait_for_response(f"http://127.0.0.1:{port}/hostname")
    assert call(node, "POST", "/tasks", task)[0] == 201
    for path in ("/nodes", "/stats"):
        assert call(node, "GET", path)[0] == 200
    assert "test-chapter" in cluster.cube("status").stdout
    assert "n1" in cluster.cube("node").stdout
    assert call(node, "DELETE", f"/tasks/{task['ID']}")[0] == 204
    wait_for("it has ended", lambda: cluster.tasks() == [])


@pytest.mark.variation
def test_node_gc_removes_only_images_pulled_by_cube(
    tmp_path: Path, engine: docker.APIClient
) -> None:
    """The agent that pulled the image is restarted, and an operator then requests the cleanup
    through another node. The cleanup also removes the output of process tasks that were deleted
    while the agent was down.
    """
    environment = {"CUBE_DRIVERS_DOCKER_HOST": engine_for_tests(), "CUBE_GC_IMAGE_UNUSED_FOR": "0s"}
    cluster = TestCluster(tmp_path, environment, is_secure=True)
    with registry() as store:
        pulled, pulled_manually = (f"{store.address}/app:{tag}" for tag in ("1", "2"))
        for tag in ("1", "2"):
            store.push("app", tag, tag)
        engine.pull(pulled_manually)
        try:
            cluster.form(3)  # Any one node can be killed without the cluster losing quorum.
            wait_for("every node's engine answers", lambda: docker_ready(cluster))
            for name, image in (("one", pulled), ("two", pulled_manually)):
                cluster.run("--image", image, "--name", name, "--", "sleep", "1000")
            [task] = cluster.serving("one", 1)
            owner = next(node for node in cluster.nodes if node.name == task["node_name"])
            other = next(node for node in cluster.nodes if node is not owner)
            cluster.run("--name", "left", "--count", "4", "--", "sleep", "1000")
            here = [
                item["id"] for item in cluster.serving("left", 4) if item["node_name"] == owner.name
            ]
            assert here
            cluster.cube("stop", "left", at=other)
            assert "removed" not in cluster.cube("node", "gc", at=other).stdout
            owner.kill()
            cluster.cube("rm", "left", "--yes", at=other)
            cluster.start(owner)
            wait_for("the killed node is ready again", owner.is_ready)
            for name in ("one", "two"):
                cluster.cube("rm", name, "--yes", at=other)

            def removable() -> tuple[list[str], list[str]]:
                plan = cluster.cube_json("node", "gc", owner.name, "--plan", at=other)
                images = [item["names"][0] for item in plan["images"] if not item["keep"]]
                outputs = [item["task_id"] for item in plan["outputs"] if not item["keep"]]
                return images, outputs

            def left() -> list[str]:
                """Return the ids of the tasks whose directories still exist."""
                return sorted(id_ for id_ in here if (owner.directory / "tasks" / id_).exists())

            # On timeout, let the assertion below fail instead, because it shows a diff.
            with contextlib.suppress(AssertionError):
                wait_for(
                    "nothing uses the image any more", lambda: removable() == ([pulled], left())
                )
            assert removable() == ([pulled], left())
            outputs = left()
            done = cluster.cube("node", "gc", at=other).stdout
            owner_lines = [line for line in done.splitlines() if line.startswith(owner.name)]
            assert sorted(line.split()[2] for line in owner_lines) == ["image"] + ["output"] * len(
                outputs
            )
            assert "removed image" not in done.replace(f"{owner.name}  removed image {pulled}", "")
            for task_id in here:
                assert not (owner.directory / "tasks" / task_id).exists()
            assert engine.images(pulled) == []
            assert len(engine.images(pulled_manually)) == 1
        finally:
            cluster.stop()
            for image in (pulled, pulled_manually):
                with contextlib.suppress(docker.errors.NotFound):
                    engine.remove_image(image)
