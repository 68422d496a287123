"""Tests that real agents remove the lock of a host that has died, and of a cluster that has."""

import signal
from pathlib import Path

import docker
import pytest

from tests.e2e.harness import ROOT, TestCluster, wait_for
from tests.support.command_line import cube_alone
from tests.support.projects.names_on_one_engine import form_cluster
from tests.support.restic_locks import hanging_script
from tests.support.servers.s3 import PASSWORD

pytestmark = [pytest.mark.needs("restic"), pytest.mark.e2e, pytest.mark.docker]

WAIT_S = 240.0
# A sitecustomize.py with which a node hangs with the exclusive lock after it has saved the state.
# It then creates a file that is named after its process id.
HANGING = f"""
import os, pathlib
from cube.volumes.adapters.restic_cluster import ResticArchive

async def forget_old(self, part, cluster_id):
    def on_line(line):
        if line == b"hanging":
            pathlib.Path(__file__).with_name(f"holder.{{os.getpid()}}").touch()

    await self._restic().run("forget", script={hanging_script(is_exclusive=True)!r}, on_line=on_line)

ResticArchive.forget_old = forget_old
"""


@pytest.mark.variation
def test_backups_go_on_after_a_host_and_then_the_cluster_die_with_the_exclusive_lock(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster, repository, password = docker_cluster, tmp_path / "repository", tmp_path / "password"
    (tmp_path / "sitecustomize.py").write_text(HANGING)
    cluster.environment["PYTHONPATH"] = f"{tmp_path}:{ROOT}"
    form_cluster(cluster, 3)
    repository.mkdir()
    password.write_text(PASSWORD)
    cluster.cube("secret", "set", "backup/password", str(password))
    cluster.cube("cluster", "settings", f"volume_repository={repository}")

    def holders() -> list[int]:
        return [int(path.suffix[1:]) for path in tmp_path.glob("holder.*")]

    def leased_containers() -> list[str]:
        return [found["Id"] for found in engine.containers(filters={"name": "cube-tool-.*-leased"})]

    # A frozen agent neither renews the lease nor closes its connection to the container.
    [pid] = wait_for("a node holds the lock", holders, WAIT_S)
    [lock], [container] = list(repository.glob("locks/*")), leased_containers()
    [frozen] = [node for node in cluster.nodes if node.pid == pid]
    frozen.signal(signal.SIGSTOP)
    try:
        wait_for("its lock is removed", lambda: not lock.exists(), WAIT_S)
        assert container not in leased_containers()
        wait_for("another node has saved the state", lambda: len(holders()) == 2, WAIT_S)
    finally:
        for node in cluster.nodes:
            node.kill()
    wait_for("restic has ended", lambda: not leased_containers())

    [lock], snapshots = list(repository.glob("locks/*")), set(repository.glob("snapshots/*"))
    rebuilt = cluster.add("rebuilt")
    done = cube_alone(
        *("cluster", "restore", "--repository", repository, "--password-file", password),
        *("--data-dir", rebuilt.directory, "--raft", str(rebuilt.raft), "--insecure"),
        DOCKER_HOST=cluster.environment["CUBE_DRIVERS_DOCKER_HOST"],
    )
    assert done.code == 0, done.err
    cluster.wait_ready(cluster.start(rebuilt))
    assert lock.exists()
    cluster.cube("cluster", "settings", "volume_backups=on", at=rebuilt)
    wait_for("it saves its state", lambda: set(repository.glob("snapshots/*")) - snapshots, WAIT_S)
    assert not lock.exists()
    cluster.stop()
