"""Tests that task data survives the redeployment of a compose file and the removal of a node."""

import io
from pathlib import Path

import docker
import pytest

from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready
from tests.support.projects.kept_data import DOCKERFILE, IMAGE, SERVICE, write

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

SITE = f"""
name: site
services:
  app:
    image: {IMAGE}{SERVICE}
    volumes: ["./html:/html", "./settings.ini:/etc/settings.ini"]
    secrets: [password]
secrets: {{ password: {{ file: ./password }} }}
"""
DATABASE = f"""
name: kept
services:
  db:
    image: busybox{SERVICE}
    volumes: ["data:/data"]
volumes: {{ data: }}
"""


def test_redeploying_applies_local_file_edits_and_keeps_files_written_by_the_task(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster, site = docker_cluster, tmp_path / "site"
    list(engine.build(fileobj=io.BytesIO(DOCKERFILE), tag=IMAGE, rm=True, network_mode="none"))
    pages = {f"html/{name}": "first" for name in ("edited", "deleted", "sub/written")}
    write(site, {"compose.yaml": SITE, "password": "secret", "settings.ini": "first", **pages})
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))

    def deploy(*options: str, code: int = 0) -> str:
        return cluster.cube("run", *options, str(site / "compose.yaml"), code=code).stderr

    def shell(script: str) -> str:
        return cluster.cube("exec", "site.app.0", "--", "sh", "-ec", script).stdout

    deploy()
    assert shell("id -u; cat /run/secrets/password") == "1234\nsecret"
    shell("for file in /html/upload /html/sub/written /etc/settings.ini; do echo task >$file; done")

    write(site, {"html/edited": "second", "html/new/page": "second"})
    (site / "html" / "deleted").unlink()
    assert "would lose 1 file ('deleted')" in deploy(code=2)  # there is no Git repository
    deploy("--yes")
    assert shell("cd /html; cat edited new/page upload sub/written; test ! -e deleted") == (
        "secondsecondtask\ntask\n"
    )
    assert shell("cat /etc/settings.ini") == "task\n"

    write(site, {"html/sub/written": "second", "html/upload": "second", "settings.ini": "second"})
    refusal = deploy(code=2)
    for name in ("html/sub/written", "html/upload", "settings.ini"):
        assert f"{name} has changed both locally and in site.app.0" in refusal
    assert shell("cat /html/sub/written") == "task\n"
    deploy("--yes")
    assert shell("cat /html/sub/written /etc/settings.ini") == "secondsecond"
    saved = shell("ls /html/sub/written.cube-saved-*").strip()
    cluster.cube("cp", f"site.app.0:{saved}", str(tmp_path / "saved"))
    assert (tmp_path / "saved").read_text() == "task\n"

    for target in ("site.app.0:/html/edited", "site.app.0:/html"):
        cluster.cube("cp", str(site / "html" / "edited"), target, code=2)
    cluster.cube("cp", "--yes", str(tmp_path / "saved"), "site.app.0:/html/edited")
    assert shell("cat /html/edited") == "task\n"


@pytest.mark.variation
def test_database_waits_for_volume_recovery_after_its_node_is_removed(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    write(tmp_path, {"compose.yaml": DATABASE})
    cluster.form(3)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    cluster.cube("run", "compose.yaml")
    cluster.cube("exec", "kept.db.0", "--", "sh", "-c", "echo rows >/data/table")
    [task] = cluster.tasks("kept")
    home = next(node for node in cluster.nodes if node.name == task["node_name"])
    home.kill()
    survivor = cluster.running()[0]
    wait_for("the node is down", lambda: survivor.get(f"/v1/nodes/{home.name}")["status"] == "down")

    cluster.cube("node", "rm", home.name, code=2)
    wait_for(
        "it is removed",
        lambda: not cluster.cube("node", "rm", "-y", home.name, code=None).returncode,
    )
    cluster.voters(1)  # the node that stops voting is briefly without a leader
    for command in (("why", "kept"), ("status", "kept")):
        assert f"volume kept_data was lost with node {home.name}" in cluster.cube(*command).stdout
    status = cluster.cube("status")
    assert "job kept lost kept_data" in status.stdout + status.stderr
    assert [task["node_id"] for task in cluster.tasks("kept")] == [None]

    # The nodes share a Docker Engine, so the surviving node already has the data. This simulates a
    # manual restore.
    cluster.cube("volume", "recover", "kept_data", "--node", survivor.name)
    assert cluster.serving("kept", 1)[0]["node_name"] == survivor.name
    assert cluster.cube("exec", "kept.db.0", "--", "cat", "/data/table").stdout == "rows\n"
