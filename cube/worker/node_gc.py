"""Implement `cube node gc` using the garbage collectors for images and for task output."""

import asyncio
import logging
from collections.abc import Callable

from cube.images.image_gc_loop import ImageGc
from cube.model.cluster import ClusterState
from cube.model.diagnostics.node_gc import Cleaned, ImageVerdict, OutputVerdict, Waste
from cube.model.errors import DriverFailed
from cube.worker.failure_archive import FailureArchive
from cube.worker.output_gc import OutputGc

# maximum time to wait for a cleanup before responding; well below the timeouts of clients and other
# nodes
CLEAN_WAIT_S = 10.0
NOT_YET = "this node is still catching up with its cluster"
REMEMBERED = "the task is still in the cluster's history"

_log = logging.getLogger(__name__)


class GarbageCollector:
    """The node's garbage collector, which runs at most one requested cleanup at a time.

    The agent calls `run`, and the API calls the other methods.
    """

    def __init__(
        self,
        images: ImageGc,
        forgotten: OutputGc,
        state: Callable[[], ClusterState],
        is_caught_up: Callable[[], bool],
        failures: FailureArchive | None = None,
    ) -> None:
        self.images = images
        self._output_gc = forgotten
        self._failures = failures
        self._state = state
        self._is_caught_up = is_caught_up
        self._cleaning: asyncio.Task[None] | None = None
        # This list and the next two collect results since the last response.
        self._removed_images: list[ImageVerdict] = []
        self._removed_outputs: list[OutputVerdict] = []
        self._problems: list[str] = []
        # maps each path to its free space at the time of the last response
        self._free_bytes: dict[str, int] = {}

    async def run(self) -> None:
        """Run the automatic image and output collectors until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.images.run())
            group.create_task(self._output_gc.run())

    # Implementation of ports.node_gc.NodeGc

    async def waste(self) -> Waste:
        problems: list[str] = []
        if not self._is_caught_up():
            return Waste(problems=(NOT_YET,))
        image_verdicts = [
            verdict
            for name in self.images.drivers
            for verdict in await self._images(name, problems)
        ]
        path = ""
        space = None
        wanted_bytes = 0
        for name in self.images.drivers:
            path, space, wanted_bytes = self.images.space(name)
        return Waste(
            images=tuple(image_verdicts),
            outputs=tuple(await self._outputs(problems)),
            failures=None if self._failures is None else self._failures.usage(),
            path=path,
            room=space,
            room_wanted_bytes=wanted_bytes,
            problems=tuple(problems),
        )

    async def clean(self, actor: str) -> Cleaned:
        if not self._is_caught_up():
            return Cleaned(problems=(NOT_YET,))
        if self._cleaning is None or self._cleaning.done():
            _log.info("cleaning_asked actor=%s", actor)
            self._free_bytes = self._measure()
            self._cleaning = asyncio.create_task(self._clean(), name="cleaning")
        await asyncio.wait({self._cleaning}, timeout=CLEAN_WAIT_S)
        if self._cleaning.done():
            self._cleaning.result()  # re-raise any unexpected exception
        images, self._removed_images = self._removed_images, []
        outputs, self._removed_outputs = self._removed_outputs, []
        problems, self._problems = self._problems, []
        before, self._free_bytes = self._free_bytes, self._measure()
        freed_bytes = sum(
            self._free_bytes[path] - before[path] for path in self._free_bytes if path in before
        )
        return Cleaned(
            images=tuple(images),
            outputs=tuple(outputs),
            freed_bytes=max(0, freed_bytes),
            is_more=not self._cleaning.done(),
            problems=tuple(problems),
        )

    def _measure(self) -> dict[str, int]:
        spaces = [self.images.space(name) for name in self.images.drivers]
        return {path: space.free_bytes for path, space, _ in spaces if space is not None}

    async def _clean(self) -> None:
        if self._failures is not None:
            await self._failures.sweep()
        for name in self.images.drivers:
            for verdict in await self._images(name, self._problems):
                if verdict.keep:
                    break  # removable images are sorted first
                try:
                    if await self.images.remove(name, verdict):
                        self._removed_images.append(verdict)
                except DriverFailed as error:
                    self._record_problem(name, error, self._problems)
                    break
        for output in await self._outputs(self._problems):
            if output.keep:
                continue
            try:
                if await self._output_gc.remove(output.driver, output.task_id):
                    self._removed_outputs.append(output)
            except DriverFailed as error:
                self._record_problem(output.driver, error, self._problems)
                break

    async def _images(self, driver: str, problems: list[str]) -> list[ImageVerdict]:
        try:
            return await self.images.verdicts(driver)
        except DriverFailed as error:
            self._record_problem(driver, error, problems)
            return []

    def _record_problem(self, driver: str, error: DriverFailed, problems: list[str]) -> None:
        """Record a driver's failure, unless it has already been recorded.

        Drivers whose engine has never been available are ignored.
        """
        problem = f"{driver}: {error.message}"
        is_there = driver not in self.images.drivers or self.images.is_known(driver)
        if is_there and problem not in problems:
            problems.append(problem)

    async def _outputs(self, problems: list[str]) -> list[OutputVerdict]:
        """Return a verdict for each task's output, stating whether the output can be removed.

        The verdicts are sorted by driver, with removable output first.
        """
        verdicts = []
        for driver in self._output_gc.drivers:
            try:
                kept = await self._output_gc.kept(driver)
            except DriverFailed as error:
                self._record_problem(driver, error, problems)
                continue
            known = self._state().tasks
            for task_id in kept:
                task = known.get(task_id)
                if task is None:
                    verdicts.append(OutputVerdict(driver=driver, task_id=task_id))
                else:
                    ended_at_ms = task.finished_at_ms or (task.state_at_ms if task.ended else 0)
                    verdicts.append(
                        OutputVerdict(
                            driver=driver,
                            task_id=task_id,
                            name=task.name,
                            ended_at_ms=ended_at_ms,
                            keep=REMEMBERED,
                        )
                    )
        return sorted(
            verdicts,
            key=lambda verdict: (verdict.driver, bool(verdict.keep), verdict.name, verdict.task_id),
        )
