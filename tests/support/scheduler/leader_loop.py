"""Helpers for unit/manager/test_leader_loop.py, which other tests use too."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from cube.model.ids import NodeId
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.fakes.log_node import Leader
from tests.support.virtual_time import run_virtual

ME = NodeId("id-n1")


def run_with_leader(
    test: Callable[[Leader], Coroutine[Any, Any, None]], log_type: type[FakeLog] = FakeLog
) -> None:
    """Run `test` in virtual time against a leader with a running loop."""

    async def main() -> None:
        leader = Leader(FakeLogCluster(), log_type=log_type)
        await leader.log.start()
        running = asyncio.create_task(leader.loop.run())
        try:
            await test(leader)
            assert not running.done(), running
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())
