"""Tests for `cube image` and for how commands show that an image is stored in the cluster."""

from collections.abc import AsyncIterator

import pytest

from tests.fakes.served import Served, served
from tests.support.builders import World, job_spec
from tests.support.cli.images import ONE, TWO, push
from tests.support.command_line import cube

JOB = """
name = "shop"
type = "service"
[groups.web]
image = "shop/web:1"
"""


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    world = World()
    push(world, ONE, "1")
    async with served(world) as found:
        yield found


async def test_images_are_listed_shown_and_removed(api: Served) -> None:
    push(api.world, TWO, "a", "b", "1")
    _, out, err = await cube(api, "image ls")
    assert [" ".join(line.split()[:4]) for line in out.splitlines()] == [
        "REPOSITORY TAGS SIZE PUSHED", "shop/web 1, a, b", "shop/web @111111111111 48 MiB",
    ]  # fmt: skip
    assert err == "next: cube image show shop/web:1\n"
    _, out, _ = await cube(api, "image ls shop/web -o name")
    untagged = "shop/web@111111111111"
    assert out.split() == ["shop/web:1", "shop/web:a", "shop/web:b", untagged]
    _, out, _ = await cube(api, f"image show {untagged}")
    assert out.startswith(f"{untagged}   48 MiB   pushed ")
    assert out.splitlines()[1:] == [
        f"digest     {ONE}", "platforms  linux/amd64", "used by    no job", "stored on  n1, n2",
    ]  # fmt: skip
    code, _, err = await cube(api, f"image rm --yes {untagged} shop/web:a")
    assert (code, err.splitlines()[:2]) == (
        0, [f"removed image {untagged}", "removed image shop/web:a"],
    )  # fmt: skip
    code, _, err = await cube(api, "image rm --yes shop/web:c")
    assert (code, err) == (4, "error: this cluster has no image shop/web:c\n  try: cube image ls\n")
    code, _, err = await cube(api, "image rm --yes shop/web")
    assert code == 0
    assert (await cube(api, "image ls"))[2].startswith("no images yet")


async def test_removing_a_repository_keeps_images_that_jobs_use(api: Served) -> None:
    api.world.submit(job_spec("shop", web={"driver": "docker", "image": "shop/web:1", "ports": {}}))
    push(api.world, TWO, "2")
    code, _, err = await cube(api, "image rm --yes shop/web")
    assert code == 1
    err_lines = err.splitlines()
    assert err_lines[0] == "removed image shop/web@222222222222"
    assert err_lines[1].startswith("shop/web@111111111111 is used by shop (v1); ")
    assert err_lines[2] == "error: 1 image could not be removed"
    code, _, err = await cube(api, "image rm --yes shop/web:1")
    assert (code, "shop/web:1 is used by shop (v1)" in err) == (5, True)


async def test_plan_run_and_status_commands_show_that_image_is_stored_in_the_cluster(
    api: Served,
) -> None:
    origin_note = "image shop/web:1 comes from this cluster"
    _, out, _ = await cube(api, "plan -", stdin=JOB)
    assert origin_note in out
    code, _, err = await cube(api, "run --detach -", stdin=JOB)
    assert (code, origin_note in err) == (0, True)
    _, out, _ = await cube(api, "status shop")
    assert f"image shop/web:1 is {ONE}, from this cluster" in out
    push(api.world, TWO, "1")
    code, out, _ = await cube(api, "update shop --plan --image shop/web:1")
    assert code == 1
    change = "~ groups.web.image  shop/web:1@sha256:111111111111 → shop/web:1@sha256:222222222222"
    assert change in out
    _, out, _ = await cube(api, "update shop --plan --count 2")
    assert "groups.web.count" in out and "groups.web.image" not in out
