"""Tests for dry runs over HTTP, which run the real scheduler on a copy of the state."""

from typing import Any

import pytest

from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.lifecycle import TaskState
from tests.fakes.served import Served, read, served
from tests.support.builders import World, job_spec

Json = Any


async def planned(
    api: Served, tree: object, status: int = 200, path: str = "/v1/jobs/plan"
) -> Json:
    before = api.world.state
    async with api.client.post(path, json=tree) as response:
        found = await read(response, status)
    assert api.world.state is before
    assert api.cluster.proposed == []
    return found


async def test_plan_for_a_new_job_lists_its_changes_and_placements() -> None:
    async with served() as api:
        found = await planned(api, render(job_spec("shop", web={"count": 3})))
        assert (found["name"], found["version"], found["changed"]) == ("shop", 0, True)
        assert {change["path"]: change["new"] for change in found["changes"]}[
            "groups.web.count"
        ] == 3
        assert all(change["old"] is None for change in found["changes"])
        assert found["groups"] == {
            "web": {"create": 3, "stop": 0, "update_in_place": 0, "replace": 0, "unplaced": 0}
        }
        assert [(item["group"], item["slot"]) for item in found["placements"]] == [
            ("web", 0), ("web", 1), ("web", 2)
        ]  # fmt: skip
        assert {item["node"] for item in found["placements"]} == {"n1", "n2"}
        assert (found["explanations"], found["others"], found["cut"]) == ([], [], "")
        assert found["index"] == api.world.state.index


async def test_job_plan_shows_that_tasks_of_removed_groups_would_be_stopped() -> None:
    world = World()
    world.running(job_spec("shop", "service", web={"count": 2}, old={"count": 3}))
    async with served(world) as api:
        found = await planned(api, render(job_spec("shop", "service", front={"count": 2})))
        counted = {name: (item["create"], item["stop"]) for name, item in found["groups"].items()}
        assert counted == {"front": (2, 0), "old": (0, 3), "web": (0, 2)}


async def test_job_plan_counts_created_stopped_updated_and_replaced_tasks_separately() -> None:
    world = World()
    before: Json = {"web": {"count": 2}, "db": {"count": 2}, "old": {}, "same": {}}
    world.running(job_spec("shop", "service", **before))
    after: Json = {
        "web": {"count": 3, "env": {"A": "1"}},
        "db": {"count": 1},
        "same": {"restart": {"delay": "2s"}},
        "new": {"resources": {"memory": "9GiB"}},
    }
    async with served(world) as api:
        found = await planned(api, render(job_spec("shop", "service", **after)))
        zero = {"create": 0, "stop": 0, "update_in_place": 0, "replace": 0, "unplaced": 0}
        # the `old` group keeps running, because the new job version is not healthy until the `new`
        # group is running
        assert found["groups"] == {
            "web": zero | {"create": 1, "replace": 2},
            "db": zero | {"stop": 1, "update_in_place": 1},
            "same": zero | {"update_in_place": 1},
            "new": zero | {"unplaced": 1},
        }
        assert found["version"] == 1
        changes = {item["path"]: (item["old"], item["new"]) for item in found["changes"]}
        assert changes["groups.web.env.A"] == (None, "1")
        assert changes["groups.db.count"] == (2, 1)
        assert changes["groups.old.command"] == (["true"], None)
        assert changes["groups.same.restart.delay"] == (1.0, 2.0)
        [explained] = found["explanations"]
        assert (explained["group"], explained["kind"]) == ("new", "unplaced")
        assert [item["reasons"][0]["code"] for item in explained["nodes"]] == ["memory", "memory"]
        lost = [item for item in found["moves"] if item["node"] is None]
        assert [(item["group"], item["came_from"]) for item in lost] == [
            ("db", "n1"), ("new", None)
        ]  # fmt: skip


async def test_plan_for_an_identical_job_shows_no_changes_unless_the_job_is_stopped() -> None:
    world = World()
    spec = job_spec("shop")
    world.running(spec)
    async with served(world) as api:
        found = await planned(api, render(spec))
        assert (found["changed"], found["changes"], found["placements"]) == (False, [], [])
        world.do(c.StopJob("shop"))
        found = await planned(api, render(spec))
        assert (found["changed"], found["changes"]) == (True, [])
        assert found["groups"]["web"]["create"] == 1


