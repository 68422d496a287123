"""Tests that run compose files, including the bundled example, on a real Docker Engine."""

import contextlib
from pathlib import Path

import docker
import pytest

from tests.e2e.harness import EXAMPLES, TestCluster, wait_for, wait_for_response
from tests.support.projects.docker_walkthroughs import address, docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

VOLUME = "blog_blog-db"
COMPOSE = str(EXAMPLES / "compose.yaml")


@pytest.mark.variation
def test_compose_file_runs_and_converts_to_an_equivalent_job_file(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    cluster = docker_cluster
    with contextlib.suppress(docker.errors.NotFound):
        engine.remove_volume(VOLUME)  # Remove any volume left over from an earlier cluster.
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    done = cluster.cube("run", "--detach", COMPOSE)
    assert "blog v1 submitted" in done.stderr
    db, *webs = sorted(cluster.serving("blog", 3), key=lambda task: str(task["name"]))
    assert db["health"] == "healthy", "compose's healthcheck is a check of Cube"
    assert all(web["created_at"] >= db["started_at"] for web in webs)
    for web in webs:
        assert wait_for_response(address(web, "8080") + "/hostname")
        container = engine.inspect_container(web["handle"])
        assert "GREETING=hello" in container["Config"]["Env"]
    (mount,) = engine.inspect_container(db["handle"])["Mounts"]
    assert (mount["Name"], mount["Destination"]) == (VOLUME, "/data")
    converted = cluster.cube("job", "convert", COMPOSE).stdout
    again = cluster.cube("run", "--detach", "-", stdin=converted.encode())
    assert "blog v1 is unchanged" in again.stderr

    # A volume is removed only on request, and only when no replica of a job owns it.
    assert "belongs to blog.db.0" in cluster.cube("volume", "rm", VOLUME, code=5).stderr
    cluster.cube("rm", "--yes", "blog")

    def removed() -> bool:
        return cluster.cube("volume", "rm", "--yes", VOLUME, code=None).returncode == 0

    assert VOLUME in cluster.cube("volume", "ls").stdout
    wait_for("the volume is removed once its containers are", removed)
    with pytest.raises(docker.errors.NotFound):
        engine.inspect_volume(VOLUME)


WITH_LOCAL_FILES = """
name: beside
services:
  app:
    image: busybox
    command: ["sh", "-c", "date >> /data/starts; sleep 1000"]
    stop_grace_period: 0s
    volumes: ["./data:/data", "./conf.d:/etc/init.d:ro", "./run.sh:/run.sh"]
    configs: [{ source: settings, target: /etc/settings.yaml }]
    secrets: [password]
    healthcheck:
      test: ["CMD-SHELL", "/run.sh && grep -q one /etc/settings.yaml && grep -q two /run/secrets/password"]
      interval: 1s
configs: { settings: { file: ./settings.yaml } }
secrets: { password: { file: ./password } }
"""


@pytest.mark.promise("P5")
def test_only_files_within_the_project_reach_the_container(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster = docker_cluster
    with contextlib.suppress(docker.errors.NotFound):
        engine.remove_volume("beside.data")
    project = tmp_path / "project"
    (project / "conf.d" / "sub").mkdir(parents=True)
    (project / "compose.yaml").write_text(WITH_LOCAL_FILES)
    (project / "settings.yaml").write_text("one")
    (project / "password").write_text("two")
    (project / "conf.d" / "sub" / "own").write_text("own")
    (project / "run.sh").write_text(
        "#!/bin/sh\n[ $(ls /etc/init.d) = sub ] && grep -q own /etc/init.d/sub/own\n"
    )
    (project / "run.sh").chmod(0o755)
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    file = str(project / "compose.yaml")
    cluster.run(file)
    (first,) = cluster.serving("beside", 1)

    (project / "settings.yaml").write_text("one again")
    assert "stored config beside_settings v2" in cluster.cube("run", file).stderr
    (second,) = cluster.serving("beside", 1)
    assert second["id"] != first["id"]
    starts = cluster.cube("exec", "beside.app.0", "--", "wc", "-l", "/data/starts").stdout
    assert starts.split()[0] == "2", "the next version finds what the first one wrote"
    assert not (project / "data").exists()

    (tmp_path / "private").write_text("three")
    (project / "password").unlink()
    (project / "password").symlink_to("../private")
    assert "refusing to read" in cluster.cube("run", file, code=2).stderr

    (project / "compose.yaml").write_text(BIND)
    refused = cluster.cube("run", "--timeout", "20s", file, code=3).stderr
    assert 'allow = ["bind"]' in refused, "what a node's operator has to write is told"


BIND = """
name: bound
services: { app: { image: busybox, command: ["sleep", "1000"], volumes: ["/srv/nothing-is-here:/data"] } }
"""
SHARED = """
name: together
services:
  writer:
    image: busybox
    command: ["sh", "-c", "echo here > /data/file; touch /host/made; sleep 1000"]
    stop_grace_period: 0s
    volumes: ["data:/data", "%s/new:/host"]
  reader:
    image: busybox
    command: ["sleep", "1000"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    healthcheck: { test: ["CMD", "grep", "-q", "here", "/data/file"], interval: 1s, retries: 10 }
volumes: { data: {} }
"""


@pytest.mark.variation
def test_services_sharing_a_volume_run_on_the_same_node(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    with contextlib.suppress(docker.errors.NotFound):
        engine.remove_volume("together_data")
    cluster = docker_cluster
    cluster.environment["CUBE_DRIVERS_DOCKER_ALLOW"] = "bind"
    cluster.form(3)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    file = tmp_path / "compose.yaml"
    file.write_text(SHARED % tmp_path)
    cluster.run(str(file))
    before = cluster.serving("together", 2)
    (node,) = {str(task["node_name"]) for task in before}
    assert (tmp_path / "new" / "made").exists(), "the directory is made on the node"

    file.write_text(
        (SHARED % tmp_path).replace('"1000"', '"2000"').replace("sleep 1000", "sleep 2000")
    )
    cluster.cube("run", str(file))
    after = cluster.serving("together", 2)
    assert {task["node_name"] for task in after} == {node}
    assert not {task["id"] for task in after} & {task["id"] for task in before}


PURGED = """
name: purged
services:
  app:
    image: busybox
    command: ["sleep", "1000"]
    stop_grace_period: 1s
    volumes: ["data:/data", "purged_external:/external"]
    secrets: [password]
volumes: { data: {}, purged_external: { external: true } }
secrets: { password: { file: ./password } }
"""


def test_purge_of_a_running_job_deletes_its_volume_and_secret(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster = docker_cluster
    (tmp_path / "compose.yaml").write_text(PURGED)
    (tmp_path / "password").write_text("two")
    cluster.form(2)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    engine.create_volume("purged_external")
    cluster.run("--yes", str(tmp_path / "compose.yaml"))
    cluster.serving("purged", 1)
    assert "secret purged_password" in cluster.cube("rm", "purged", "--purge", code=2).stderr
    assert "deleted volume purged_data" in cluster.cube("rm", "purged", "--purge", "-y").stderr
    with pytest.raises(docker.errors.NotFound):
        engine.inspect_volume("purged_data")
    assert "purged" not in cluster.cube("secret", "ls").stdout
    engine.remove_volume("purged_external")  # raises NotFound if the purge has deleted it
