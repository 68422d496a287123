"""Tests for moving the volumes of real databases under load.

scripts/campaigns/volumes runs the same scenario with many more faults.
"""

import gc

import pytest

from tests.faults.data.databases import DATABASES
from tests.faults.data.moves import Fault, bank

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1200)]


# The Docker library leaks a socket whenever it cannot connect, as here after a host has crashed.
@pytest.mark.variation
@pytest.mark.filterwarnings("ignore:unclosed <socket.socket:ResourceWarning")
def test_postgres_loses_no_commit_when_a_host_fails_during_a_move() -> None:
    with bank(DATABASES["postgres"]) as running:
        assert running.move()
        running.move(Fault("target", "holding"))
        running.move(Fault("source", "holding", is_crash=True))
    gc.collect()  # collect the leaked sockets now, so that no later test reports them
