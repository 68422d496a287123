import contextlib
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import TestCluster


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[TestCluster]:
    """Yield an empty cluster whose agents have the Docker driver disabled."""
    test_cluster = TestCluster(tmp_path, {"CUBE_DRIVERS_DOCKER_ENABLED": "off"})
    failures = request.session.testsfailed
    yield test_cluster
    if request.session.testsfailed > failures:
        print(test_cluster.logs())
    test_cluster.stop()


@pytest.fixture
def docker_cluster(tmp_path: Path) -> Iterator[TestCluster]:
    """Yield an empty cluster whose agents share one real Docker engine."""
    host = engine_for_tests()
    test_cluster = TestCluster(tmp_path, {"CUBE_DRIVERS_DOCKER_HOST": host})
    yield test_cluster
    test_cluster.stop()


@pytest.fixture
def engine() -> Iterator[docker.APIClient]:
    """Yield a direct client of the Docker engine that `docker_cluster` uses."""
    with contextlib.closing(docker.APIClient(base_url=engine_for_tests())) as client:
        yield client
