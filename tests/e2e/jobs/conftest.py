import subprocess
from collections.abc import Iterator

import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.deploys import Project
from tests.support.projects.docker_walkthroughs import docker_ready


@pytest.fixture
def project(docker_cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    monkeypatch.setenv("DOCKER_HOST", engine_for_tests())
    docker_cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(docker_cluster))
    made = Project(docker_cluster)
    yield made
    for name in (f"{made.name}-staging", made.name):
        made.cube("rm", "--purge", "--yes", name, code=None)
    subprocess.run(["docker", "image", "rm", f"acme/{made.name}"], capture_output=True, check=False)
