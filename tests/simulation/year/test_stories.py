"""Tests that tell one short story each on the year's project, with no random events."""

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


class UndoOfAnUpgradeAfterScalingUp(Year):
    """The undo returns to the version from before the upgrade, which has one worker fewer."""

    async def live(self, rng: random.Random, _months: int) -> None:
        await form(self._cluster)
        await self._team.set_up(Project())
        await self._recover()
        for action in self._team.upgrade_postgres, self._team.scale_the_workers:
            await action(await self._observer.deployed())
            await self._recover()
        result = await self._team.cube("volume undo shop_tables")
        assert result.code == 0, result.output


def _play(story: type[Year]) -> str:
    return play_story(story, seed=1, months=0).failure


def failure_of(story: type[Year]) -> str:
    # The simulation replaces the clocks and the standard streams of its process.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(_play, story).result()


def test_database_with_several_volumes_commits_after_an_undo_without_the_line() -> None:
    assert failure_of(UndoWithoutTheLine) == ""


def test_undo_does_not_wait_for_a_task_that_the_older_version_lacks() -> None:
    assert failure_of(UndoOfAnUpgradeAfterScalingUp) == ""
