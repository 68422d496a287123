"""Tests that `cube why` states each cause once."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.finding_records import FindingCode
from cube.model.job import PortSpec, RestartCondition, RestartPolicy, VolumeOptions
from cube.model.resources import Resources
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import served
from tests.support.builders import Machine, World, group, job, job_spec
from tests.support.cli.failover import mark
from tests.support.command_line import cube
from tests.support.notify.status_lines import CASES, Explaining


def dead_host(max_loss_ms: int = 0, **options: object) -> Machine:
    def mounting(volume: str, count: int = 1) -> dict[str, object]:
        mounts = [{"type": "volume", "source": volume, "target": "/data"}]
        container = {"driver": "docker", "image": volume, "ports": {}}
        return {**container, "mounts": mounts, "count": count, **options}

    world = World()
    spec = job_spec("shop", db=mounting("data"), web=mounting("files", 2), mail=mounting("files"))
    volumes = dict.fromkeys(("data", "files"), VolumeOptions(max_loss_ms=max_loss_ms))
    world.running(replace(spec, volumes=volumes), "n2")
    mark(world, "n2")
    return world


def removed_host() -> Machine:
    world = dead_host()
    world.do(c.RemoveNode(world.state.node_names["n2"]))
    return world


def two_services(**changes: Any) -> Cluster:
    world = Cluster("n1", "n2")
    world.submit(job("shop", dict.fromkeys(("web", "mail"), group(count=2, **changes))))
    world.roll(20_000)
    return world


async def why(world: Machine, name: str) -> str:
    async with served(world, min(world.state.node_names), cluster_type=Explaining) as api:
        return (await cube(api, f"why {name}")).out


@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (dead_host, "on n2, which is down"),
        (lambda: dead_host(60_000), "no copy can be made"),
        (lambda: dead_host(on_partition="stop"), "may still be running"),
        (removed_host, "volume files was lost"),
        (lambda: two_services(command=("broken",)), "exit code 1"),
        (lambda: two_services(resources=Resources(100, 1 << 50, 0)), "not enough memory on"),
        (lambda: two_services(depends_on=("other/db",)), "there is no job other"),
    ],
)
async def test_cause_that_several_services_share_is_stated_once(
    make: Callable[[], Machine], cause: str
) -> None:
    out = await why(make(), "shop")
    assert out.count(cause) == 1, out
    assert "shop.web.1" in out and "shop.mail.0" in out
    assert "node is down" not in out
    assert (await why(make(), "")).count(cause) <= 1


@pytest.mark.parametrize("code", FindingCode)
async def test_no_problem_repeats_its_detail_or_its_command(code: FindingCode) -> None:
    make, name, _ = CASES[code]
    world = make()
    async with served(world, min(world.state.node_names), cluster_type=Explaining) as api:
        listed: Any = await api.get("/v1/attention")
        out = (await cube(api, f"why {name}")).out
    for item in listed["items"]:
        for text in filter(None, (item["detail"], item["command"])):
            assert out.count(text) <= 1, out


async def test_cause_that_the_scheduler_does_not_explain_is_kept() -> None:
    world = two_services(ports={"http": PortSpec()}, restart=RestartPolicy(RestartCondition.NEVER))
    world.report(world.live("shop", "web")[0], "completed", exit_code=0, released=True)
    assert "it exited with code 0" in await why(world, "shop")


async def test_failure_of_a_dependency_is_stated_once() -> None:
    world = Cluster("n1")
    world.submit(job("shop", {"db": group(), "web": group(depends_on=("db",))}))
    for _ in range(3):
        world.now_ms += 60_000
        world.plan()
        [task] = world.live("shop", "db").values()
        world.report(
            task, "rejected", reason="pull_failed", message="cannot pull db", released=True
        )
    out = await why(world, "shop")
    assert out.count("cannot pull db") == 1 and "waiting for db" in out, out
