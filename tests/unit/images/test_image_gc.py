"""Tests for removing images when the disk fills up, and for persisting image records."""

import asyncio
from collections.abc import Collection, Sequence
from typing import Any

import msgspec
import pytest

from cube.images.image_gc_loop import (
    FILE,
    POLL_INTERVAL_S,
    REFUSED_PAUSE_MS,
    REMOVALS_PER_PASS_MAX,
    ImageGc,
)
from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.images.references import ImagePulled, ImageSeen
from cube.model.images.repository import Blob, PushedImage
from cube.model.lifecycle import TaskState
from tests.fakes.gc_node import FULL_BYTES, GcNode
from tests.fakes.images import SIZE_BYTES
from tests.support.builders import World, job_spec, node_facts
from tests.support.virtual_time import VirtualClock, run_virtual

DAY_MS = 86_400_000


def fill_disk_except(rig: GcNode, images: int) -> None:
    """Fill the disk, leaving space for exactly `images` images below the usage threshold."""
    rig.others_bytes = FULL_BYTES * 8 // 10 - images * SIZE_BYTES


def local_images(rig: GcNode) -> list[str]:
    return sorted(min(names) for names in rig.host.images.names.values())


async def test_least_recently_used_images_are_removed_until_enough_space_is_free() -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1", "r.test/b:1", "r.test/c:1", "r.test/d:1")
    rig.clock.advance(2 * DAY_MS)
    fill_disk_except(rig, 4)
    assert await rig.images.run_once() == 0
    fill_disk_except(rig, 2)
    assert await rig.images.run_once() == 2
    assert local_images(rig) == ["r.test/c:1", "r.test/d:1"]
    assert await rig.images.run_once() == 0


async def test_unused_images_are_removed_before_disk_space_gets_low_enough_to_block_new_tasks() -> (
    None
):
    rig = GcNode(free_min_bytes=40 * SIZE_BYTES)
    await rig.pull("r.test/a:1")
    rig.clock.advance(2 * DAY_MS)
    # With 48 units free and a minimum of 40, the node still accepts tasks. One unit is SIZE_BYTES.
    rig.others_bytes = 51 * SIZE_BYTES
    assert await rig.images.run_once() == 1


@pytest.mark.parametrize(("percent", "removed"), [(80, 1), (100, 0)])
async def test_unused_images_are_removed_below_the_threshold_if_the_blob_store_is_full(
    percent: int, removed: int
) -> None:
    rig = GcNode(world=World(node_facts("n1", 1, images_full="full")), disk_percent=percent)
    await rig.pull("r.test/old:1")
    rig.clock.advance(2 * DAY_MS)
    await rig.pull("r.test/new:1")
    assert await rig.images.run_once() == removed


@pytest.mark.parametrize("percent", [100])
async def test_disk_threshold_of_100_percent_disables_automatic_image_removal(percent: int) -> None:
    rig = GcNode(disk_percent=percent, free_min_bytes=FULL_BYTES)
    await rig.pull("r.test/a:1")
    rig.clock.advance(2 * DAY_MS)
    rig.others_bytes = FULL_BYTES
    assert await rig.images.run_once() == 0


@pytest.mark.parametrize(
    ("situation", "is_removed"),
    [
        ("pulled", True),
        ("built here", True),
        ("tagged by its builder", False),
        ("also pulled from a registry", False),
        ("removal is disabled", False),
    ],
)
async def test_image_that_the_cluster_has_dropped_is_removed_from_an_empty_disk(
    situation: str, is_removed: bool
) -> None:
    rig = GcNode(disk_percent=100 if situation == "removal is disabled" else 80)
    await rig.pull("r.test/older:1")
    rig.clock.advance(2 * DAY_MS)
    digest = "sha256:" + "a" * 64
    image = PushedImage(digest=digest, media_type="x", blobs=(Blob(digest, 1),))
    rig.world.do(c.PushImage("shop", "latest", image, 10))
    name = f"127.0.0.1:7705/shop@{digest}"
    rig.host.images.names[digest] = {name}
    was_here = situation in ("built here", "tagged by its builder")
    rig.driver._on_pulled(
        ImagePulled(id=digest, name=name, was_here=was_here, is_from_cluster=True)
    )
    if situation == "tagged by its builder":
        rig.host.images.names[digest].add("docker.io/library/shop:latest")
    elif situation == "also pulled from a registry":
        rig.driver._on_pulled(ImagePulled(id=digest, name="r.test/shop:1", was_here=True))
    await rig.images.save()
    rig.start()
    assert await rig.images.run_once() == 0
    rig.world.do(c.RemoveImage("shop", digest))
    assert await rig.images.run_once() == is_removed
    assert "r.test/older:1" in local_images(rig)


