"""Tests that a node with a nearly full disk rejects new tasks and reports why until space is freed."""

import msgspec
import pytest

from cube.host import machine
from cube.images.core.disk import LowSpaceDetector
from cube.model import commands as c
from cube.model.launch import IMAGE_ROOT_FACT, ROOT_FACT, DriverInfo
from cube.model.resources import DISK_FACT, DISK_SHORT
from cube.scheduler.why.explain import explain
from cube.worker.disk_pressure import DiskPressure
from tests.support.builders import World, job_spec, node_facts

GIB = 1 << 30


def test_disk_pressure_starts_below_minimum_free_space_and_ends_25_percent_above_it() -> None:
    detector = LowSpaceDetector(1000)
    assert [detector.step(free) for free in (5000, 1000, 999, 1000, 1249, 1250, 1000, 999, 0, 9999)] == [
        False, False, True, True, True, False, False, True, True, False,
    ]  # fmt: skip
    assert not LowSpaceDetector(0).step(0)


@pytest.mark.parametrize(
    ("free", "short_on"),
    [
        ({"/data": 9 * GIB, "/engine": 9 * GIB}, None),
        ({"/data": GIB - 1, "/engine": 9 * GIB}, "/data"),
        ({"/data": 9 * GIB, "/engine": GIB - 1}, "/engine"),
        ({"/engine": 9 * GIB, "/images": GIB - 1}, "/images"),
        ({"/data": 9 * GIB}, None),
        ({}, None),
    ],
)
def test_driver_is_unhealthy_while_a_disk_it_needs_is_low_on_space(
    free: dict[str, int], short_on: str | None
) -> None:
    watch = DiskPressure("/data", GIB, free.get)
    info = DriverInfo("docker", True, "", {ROOT_FACT: "/engine", IMAGE_ROOT_FACT: "/images"})
    found = watch.mark_low_disk(info)
    if short_on is None:
        assert found is info
        return
    assert found == DriverInfo(
        "docker",
        False,
        f"less than 1 GiB is free on {short_on} ([gc] disk_free_min)",
        {**info.attributes, DISK_FACT: DISK_SHORT},
    )
    free[short_on] = 2 * GIB
    assert watch.mark_low_disk(info) is info


def test_disk_pressure_does_not_change_the_status_of_drivers_that_are_down_or_unaffected() -> None:
    watch = DiskPressure("/data", GIB, {"/engine": 0, "/data": 9 * GIB}.get)
    down = DriverInfo("docker", False, "no engine", {ROOT_FACT: "/engine"})
    assert watch.mark_low_disk(down) is down
    process = DriverInfo("process", True)
    assert watch.mark_low_disk(process) is process


def test_driver_is_unhealthy_while_its_disk_has_bytes_but_few_inodes() -> None:
    inodes: dict[str, tuple[int, int]] = {}
    watch = DiskPressure("/data", GIB, lambda _: 9 * GIB, inodes.get)
    info = DriverInfo("docker", True, "", {ROOT_FACT: "/engine"})
    steps = [(3_000, 6_000), (299, 6_000), (310, 6_000), (400, 6_000), (50_000, 9_000_000)]
    reasons = []
    for inodes["/engine"] in steps:
        reasons.append(watch.mark_low_disk(info).reason)
    short = "/engine is running out of inodes (df -i)"
    assert reasons == ["", short, short, "", ""]


def test_why_command_names_the_disk_that_is_full() -> None:
    watch = DiskPressure("/data", GIB, lambda _: 0)
    drivers = {"process": watch.mark_low_disk(DriverInfo("process", True))}
    world = World(node_facts("n1", 1, drivers=drivers))
    world.submit(job_spec("shop"))
    text = str(explain(world.state, world.state.now_ms, "shop"))
    assert "less than 1 GiB is free on /data ([gc] disk_free_min)" in text
    facts = msgspec.structs.replace(
        world.state.nodes[world.state.node_names["n1"]].facts,
        drivers={"process": DriverInfo("process", True)},
    )
    world.do(c.RegisterNode(facts))
    assert "is free on" not in str(explain(world.state, world.state.now_ms, "shop"))


def test_free_space_is_read_from_the_real_disk_and_is_none_for_a_missing_path() -> None:
    free = machine.disk_free_bytes("/")
    assert free is not None
    assert free > 0
    assert machine.disk_free_bytes("/no/such/path") is None
