"""Tests that tell one short story each on the year's project, with no random events."""

from __future__ import annotations

import asyncio
import multiprocessing
import random
from concurrent.futures import ProcessPoolExecutor

from tests.simulation.scenario import form
from tests.simulation.year.project import Project
from tests.simulation.year.scenario import CHANGE_S, Year, play_story


class UndoWithoutTheLine(Year):
    """The restore sets aside a database that waits for its standby, which is gone by the undo."""

    async def live(self, rng: random.Random, _months: int) -> None:
        await form(self._cluster)
        await self._team.set_up(Project(has_dumps=True))
        await self._recover()
        await self._team.cube("volume backup shop")
        for action in self._team.restore_the_project, self._team.remove_the_line:
            await action(await self._observer.deployed())
            await self._recover()
        await asyncio.sleep(CHANGE_S)  # Cube stops watching the database
        assert (await self._team.cube("volume undo shop")).code == 0
        await asyncio.sleep(
            CHANGE_S
        )  # the writes from before the undo must not count as signs of life
        await self._recover()


def failure_of(story: type[Year]) -> str:
    return play_story(story, seed=1, months=0).failure


def test_database_with_several_volumes_commits_after_an_undo_without_the_line() -> None:
    # The simulation replaces the clocks and the standard streams of its process.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        assert process.submit(failure_of, UndoWithoutTheLine).result() == ""