async def test_image_records_survive_an_agent_restart() -> None:
    rig = GcNode()
    rig.host.images.pull("r.test/theirs:1", "")
    await rig.pull("r.test/theirs:1", "r.test/a:1")
    await rig.images.save()
    rig.start()
    rig.clock.advance(2 * DAY_MS)
    rig.others_bytes = FULL_BYTES
    assert await rig.images.run_once() == 1
    assert local_images(rig) == ["r.test/theirs:1"]
    await rig.images.save()
    rig.start()
    # this time the image is pulled manually rather than by Cube
    rig.host.images.pull("r.test/a:1", "")
    rig.clock.advance(2 * DAY_MS)
    assert await rig.images.run_once() == 0


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"fake": [{"id": 1}]}', b"\xff"])
async def test_corrupt_image_records_are_discarded_and_no_image_is_removed(
    data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.disk.files[FILE] = data
    rig.start()
    assert "images_forgotten" in caplog.text
    rig.clock.advance(2 * DAY_MS)
    rig.others_bytes = FULL_BYTES
    assert await rig.images.run_once() == 0


async def test_images_of_tasks_on_this_host_are_kept_even_after_the_tasks_exit() -> None:
    world = World(
        node_facts("n1", 1, advertise="10.0.0.1"), node_facts("n2", 2, advertise="10.0.0.1")
    )
    docker: dict[str, object] = {"driver": "docker", "ports": {}}
    for name, node in (("mine", "n1"), ("neighbours", "n2")):
        world.submit(job_spec(name, web=docker | {"image": f"r.test/{name}:1"}))
        [task] = world.assign(name, "web", [0], node)
        world.report(task, TaskState.PREPARING)
        world.report(task, TaskState.FAILED)
        assert world.state.tasks[task.id].ended
    rig = GcNode(world=world)
    await rig.pull("r.test/mine:1", "r.test/neighbours:1", "r.test/nobodys:1")
    rig.clock.advance(2 * DAY_MS)
    rig.others_bytes = FULL_BYTES
    assert await rig.images.run_once() == 1
    assert local_images(rig) == ["r.test/mine:1", "r.test/neighbours:1"]


async def test_no_image_is_removed_until_the_node_has_the_current_cluster_state() -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.clock.advance(2 * DAY_MS)
    rig.others_bytes = FULL_BYTES
    [verdict] = await rig.images.verdicts("fake")
    rig.caught_up = False
    assert await rig.images.remove("fake", verdict) is False
    rig.caught_up = True
    assert await rig.images.remove("fake", verdict) is True


async def test_removed_image_is_logged_with_its_size(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.clock.advance(2 * DAY_MS)
    rig.others_bytes = FULL_BYTES
    await rig.images.run_once()
    [line] = [
        record.getMessage() for record in caplog.records if "image_removed" in record.getMessage()
    ]
    assert "names=r.test/a:1" in line
    assert "size='1 MiB'" in line


class RejectingEngine:
    """An engine that lists the given images and fails every attempt to remove one."""

    def __init__(self, *ids: str, code: str = "image_in_use") -> None:
        self.ids = list(ids)
        self.code = code
        self.asked: list[str] = []
        self.is_hung = False
        self.on_pulled: Any = None

    def report_pulls(self, on_pulled: Any) -> None:
        self.on_pulled = on_pulled

    async def images(self, expected: Collection[str] = ()) -> list[ImageSeen]:
        if self.is_hung:
            raise DriverFailed("engine_down", "not responding", transient=True)
        return [ImageSeen(id=one, names=(f"{one}:1",)) for one in self.ids]

    async def platforms_of(
        self, image: str, login: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        return ()

    async def digest_of(self, image: str, login: str, *, is_anonymous: bool = False) -> str:
        raise AssertionError(image)

    async def remove_image(self, image_id: str, names: Sequence[str]) -> bool:
        self.asked.append(image_id)
        raise DriverFailed(self.code, "no", transient=True)


def start_with_rejecting_engine(
    rig: GcNode, *ids: str, code: str = "image_in_use"
) -> tuple[RejectingEngine, ImageGc]:
    engine = RejectingEngine(*ids, code=code)
    rig.start(engine)
    for one in ids:
        engine.on_pulled(ImagePulled(id=one, name=f"docker.io/library/{one}:1", was_here=False))
    rig.clock.advance(2 * DAY_MS)
    rig.others_bytes = FULL_BYTES
    return engine, rig.images


async def test_image_gc_limits_removal_attempts_per_pass_and_backs_off_after_a_failed_removal() -> (
    None
):
    rig = GcNode()
    ids = [f"i{number:03}" for number in range(REMOVALS_PER_PASS_MAX + 5)]
    engine, images = start_with_rejecting_engine(rig, *ids)
    assert await images.run_once() == 0
    assert engine.asked == ids[:REMOVALS_PER_PASS_MAX]
    await images.run_once()
    assert engine.asked == ids
    await images.run_once()
    assert engine.asked == ids
    rig.clock.advance(REFUSED_PAUSE_MS)
    await images.run_once()
    assert engine.asked == ids + ids[:REMOVALS_PER_PASS_MAX]


async def test_unresponsive_engine_is_logged_once_and_retried(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    rig = GcNode()
    engine, images = start_with_rejecting_engine(rig, "i1", code="engine_down")
    for _ in range(2):
        assert await images.run_once() == 0
    assert engine.asked == ["i1", "i1"]
    engine.is_hung = True
    assert await images.run_once() == 0
    assert caplog.text.count("images_not_seen") == 1


async def test_image_gc_does_not_query_docker_when_cube_has_pulled_no_images() -> None:
    rig = GcNode()
    engine = RejectingEngine("theirs")
    engine.is_hung = True
    rig.others_bytes = FULL_BYTES
    rig.start(engine)
    assert await rig.images.run_once() == 0
    assert rig.images._failures == {}


async def test_failure_to_save_image_records_is_logged_once_and_retried(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rig = GcNode()
    await rig.pull("r.test/a:1")
    rig.disk.is_broken = True
    for _ in range(2):
        await rig.images.save()
    assert (FILE in rig.disk.files, caplog.text.count("images_not_written")) == (False, 1)
    rig.disk.is_broken = False
    await rig.images.save()
    data = rig.disk.files[FILE]
    assert [record["id"] for record in msgspec.json.decode(data)["fake"]] == ["r.test/a:1"]


async def test_image_records_are_saved_immediately_after_a_pull() -> None:
    rig = GcNode()
    running = asyncio.create_task(rig.images.run())
    await rig.pull("r.test/a:1")
    async with asyncio.timeout(30):
        while FILE not in rig.disk.files:  # noqa: ASYNC110 - written by another thread
            await asyncio.sleep(0.01)
    running.cancel()


def test_image_gc_loop_checks_every_minute() -> None:
    async def main() -> list[list[str]]:
        rig = GcNode()
        rig.start(clock=VirtualClock())
        await rig.pull("r.test/a:1")
        rig.others_bytes = FULL_BYTES
        running = asyncio.get_running_loop().create_task(rig.images.watch())
        found = []
        for wait_s in (DAY_MS / 1000 - 1, POLL_INTERVAL_S + 1):
            await asyncio.sleep(wait_s)
            found.append(local_images(rig))
        running.cancel()
        return found

    assert run_virtual(main()) == [["r.test/a:1"], []]
