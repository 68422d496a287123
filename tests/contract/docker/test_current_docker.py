"""The Docker driver's contract on a current engine with the containerd image store."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.contract.data_cases import DataContract
from tests.contract.driver_cases import DriverContract
from tests.contract.file_cases import FileContract
from tests.contract.private_engine import current_docker, has_containerd_store, private_engine
from tests.contract.session_cases import SessionContract

pytestmark = pytest.mark.docker


@pytest.fixture(scope="module")
def docker_host() -> Iterator[str]:
    with current_docker(), private_engine("--net", "bridge") as engine:
        assert has_containerd_store(engine.host)
        yield engine.host


class TestCurrentDockerDriver(DriverContract, SessionContract):
    pass


class TestCurrentDockerFiles(FileContract):
    pass


class TestCurrentDockerData(DataContract):
    pass
