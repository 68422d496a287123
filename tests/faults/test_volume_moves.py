"""Tests that move real databases under load. scripts/campaigns/volumes tries many more faults."""

from __future__ import annotations

import pytest

from tests.faults.databases import DATABASES
from tests.faults.moves import Fault, bank

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1200)]


def test_postgres_loses_no_commit_when_a_host_fails_during_a_move() -> None:
    with bank(DATABASES["postgres"]) as running:
        assert running.move()
        running.move(Fault("target", "holding"))
        running.move(Fault("source", "holding", is_crash=True))
