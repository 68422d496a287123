"""Fixtures shared by the contract tests of the Docker driver."""

from collections.abc import AsyncIterator

import pytest

from tests.contract.docker_rig import DockerRig, engine_for_tests


@pytest.fixture(scope="module")
def docker_host() -> str:
    """Return the address of a Docker engine that has the test image, or skip the test."""
    return engine_for_tests()


@pytest.fixture
async def rig(docker_host: str) -> AsyncIterator[DockerRig]:
    """Yield a test harness for the Docker driver with its own cluster id, then clean up."""
    rig = DockerRig(docker_host)
    await rig.open()
    yield rig
    await rig.close()
