"""Tests that an unavailable engine is logged once rather than every second."""

import asyncio
import logging

import pytest

from tests.fakes.worker_world import World
from tests.support.virtual_time import run_virtual


def test_missing_engine_is_logged_once_and_a_later_outage_is_logged_as_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "cube.worker.worker_loop")

    def logged() -> list[tuple[str, str]]:
        found = [(r.levelname, r.getMessage().split()[0]) for r in caplog.records]
        caplog.clear()
        return [line for line in found if line[1].startswith("recover")]

    async def main() -> None:
        world = World()
        world.host.engine_down = True
        async with world:
            await asyncio.sleep(600)
            assert logged() == [("INFO", "recover_failed")]
            world.host.engine_down = False
            await asyncio.sleep(600)
            assert logged() == [("INFO", "recovered"), ("INFO", "recover_restored")]
            world.host.engine_down = True
            await asyncio.sleep(600)
            assert logged() == [("WARNING", "recover_failed")]

    run_virtual(main())
