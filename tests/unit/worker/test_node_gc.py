"""What `cube node gc` is told and does: as the node would by itself, but for the room."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from cube.model.errors import DriverFailed
from cube.model.images.references import ImageSeen
from cube.model.lifecycle import TaskState
from cube.worker.node_gc import CLEAN_S, NOT_YET, REMEMBERED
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


async def test_the_plan_has_everything_with_its_reason_and_changes_nothing() -> None:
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
        (("r.test/young:1",), "last used 1s ago, less than 1d"),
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


async def test_what_may_go_goes_whatever_room_there_is_and_is_told_once() -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.host.images.pull("r.test/theirs:1", "")
    rig.clock.advance(2 * DAY_MS)
    await leave_output(rig, "forgotten")
    rig.world.submit(job_spec("shop"))
    [task] = rig.world.assign("shop", "web", [0])
    await leave_output(rig, task.id)
    done = await rig.node_gc.clean("alice")
    assert [one.names for one in done.images] == [("r.test/a:1",)]
    assert [one.task_id for one in done.outputs] == ["forgotten"]
    assert (done.freed_bytes, done.is_more, done.problems) == (SIZE_BYTES, False, ())
    again = await rig.node_gc.clean("alice")
    assert (again.images, again.outputs, again.freed_bytes) == ((), (), 0)
    assert set(rig.host.output) == {(N1, task.id)}
    assert list(rig.host.images.names.values()) == [{"r.test/theirs:1"}]


async def test_a_node_that_does_not_know_what_is_wanted_does_nothing() -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.clock.advance(2 * DAY_MS)
    await leave_output(rig, "forgotten")
    rig.caught_up = False
    assert (await rig.node_gc.waste()).problems == (NOT_YET,)
    assert (await rig.node_gc.clean("alice")).problems == (NOT_YET,)
    assert rig.host.images.names and rig.host.output


@pytest.mark.parametrize(("path", "is_told"), [("/engine", True), ("", False)])
async def test_an_engine_that_is_down_is_told_once_where_there_is_one(
    path: str, is_told: bool
) -> None:
    rig = GcNode(path=path)
    rig.host.engine_down = True
    wanted = ("fake: the fake engine is down",) if is_told else ()
    assert (await rig.node_gc.waste()).problems == wanted
    done = await rig.node_gc.clean("alice")
    assert (done.problems, done.is_more) == (wanted, False)


class Slow(FakeDriver):
    """A removal takes half of what one answer may."""

    hangs = False

    async def images(self) -> list[ImageSeen]:
        if self.hangs:
            await asyncio.sleep(1000)
        return await super().images()

    async def remove_image(self, image_id: str, names: Sequence[str]) -> bool:
        await asyncio.sleep(CLEAN_S / 2 + 1)
        if "bad" in image_id:
            raise DriverFailed("image_in_use", "no", transient=True)
        return await super().remove_image(image_id, names)


def test_an_answer_comes_in_time_and_the_next_one_tells_the_rest() -> None:
    async def main() -> list[tuple[list[str], bool]]:
        rig = GcNode()
        slow = Slow(CLUSTER, N1, rig.host, rig.clock)
        rig.start(slow)
        await rig.pull("r.test/a:1", "r.test/bad:1", "r.test/c:1", "r.test/d:1")
        rig.clock.advance(2 * DAY_MS)
        answers = []
        while True:
            # Two who ask at once share what is done, and each thing is told once.
            both = await asyncio.gather(*(rig.node_gc.clean(who) for who in "ab"))
            answers.append(
                (sorted(one.id for done in both for one in done.images), both[0].is_more)
            )
            if not both[0].is_more:
                return answers

    assert run_virtual(main()) == [
        (["r.test/a:1"], True),
        (["r.test/c:1"], True),
        (["r.test/d:1"], False),
    ]


def test_a_hung_engine_keeps_no_answer_waiting() -> None:
    async def main() -> bool:
        rig = GcNode()
        slow = Slow(CLUSTER, N1, rig.host, rig.clock)
        slow.hangs = True
        rig.start(slow)
        async with asyncio.timeout(CLEAN_S + 1):
            return (await rig.node_gc.clean("alice")).is_more

    assert run_virtual(main())
