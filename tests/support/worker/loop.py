"""Helpers for unit/worker/test_worker_loop.py, which other tests use too."""

from collections.abc import Callable
from typing import Any

from cube.model.ids import ClusterId, NodeId
from tests.fakes.driver import FakeDriver, FakeHost
from tests.fakes.worker_world import World
from tests.support.virtual_time import VirtualClock, run_virtual


def in_world(scenario: Callable[[World], Any]) -> None:
    async def main() -> None:
        async with World() as world:
            await scenario(world)

    run_virtual(main())


def make_driver(cls: type[FakeDriver] = FakeDriver) -> FakeDriver:
    return cls(ClusterId("c"), NodeId("n"), FakeHost(), VirtualClock())
