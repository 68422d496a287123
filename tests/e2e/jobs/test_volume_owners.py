"""Tests that real agents neither copy nor delete a volume for a job that could not mount it."""

import secrets
from pathlib import Path

import docker
import pytest

from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = [pytest.mark.needs("rsync", "restic"), pytest.mark.e2e, pytest.mark.docker]

JOB = """
name = "thief"
type = "service"
[groups.g]
image = "busybox"
command = ["sleep", "600"]
mounts = [{{ type = "volume", source = "{volume}", target = "/data" }}]
"""


def test_volume_that_the_cluster_did_not_create_is_neither_moved_nor_backed_up(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster, volume = docker_cluster, f"payroll-{secrets.token_hex(4)}"
    form_cluster(cluster, 2)
    (tmp_path / "repository").mkdir()
    cluster.cube("cluster", "settings", f"volume_repository={tmp_path / 'repository'}")
    engine.create_volume(volume)
    (cluster.directory / "thief.toml").write_text(JOB.format(volume=volume))
    cluster.cube("run", "thief.toml", "--detach", code=None)
    [found] = wait_for("it is placed", lambda: cluster.nodes[0].get("/v1/volumes")["items"])
    cluster.cube("stop", "thief")
    target = "n2" if found["node_name"] == "n1" else "n1"
    for command in (("move", volume, target), ("backup", volume)):
        done = cluster.cube("volume", *command, code=None)
        assert "was not created by this cluster" in done.stderr
        assert done.returncode != 0
    assert volume in cluster.cube("volume", "ls").stdout
    cluster.stop()
    engine.remove_volume(volume)


def test_preview_gives_way_and_cannot_delete_an_older_volume(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    cluster = docker_cluster
    cluster.is_secure = True
    form_cluster(cluster, 2)
    cluster.cube("app", "grant", "pr", "previews=pr-*.example.com", "registry=local")
    token = cluster.cube_json("token", "create", "--role", "deployer", "--app", "pr")["token"]
    node = cluster.nodes[0].get("/v1/nodes/n2")

    def deploy(name: str, *options: str, memory_bytes: int = 1 << 26) -> None:
        text = JOB.format(volume=f"{name}_data").replace("thief", name)
        text += f"""stop_timeout = "1s"
        resources = {{memory = "{memory_bytes >> 20}MiB"}}
        placement.constraints = [{{attribute = "node.name", value = "n2"}}]
        """
        (cluster.directory / "job.toml").write_text(text)
        cluster.cube("run", "job.toml", *options)

    deploy("pr-1", "--token", token, memory_bytes=node["capacity"]["memory"])
    deploy("shop")
    labels = engine.inspect_volume("shop_data")["Labels"]
    engine.create_volume("pr-2_data", labels=labels)
    deploy("pr-2", "--token", token, "--detach")
    wait_for("it is placed", lambda: "pr-2_data" in cluster.cube("volume", "ls").stdout)
    for name in ("pr-1", "pr-2"):  # through n1, which passes the deletion on
        cluster.cube("rm", name, "--purge", "--yes", "--token", token)
    cluster.cube("rm", "shop", "--purge", "--yes")
    names = {volume["Name"] for volume in engine.volumes()["Volumes"]}
    assert names & {"pr-1_data", "pr-2_data", "shop_data"} == {"pr-2_data"}
    engine.remove_volume("pr-2_data")
