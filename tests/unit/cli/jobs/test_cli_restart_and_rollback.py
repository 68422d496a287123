"""Tests that a restart and a rollback work the same through the API and the command line."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.job import UpdatePolicy
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import served
from tests.support.builders import group, job, job_spec
from tests.support.command_line import cube

SHOP = job(
    "shop", {"web": group(count=3, update=UpdatePolicy(min_healthy_ms=10_000)), "db": group()}
)


def running_shop() -> Cluster:
    cluster = Cluster("n1")
    cluster.submit(SHOP)
    cluster.roll()
    return cluster


@pytest.mark.parametrize("through", ["api", "command line"])
async def test_group_restart_replaces_only_that_group_after_the_client_has_gone(
    through: str,
) -> None:
    cluster = running_shop()
    before = set(cluster.state.tasks)

    def replaced() -> list[str]:
        return [task.group for task in cluster.state.tasks.values() if task.id not in before]

    async with served(cluster) as api:
        if through == "api":
            await api.post("/v1/jobs/shop/restart?group=web")
        else:
            assert (await cube(api, "restart shop/web --detach")).code == 0
    cluster.settle()
    assert replaced() == ["web"]
    cluster.roll()
    assert replaced() == ["web"] * 3
    restarted = cluster.state.jobs
    cluster.submit(SHOP)
    assert cluster.state.jobs == restarted


async def test_group_restart_is_refused_if_it_would_affect_other_groups() -> None:
    cluster = running_shop()
    async with served(cluster) as api:
        await api.problem("POST", "/v1/jobs/shop/restart?group=", 400)
        await api.problem("POST", "/v1/jobs/shop/restart?group=nope", 404)
        cluster.do(c.RestartJob("shop"))
        cluster.do(c.SteerDeployment("shop", 2, DeploymentAction.PAUSE))
        await api.problem("POST", "/v1/jobs/shop/restart?group=web", 409)
        cluster.do(c.StopJob("shop"))
        await api.problem("POST", "/v1/jobs/shop/restart?group=web", 409)


@pytest.mark.parametrize("words", ["rollback vault --detach", "rollback vault 1 --detach"])
async def test_api_and_command_line_warn_that_a_rollback_reverts_a_secret(words: str) -> None:
    async with served() as api:
        await cube(api, "secret set password", stdin="first")
        api.world.submit(job_spec("vault", web={"env": {"PASSWORD": {"secret": "password"}}}))
        await cube(api, "secret set password", stdin="rotated")
        versions: Any = await api.get("/v1/jobs/vault/versions")
        done = await cube(api, words)
        forced = await cube(api, f"{words} --yes")
    old, new = versions["items"]
    assert old["rollback_target"] and not new["rollback_target"] and not new["reverts"]
    [warning] = old["reverts"]
    assert "secret password was changed manually since v1" in warning
    assert done.code == 2
    assert warning in done.err
    assert warning in forced.err
