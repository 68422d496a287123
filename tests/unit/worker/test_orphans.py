"""Tests for stopping the tasks of removed nodes, after each removal and periodically."""

import asyncio
import logging
from collections.abc import Set

import msgspec
import pytest

from cube.model.errors import DriverFailed
from cube.model.ids import NodeId
from cube.worker.orphans import POLL_INTERVAL_S, Orphans
from tests.support.builders import Machine
from tests.support.virtual_time import run_virtual

ME, ONE, OTHER = NodeId("me"), NodeId("one"), NodeId("other")


async def remove(machine: Machine, *removed: NodeId) -> None:
    """Publish a new state that adds the given nodes to the set of removed nodes."""
    trust, index = machine.state.trust, machine.state.index + 1
    if removed:
        nodes = dict.fromkeys((*trust.removed_nodes, *removed), 0)
        trust = msgspec.structs.replace(trust, removed_nodes=nodes)
    machine.state = msgspec.structs.replace(machine.state, index=index, trust=trust)
    machine.wake()
    await asyncio.sleep(0.01)


class Recorder:
    def __init__(self) -> None:
        self.asked: list[set[NodeId]] = []
        self.is_down = False

    async def reap(self, removed: Set[NodeId]) -> int:
        self.asked.append(set(removed))
        if self.is_down:
            raise DriverFailed("engine_down", "x", transient=True)
        return 1


def test_tasks_of_removed_nodes_are_stopped_after_each_removal_and_periodically(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "cube.worker.orphans")

    async def main() -> None:
        machine, engine, host = Machine(), Recorder(), Recorder()
        engine.is_down = True  # A failing driver must not block the other driver or stop the loop.
        orphans = Orphans(machine, ME, {"docker": engine, "process": host})
        task = asyncio.create_task(orphans.run())
        await remove(machine)
        await remove(machine, ME)
        assert host.asked == [], "nobody but this node was removed"
        await remove(machine, ONE)
        await remove(machine)
        await remove(machine, OTHER)
        await remove(machine)
        assert host.asked == engine.asked == [{ONE}, {ONE, OTHER}]
        await asyncio.sleep(2.5 * POLL_INTERVAL_S)
        assert host.asked[2:] == engine.asked[2:] == [{ONE, OTHER}] * 2
        task.cancel()
        messages = [record.getMessage() for record in caplog.records]
        assert sum(line.startswith("orphans_left driver=docker") for line in messages) == 1
        assert sum(line == "orphans_ended driver=process count=1" for line in messages) == 4

    run_virtual(main())
