from __future__ import annotations

import pytest

from tests.contract.driver_cases import DriverContract
from tests.contract.file_cases import FileContract
from tests.contract.session_cases import SessionContract

pytestmark = pytest.mark.docker


class TestDockerDriverContract(DriverContract, SessionContract):
    """The driver and session contracts, run against the Docker rig from conftest.py."""


class TestDockerFiles(FileContract):
    """The secrets and configs contract, run against the Docker rig from conftest.py."""
