"""Tests for what `cube host upgrade` and `cube host reboot` announce, and what they wait for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

import pytest

from cube.cli.commands.hosts import health, rebooting, rolling, upgrading
from cube.cli.exits import TIMED_OUT, CommandError
from cube.client.client import Client
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from tests.fakes.served import Served, served
from tests.support.builders import TERM, World, job_spec, node_facts

T = TypeVar("T")


def three_nodes() -> World:
    return World(*(node_facts(f"n{number}", number) for number in (1, 2, 3)))


async def ask(api: Served, question: Callable[[Client], T]) -> T:
    with Client([f"http://{api.address}"]) as client:
        return await asyncio.to_thread(question, client)


def database(volume: str, **more: object) -> dict[str, object]:
    mounts = [{"type": "volume", "source": volume, "target": "/data"}]
    return {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts, **more}


async def test_reboot_names_the_tasks_that_have_no_stand_in() -> None:
    world = three_nodes()
    world.running(job_spec("pair", web={"count": 2}), "n1", "n2")
    world.running(job_spec("overlap", web={"update": {"order": "start-first"}}), "n1")
    world.running(job_spec("single"), "n1")
    world.running(job_spec("blog", db=database("posts")), "n1")
    pinned = database(
        "notes", placement={"constraints": [{"attribute": "node.name", "value": "n1"}]}
    )
    world.running(job_spec("pinned", db=pinned), "n1")
    world.running(job_spec("report", "batch"), "n1")
    world.running(job_spec("away"), "n2")

    def lines(client: Client) -> list[str]:
        jobs = {job.name: job for job in client.jobs()}
        return sorted(
            rebooting.interruptions(client.plan_node("n1", "drain"), jobs, client.tasks())
        )

    async with served(world) as api:
        assert await ask(api, lines) == [
            "down until the host is back: pinned.db.0",
            "down while it restarts on another host: single.web.0",
            "down while its volumes move: blog.db.0",
            "stopped unless finished within 5m: report.web.0",
        ]


async def test_upgrade_names_the_groups_that_a_slow_restart_would_stop() -> None:
    world = three_nodes()
    world.running(job_spec("shop", web={}, ledger={"at_most_one": True}), "n1")
    async with served(world) as api:
        lines = list(upgrading.interruptions(await ask(api, Client.jobs)))
    assert lines[1].endswith("these stop: shop/ledger")


async def test_only_what_has_got_worse_holds_up_the_next_host() -> None:
    world = three_nodes()
    tasks = world.running(job_spec("shop", web={"count": 2}), "n1", "n2")
    world.submit(job_spec("broken"))
    async with served(world) as api:
        before = await ask(api, health.read)
        assert not list(health.regressions(before, before))
        world.report(tasks[0], "failed")
        world.do(c.SetNodeStatus(TERM, world.state.node_names["n3"], NodeStatus.DOWN, "gone"))
        now = await ask(api, health.read)
        with pytest.raises(CommandError) as caught:
            await ask(
                api, lambda one: health.wait(one, lambda h: health.regressions(h, before), 1e-9)
            )
    assert caught.value.code == TIMED_OUT
    assert caught.value.why == "n3 is down\nshop/web has 1 of 2 healthy tasks"
    assert [node.name for node in rolling.in_order(now.nodes)] == ["n3", "n2", "n1"]
