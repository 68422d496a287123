"""Tests for previewing and starting a rebalance through /v1/rebalance and the CLI."""

from typing import Any

from cube.model import commands as c
from cube.model.deployment import DeploymentStatus, DeploymentStep
from tests.fakes.served import Served, read, served
from tests.support.builders import World, facts, job_spec
from tests.support.command_line import cube


async def show(api: Served) -> Any:
    async with api.client.get("/v1/rebalance") as response:
        return await read(response)


async def test_get_request_previews_a_rebalance_and_post_request_starts_it() -> None:
    world = World()
    world.running(job_spec("shop", "service", web={"count": 6}))
    shop = world.state.job_named("shop")
    assert shop is not None
    step = DeploymentStep(shop.id, shop.version, DeploymentStatus.SUCCESSFUL)
    world.do(c.ApplyPlan(world.state.term, "s", deployments=(step,)))
    world.do(c.RegisterNode(facts("n9")))
    async with served(world) as api:
        before = world.state
        found = await show(api)
        assert world.state is before
        assert (found["running"], found["cut"]) == (False, False)
        assert "n9" in {move["to_node"] for move in found["moves"]}
        assert all(move["crowding"] > 0 for move in found["moves"])
        async with api.client.post("/v1/rebalance") as response:
            started: Any = await read(response)
        assert started == {"changed": True, "index": world.state.index}
        assert (await show(api))["running"] is True
        async with api.client.post("/v1/rebalance") as response:
            again: Any = await read(response)
        assert again["changed"] is False


async def test_rebalance_plan_of_an_empty_cluster_has_no_moves() -> None:
    async with served() as api:
        assert (await show(api))["moves"] == []


async def test_rebalance_command_starts_a_rebalance_unless_plan_flag_is_given() -> None:
    async with served() as api:
        assert await cube(api, "rebalance --plan") == (0, "", "no tasks need to be moved\n")
        assert api.world.state.rebalance_since_ms == 0
        code, _, err = await cube(api, "rebalance")
        assert (code, err.splitlines()[0]) == (0, "rebalancing")
        assert api.world.state.rebalance_since_ms > 0
