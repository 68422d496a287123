"""Tests for the loop that configures a node's proxy when sites change or the proxy restarts."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.model import commands as c
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch
from cube.model.network.ingress import INGRESS_JOB, ingress_job
from cube.model.restarts import AnnounceShutdown, ShutdownStep
from cube.model.storage.stored_values import StoredKind
from cube.sites import site_loop
from tests.support.site_certificates import signed
from tests.support.sites.site_loop import World
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def running() -> AsyncIterator[World]:
    world = World()
    world.loop.on_caught_up()
    running = asyncio.create_task(world.loop.run())
    try:
        yield world
    finally:
        running.cancel()


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site_loop, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(site_loop, "DEBOUNCE_S", 0.001)


async def test_proxy_is_configured_when_sites_change_and_when_it_restarts() -> None:
    async with running() as world:
        world.site("shop.org")
        world.proxy.start()
        await world.until_served(b"shop.org")
        world.site("shop.org", "blog.org")
        await world.until_served(b"blog.org")
        loads = world.proxy.loads
        world.cluster.do(c.Noop())
        world.proxy.start()
        await world.until_served(b"blog.org")
        assert world.proxy.loads == loads + 1


async def test_config_load_is_retried_when_proxy_does_not_respond() -> None:
    async with running() as world:
        world.proxy.answers = False
        world.site("shop.org")
        world.proxy.start()
        await until(lambda: world.proxy.loads >= 2)
        world.proxy.answers = True
        await world.until_served(b"shop.org")


async def test_config_rejected_by_proxy_is_not_resent_until_it_changes() -> None:
    async with running() as world:
        world.proxy.refusal = "no"
        world.site("shop.org")
        world.proxy.start()
        await until(lambda: world.proxy.loads == 1)
        await asyncio.sleep(0.1)
        assert world.proxy.loads == 1
        world.proxy.refusal = ""
        world.site("blog.org")
        await world.until_served(b"blog.org")


async def test_acme_challenges_are_answered_without_reloading_proxy_config(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    challenges: dict[str, str] = {}
    monkeypatch.setattr(site_loop, "challenges_of", lambda _state: challenges)
    async with running() as world:
        world.site("shop.org")
        world.proxy.start()
        await world.until_served(b"shop.org")
        loads = world.proxy.loads
        for token in ("one", "two"):
            challenges.clear()
            challenges[token] = f"{token}.thumb"
            await until(lambda: world.proxy.answers_to == challenges)
        assert world.proxy.loads == loads


async def test_health_check_fails_during_a_drain_or_shutdown_without_reloading_the_proxy() -> None:
    node = NodeId("id-a")
    async with running() as world:
        world.site("shop.org")
        world.proxy.start()
        await world.until_served(b"shop.org")
        loads = world.proxy.loads
        for begin, end in (
            (c.SetDrain(node, 300_000), c.SetDrain(node, None)),
            (
                AnnounceShutdown(node, ShutdownStep.STOPPING),
                AnnounceShutdown(node, ShutdownStep.OVER),
            ),
        ):
            await until(lambda: world.proxy.is_passing)
            world.cluster.do(begin)
            await until(lambda: not world.proxy.is_passing)
            world.cluster.do(end)
        await until(lambda: world.proxy.is_passing)
        assert world.proxy.loads == loads


async def test_user_certificate_is_served_unless_it_is_damaged() -> None:
    async with running() as world:
        world.site("shop.org")
        world.proxy.start()
        await world.until_served(b"shop.org")
        own = world.proxy.serving
        for pem in (signed("shop.org"), signed("shop.org")):
            world.secret("shop.org", pem)
            await world.until_served(pem.splitlines()[1])
        world.secret("shop.org", b"no certificate")
        await until(lambda: world.proxy.serving == own)
        world.secret("shop.org", signed("shop.org"))
        await until(lambda: world.proxy.serving != own)
        world.cluster.do(c.RemoveStored(StoredKind.SECRET, "cert/shop.org"))
        await until(lambda: world.proxy.serving == own)


def launch(name: str, task_id: str = "t") -> Launch:
    return Launch(
        cluster_id=ClusterId("c"),
        node_id=NodeId("id-a"),
        task_id=TaskId(task_id),
        task_name="t",
        job=name,
        group="g",
        attempt=1,
    )


def test_only_proxy_tasks_mount_the_directory_with_the_current_site_config() -> None:
    world = World()
    world.site("shop.org")
    assert world.loop.ready(launch("shop")) == launch("shop")
    world.cluster.submit(ingress_job("caddy:2"))
    [task] = world.cluster.run(INGRESS_JOB, "proxy", "a")
    [mount] = world.loop.ready(launch(INGRESS_JOB, task.id)).own_mounts
    assert mount == MountSpec(MountType.BIND, "/run/cube", "/data/proxy/config", read_only=True)
    assert b"shop.org" in world.proxy.serving


@pytest.mark.parametrize(("env", "percent"), [({}, "200"), ({"GOGC": "50"}, "50")])
def test_proxy_collects_garbage_less_often_unless_its_job_says_otherwise(
    env: dict[str, str], percent: str
) -> None:
    world = World()
    world.cluster.submit(ingress_job("caddy:2"))
    [task] = world.cluster.run(INGRESS_JOB, "proxy", "a")
    wanted = msgspec.structs.replace(launch(INGRESS_JOB, task.id), env=env)
    assert world.loop.ready(wanted).env == {"GOGC": percent}


async def test_wildcard_certificate_serves_the_names_that_have_none_of_their_own() -> None:
    async with running() as world:
        world.site("a.shop.org")
        world.proxy.start()
        for host in ("*.shop.org", "a.shop.org"):
            pem = signed(host)
            world.secret(host, pem)
            await world.until_served(pem.splitlines()[1])
