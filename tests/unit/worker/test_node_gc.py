"""Tests for `cube node gc`, which cleans up like automatic GC but ignores free disk space."""

import asyncio
from collections.abc import Collection, Sequence

import pytest

from cube.model.errors import DriverFailed
from cube.model.images.references import ImageSeen
from cube.model.lifecycle import TaskState
from cube.worker.node_gc import CLEAN_WAIT_S, NOT_YET, REMEMBERED
from tests.fakes.driver import FakeDriver
from tests.fakes.gc_node import CLUSTER, FULL_BYTES, N1, GcNode
from tests.fakes.images import SIZE_BYTES
from tests.support.builders import job_spec
from tests.support.virtual_time import run_virtual

DAY_MS = 86_400_000


async def leave_output(rig: GcNode, task_id: str) -> None:
    launch = rig.launch(task_id)
    await rig.driver.start(launch)
    rig.host.write(N1, launch.task_id, "stdout", "x", rig.clock.wall_ms)
    await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
    await rig.driver.remove(launch.task_id, keep_logs=True)


async def test_gc_preview_lists_every_item_with_its_reason_and_removes_nothing() -> None:
    rig = GcNode()
    await rig.pull("r.test/old:1")
    rig.clock.advance(2 * DAY_MS)
    await rig.pull("r.test/young:1")
    rig.host.images.pull("r.test/theirs:1", "")
    rig.world.submit(job_spec("shop"))
    [task] = rig.world.assign("shop", "web", [0])
    rig.world.report(task, TaskState.FAILED)
    await leave_output(rig, task.id)
    await leave_output(rig, "forgotten")
    before = rig.host.images.seen(), dict(rig.host.output)
    found = await rig.node_gc.waste()
    assert [(one.names, one.keep) for one in found.images] == [
        (("r.test/old:1",), ""),
        (("r.test/theirs:1",), "not pulled by Cube on this node"),
        (("r.test/young:1",), "last used 1s ago (kept for 1d)"),
    ]
    assert [(one.task_id, one.name, one.keep) for one in found.outputs] == [
        ("forgotten", "", ""),
        (task.id, "shop.web.0", REMEMBERED),
    ]
    assert found.outputs[1].ended_at_ms > 0
    assert (found.path, found.room_wanted_bytes, found.problems) == (
        "/engine", FULL_BYTES // 5, ()
    )  # fmt: skip
    assert (rig.host.images.seen(), dict(rig.host.output)) == before


async def test_manual_gc_removes_unused_images_and_task_output_regardless_of_free_space() -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.host.images.pull("r.test/theirs:1", "")
    rig.clock.advance(2 * DAY_MS)
    await leave_output(rig, "forgotten")
    rig.world.submit(job_spec("shop"))
    [task] = rig.world.assign("shop", "web", [0])
    await leave_output(rig, task.id)
    result = await rig.node_gc.clean("alice")
    assert [one.names for one in result.images] == [("r.test/a:1",)]
    assert [one.task_id for one in result.outputs] == ["forgotten"]
    assert (result.freed_bytes, result.is_more, result.problems) == (SIZE_BYTES, False, ())
    second_result = await rig.node_gc.clean("alice")
    assert (second_result.images, second_result.outputs, second_result.freed_bytes) == ((), (), 0)
    assert set(rig.host.output) == {(N1, task.id)}
    assert list(rig.host.images.names.values()) == [{"r.test/theirs:1"}]


async def test_gc_removes_nothing_until_the_node_has_caught_up() -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.clock.advance(2 * DAY_MS)
    await leave_output(rig, "forgotten")
    rig.caught_up = False
    assert (await rig.node_gc.waste()).problems == (NOT_YET,)
    assert (await rig.node_gc.clean("alice")).problems == (NOT_YET,)
    assert rig.host.images.names and rig.host.output


@pytest.mark.parametrize(("path", "is_reported"), [("/engine", True), ("", False)])
async def test_gc_reports_an_unreachable_container_engine_only_if_one_is_installed(
    path: str, is_reported: bool
) -> None:
    rig = GcNode(path=path)
    rig.host.engine_down = True
    wanted = ("fake: the fake engine is down",) if is_reported else ()
    assert (await rig.node_gc.waste()).problems == wanted
    result = await rig.node_gc.clean("alice")
    assert (result.problems, result.is_more) == (wanted, False)


class Slow(FakeDriver):
    """A driver whose image removals each take half of a GC request's time limit."""

    hangs = False

    async def images(self, expected: Collection[str] = ()) -> list[ImageSeen]:
        if self.hangs:
            await asyncio.sleep(1000)
        return await super().images()

    async def remove_image(self, image_id: str, names: Sequence[str]) -> bool:
        await asyncio.sleep(CLEAN_WAIT_S / 2 + 1)
        if "bad" in image_id:
            raise DriverFailed("image_in_use", "no", transient=True)
        return await super().remove_image(image_id, names)


def test_slow_gc_returns_partial_results_and_reports_the_rest_on_later_requests() -> None:
    async def main() -> list[tuple[list[str], bool]]:
        rig = GcNode()
        slow = Slow(CLUSTER, N1, rig.host, rig.clock)
        rig.start(slow)
        await rig.pull("r.test/a:1", "r.test/bad:1", "r.test/c:1", "r.test/d:1")
        rig.clock.advance(2 * DAY_MS)
        answers = []
        while True:
            # Concurrent requests share the work, and each removal is reported once.
            both = await asyncio.gather(*(rig.node_gc.clean(actor) for actor in "ab"))
            answers.append(
                (sorted(one.id for result in both for one in result.images), both[0].is_more)
            )
            if not both[0].is_more:
                return answers

    assert run_virtual(main()) == [
        (["r.test/a:1"], True),
        (["r.test/c:1"], True),
        (["r.test/d:1"], False),
    ]


def test_gc_responds_in_time_when_the_engine_hangs() -> None:
    async def main() -> bool:
        rig = GcNode()
        slow = Slow(CLUSTER, N1, rig.host, rig.clock)
        slow.hangs = True
        rig.start(slow)
        async with asyncio.timeout(CLEAN_WAIT_S + 1):
            return (await rig.node_gc.clean("alice")).is_more

    assert run_virtual(main())
