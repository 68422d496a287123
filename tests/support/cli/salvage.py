"""Helpers for unit/cli/test_cli_salvage.py, which other tests use too."""

from cube.model.lifecycle import NodeStatus
from cube.model.storage.standbys import AcknowledgeFailover, RecordSalvage
from tests.support.builders import Machine
from tests.support.cli.failover import fail_over, mark
from tests.support.volume_operations import (
    node_id,
)


def abandon_files(world: Machine) -> None:
    fail_over(world)
    world.do(AcknowledgeFailover("first1"))
    mark(world, "n2", NodeStatus.READY)
    world.do(RecordSalvage(node_id(world, "n2"), "data", 3))
