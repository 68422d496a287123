"""Tests for /v1/forecast, and for the commands that mention it."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from cube.api.handlers import forecast as handlers
from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.forecast import Forecast, Surroundings
from cube.model.ids import NodeId
from cube.model.job import DriverName
from cube.model.resources import Resources
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from cube.ports.cluster import MemberView
from tests.fakes.cluster import FakeCluster
from tests.fakes.served import served
from tests.support.api.auth import SECRET, bearer
from tests.support.api.forecast import three
from tests.support.builders import World, group, job, job_spec
from tests.support.cli.plan import cube
from tests.support.volume_operations import volumes

SURVIVES = "everything survives the loss of any one host"
DATABASE = """
name = "db"
type = "service"
[groups.g]
image = "db:1"
mounts = [{type = "volume", source = "data", target = "/data"}]
"""
AUTOMATIC = '[volumes.data]\nmax_loss = "1m"\n'


class Counting(FakeCluster):
    """A cluster that counts its forecasts, each of which waits until `may_end` is set."""

    count = 0
    may_end: asyncio.Event | None = None

    async def forecast(
        self, state: ClusterState, surroundings: Surroundings, only: NodeId | None = None
    ) -> Forecast:
        self.count += 1
        if self.may_end is not None:
            await self.may_end.wait()
        return await super().forecast(state, surroundings, only)


async def test_status_shows_the_verdict_and_computes_it_once_per_state() -> None:
    world = three()
    world.running(job_spec("shop"), "n1")
    async with served(world, cluster_type=Counting) as api:
        assert isinstance(api.cluster, Counting)
        for _ in range(2):
            assert "nothing needs your attention" in (await cube(api, "status"))[1]
        assert api.cluster.count == 1
        world.running(job("db", {"g": group(mounts=volumes("data"))}), "n2")
        line = "db is not protected: it stays down without n2"
        assert (await cube(api, "status"))[1][-1].startswith(line)


async def test_verdict_tells_jobs_that_are_down_from_those_that_a_loss_takes_down() -> None:
    world = three()
    world.running(job("db", {"g": group(mounts=volumes("data"))}), "n2")
    world.submit(job("big", {"g": group(resources=Resources(900_000, 0, 0))}))
    async with served(world) as api:
        found: Any = await api.get("/v1/forecast")
    assert found["verdict"] == "big is already down; db would stay down without n2"


async def test_verdict_without_jobs_does_not_claim_that_they_survive() -> None:
    async with served(three()) as api:
        code, out, _ = await cube(api, "plan", "lose")
    assert (code, out[-1]) == (0, "there are no jobs to check")


class Alone(FakeCluster):
    """A cluster whose other members are dead."""

    def members(self) -> Sequence[MemberView]:
        return [
            one if one.node_id == self.node_id() else replace(one, state="dead")
            for one in super().members()
        ]


@pytest.mark.parametrize("node", [(), ("n1",)])
async def test_without_a_quorum_the_jobs_of_dead_hosts_are_down_already(
    node: tuple[str, ...],
) -> None:
    world = three()
    world.running(job("db", {"g": group(mounts=volumes("data"))}), "n2")
    world.running(job("web"), "n3")
    async with served(world, cluster_type=Alone) as api:
        api.cluster.leader = None
        _, out, err = await cube(api, "plan", "lose", *node)
    assert [line for line in out if line.startswith("if ")] == ["if n1 dies:"], err
    assert sum("it is already down" in line for line in out) == 2, out


async def test_slow_forecast_of_a_large_cluster_goes_on_after_the_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handlers, "LARGE", 0)
    world = three()
    world.running(job_spec("shop"), "n1")
    async with served(world, cluster_type=Counting) as api:
        assert isinstance(api.cluster, Counting)
        api.cluster.may_end = asyncio.Event()
        first: Any = await api.get("/v1/forecast?brief=1")
        assert (first["survives"], first["verdict"]) == (False, "not known yet")
        monkeypatch.setattr(handlers, "LARGE_WAIT_S", 60)
        api.cluster.may_end.set()
        second: Any = await api.get("/v1/forecast?brief=1")
        assert (second["verdict"], api.cluster.count) == (SURVIVES, 1)


async def test_forecast_asks_the_other_nodes_for_an_image_that_no_registry_has() -> None:
    world = World()
    world.running(job("shop", {"g": group(driver=DriverName.DOCKER, image="shop:1")}), "n1")
    async with served(world) as api, served(world, "n2") as other:
        api.cluster.voters = ("n2",)
        for lacks, outcome in (set[str](), "comes_back"), ({"shop:1"}, "stays_down"):
            other.local_tasks.lacks = lacks
            found: Any = await api.get("/v1/forecast")
            assert found["hosts"][0]["jobs"][0]["outcome"] == outcome


@pytest.mark.parametrize(("is_offered", "outcome"), [(True, "comes_back"), (False, "stays_down")])
async def test_image_with_a_digest_counts_only_if_its_registry_offers_it(
    is_offered: bool, outcome: str
) -> None:
    world, image = World(), f"registry.test/shop@sha256:{64 * 'a'}"
    world.running(job("shop", {"g": group(driver=DriverName.DOCKER, image=image)}), "n1")
    async with served(world) as api, served(world, "n2") as other:
        api.cluster.voters = ("n2",)
        other.local_tasks.lacks = {image}
        other.local_tasks.tags = {image: "digest"} if is_offered else {}
        found: Any = await api.get("/v1/forecast")
        assert found["hosts"][0]["jobs"][0]["outcome"] == outcome


async def test_app_token_gets_the_forecast_of_its_own_jobs_only() -> None:
    world = three()
    world.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
    world.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
    world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    world.running(job_spec("shop"), "n1")
    world.running(job("bank", {"g": group(mounts=volumes("data"))}), "n1")
    async with served(world, access=Access(tokens=True)) as api:
        found: Any = await api.get("/v1/forecast", 200, **bearer("0000000a"))
        await api.get("/v1/jobs/bank/forecast", 404, **bearer("0000000a"))
    assert (found["survives"], "bank" in str(found), "shop" in str(found)) == (True, False, True)


@pytest.mark.parametrize("verb", [("plan",), ("run", "--detach")])
@pytest.mark.parametrize(
    ("options", "voters", "risk"),
    [
        ("", None, '(data); fix: add max_loss = "1m" at the top of the job file'),
        (AUTOMATIC, None, ""),
        (AUTOMATIC, ("n3",), "if n3 dies, g stays down: "),
    ],
)
async def test_plan_and_run_name_the_hosts_that_the_new_job_cannot_do_without(
    verb: tuple[str, ...], options: str, voters: tuple[str, ...] | None, risk: str, tmp_path: Path
) -> None:
    (tmp_path / "db.toml").write_text(DATABASE + options)
    async with served(three()) as api:
        api.cluster.voters = voters
        _, out, err = await cube(api, *verb, str(tmp_path / "db.toml"))
    text = "\n".join([*out, err])
    assert ("stays down" in text, risk in text) == (bool(risk), True), text
