import pytest

from tests.contract.data_cases import DataContract
from tests.contract.driver_cases import DriverContract
from tests.contract.file_cases import FileContract
from tests.contract.session_cases import SessionContract

pytestmark = pytest.mark.docker


class TestDockerDriverContract(DriverContract, SessionContract):
    """The driver and session contract tests, run against the Docker harness from conftest.py."""


class TestDockerFiles(FileContract):
    """The contract tests for secrets and configs, run against the Docker harness from conftest.py."""


class TestDockerData(DataContract):
    """The contract tests for the data that containers keep."""