async def test_plan_accepts_a_missing_config_that_the_client_is_about_to_store() -> None:
    tree: Json = render(job_spec("shop"))
    tree["groups"]["web"]["mounts"] = [{"type": "config", "source": "c", "target": "c"}]
    async with served() as api:
        path = "/v1/jobs/plan"
        assert "no config c" in str((await planned(api, tree, 409))["detail"])
        found = await planned(api, tree, path=f"{path}?stored=config/c")
        assert found["groups"]["web"]["create"] == 1
        assert "stored: must be " in str(
            (await planned(api, tree, 422, path=f"{path}?stored=nonsense"))["detail"]
        )


async def test_plan_rejects_invalid_jobs_and_changes_of_job_type() -> None:
    world = World()
    world.running(job_spec("shop"))
    async with served(world) as api:
        await api.problem("POST", "/v1/jobs/plan", 422, json={"name": "x"})
        await api.problem("POST", "/v1/jobs/plan", 415, data=b"x")
        batch = render(job_spec("shop", "batch"))
        problem = await api.problem("POST", "/v1/jobs/plan", 409, json=batch)
        assert problem["code"] == "refused"


async def test_job_plan_returns_503_when_the_node_has_not_reached_the_requested_raft_index() -> (
    None
):
    async with served() as api:
        ahead = f"/v1/jobs/plan?min_index={api.world.state.index + 1}"
        problem = await api.problem("POST", ahead, 503, json=render(job_spec("shop")))
        assert problem["code"] == "behind"


@pytest.mark.parametrize("action", ["drain", "lose"])
async def test_node_plan_shows_whether_tasks_fit_elsewhere_after_the_node_is_drained_or_lost(
    action: str,
) -> None:
    world = World()
    world.running(job_spec("shop", web={"count": 2}), "n1")
    world.running(job_spec("other"), "n2")
    world.running(job_spec("big", db={"resources": {"memory": "5GiB"}}), "n1")
    [large] = world.running(job_spec("large", db={"resources": {"memory": "5GiB"}}), "n2")
    async with served(world) as api:
        api.cluster.voters = ("n2",)
        found = await planned(api, {"action": action}, path="/v1/nodes/n1/plan")
        assert (found["node"], found["action"], found["fits"]) == ("n1", action, False)
        jobs = {item["job"]: item for item in found["jobs"]}
        assert set(jobs) == {"shop", "big"}
        assert [(item["came_from"], item["node"]) for item in jobs["shop"]["moves"]] == [
            ("n1", "n2"), ("n1", "n2")
        ]  # fmt: skip
        assert (jobs["shop"]["displaced"], jobs["big"]["displaced"]) == (0, 1)
        assert jobs["big"]["explanations"][0]["kind"] == "unplaced"
        world.do(c.StopJob("large"))
        world.report(large, TaskState.COMPLETED, released=True)
        found = await planned(api, {"action": action}, path="/v1/nodes/n1/plan")
        assert found["fits"] is True


async def test_node_plan_rejects_invalid_requests_and_unknown_nodes() -> None:
    async with served() as api:
        for body, path in (
            ({"action": "burn"}, "action"),
            ({"action": "drain", "deadline": "soon"}, "deadline"),
            ({}, ""),
            ({"action": "drain", "dedline": 1}, "dedline"),
        ):
            problem = await api.problem("POST", "/v1/nodes/n1/plan", 422, json=body)
            assert path in str(problem["detail"])
        await api.problem("POST", "/v1/nodes/n9/plan", 404, json={"action": "drain"})


@pytest.mark.promise("P1")
async def test_plan_deploy_and_rollback_first_say_what_becomes_public() -> None:
    def shop(**port: object) -> Json:
        web = {"image": "web", "ports": {"http": {"target": 80, **port}}}
        return {"name": "shop", "type": "service", "groups": {"web": web}}

    notice = "groups.web.ports.http: makes port 80 public at port 8080 on every node"
    async with served() as api:

        async def warnings(path: str, body: Json, status: int = 200) -> Json:
            async with api.client.post(path, json=body) as response:
                found: Json = await read(response, status)
            return found["warnings"]

        await warnings("/v1/jobs", shop(), 201)
        assert (await warnings("/v1/jobs/plan", shop(publish=8080)))[0] == notice
        assert (await warnings("/v1/jobs", shop(publish=8080)))[0] == notice
        assert await warnings("/v1/jobs", shop()) == []
        async with api.client.get("/v1/jobs/shop/versions") as response:
            versions: Json = await read(response, 200)
        assert [version["exposes"] for version in versions["items"]] == [[], [notice], []]
        assert await warnings("/v1/jobs/shop/rollback", {"version": 2}) == [notice]
