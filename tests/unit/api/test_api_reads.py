"""Tests for the API's read routes: response shapes, filters, pagination and consistency."""

import asyncio
from typing import Any

import msgspec
import pytest

from cube.api.render import raft_view
from cube.model import commands as c
from cube.model.diagnostics.explain import Explanation, ExplanationKind, NodeExplanation, Reason
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.ports.log import Progress
from tests.fakes.served import Served, served
from tests.support.builders import TERM, World, job_spec, node_facts

Json = Any


async def test_status_response_has_the_documented_fields() -> None:
    async with served() as api:
        found: Json = await api.get("/v1/status")
        assert set(found) == {
            "cluster_id", "cluster_name", "node", "leader", "role", "term", "commit_index",
            "applied_index", "voters", "members", "quorum", "warnings",
            "last_backup_at", "caller", "floating_address",
        }  # fmt: skip
        assert found["node"]["name"] == "n1" and found["node"]["version"]
        assert found["leader"]["name"] == "n1" and found["leader"]["http"] == api.address
        assert found["role"] == "leader" and found["quorum"] is True
        assert [voter["name"] for voter in found["voters"]] == ["n1", "n2"]
        assert found["members"] == {"alive": 2, "suspect": 0, "dead": 0, "left": 0}
        api.cluster.leader = None
        found = await api.get("/v1/status")
        assert found["leader"] is None and found["quorum"] is False


async def test_task_node_and_job_responses_have_the_documented_fields() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        found: Json = await api.get(f"/v1/tasks/{task.id}")
        assert set(found) == {
            "id", "name", "job", "group", "slot", "version", "attempt", "node_id", "node_name",
            "state", "desired", "health", "driver", "image", "handle", "address", "ports",
            "restarts", "exit_code", "oom_killed", "reason", "message", "created_at", "started_at",
            "finished_at", "history", "fence", "image_digest", "ip", "oom_kills", "checks", "one_off",
            "standby",
        }  # fmt: skip
        assert found["name"] == "shop.web.0" and found["node_name"] == "n1"
        assert found["address"] == "10.0.0.1" and found["health"] is None
        assert found["ports"]["http"] == {
            "host": 20000, "target": 20000, "protocol": "tcp", "address": None,
        }  # fmt: skip
        assert [entry["state"] for entry in found["history"]] == ["scheduled", "running"]
        assert found["fence"] == task.fence > 0
        assert found["created_at"].endswith("Z") and found["finished_at"] is None
        node: Json = await api.get("/v1/nodes/n1")
        assert {
            "id", "name", "http_address", "status", "eligible", "draining", "role", "version",
            "labels", "attributes", "drivers", "capacity", "reserved", "used", "tasks",
            "joined_at", "last_seen_at",
        } <= set(node)  # fmt: skip
        assert node["capacity"] == {"cpu": 4.0, "memory": 8 << 30, "disk": 100 << 30}
        assert node["reserved"]["cpu"] == 0 and node["tasks"] == 1 and node["role"] == "leader"
        assert node["used"] == {"cpu": 1.0, "memory": 2 << 30, "disk": 10 << 30}
        job: Json = await api.get("/v1/jobs/shop")
        assert set(job) == {
            "name", "type", "version", "status", "spec", "groups", "created_at", "modified_index",
            "format", "digests", "next_run_at", "runs", "origin", "edits", "cluster_images",
            "services", "replaced_digests",
            "preview", "schedules",
        }  # fmt: skip
        assert job["status"] == "running" and job["spec"]["groups"]["web"]["count"] == 1
        assert job["groups"]["web"] == {
            "count": 1, "running": 1, "healthy": 1, "pending": 0, "failed": 0, "completed": 0,
            "out_of_memory": 0,
        }  # fmt: skip


async def test_response_reports_the_index_of_the_state_it_was_read_from() -> None:
    async with served() as api:
        async with api.client.get("/v1/nodes") as response:
            body = await response.json()
            assert int(response.headers["X-Cube-Index"]) == body["index"] == api.world.state.index
            assert response.headers["X-Cube-Node"] == api.cluster.node_id()
        async with api.client.get("/v1/jobs/nothing") as response:
            assert int(response.headers["X-Cube-Index"]) == api.world.state.index


async def test_pagination_returns_every_item_once_in_a_stable_order() -> None:
    async with served() as api:
        for name in ("b", "a", "c"):
            api.world.submit(job_spec(name, web={"count": 4}, api={"count": 2}))
        api.world.assign("a", "web", [0, 2])
        api.world.assign("b", "api", [1])
        unpaged: Json = await api.get("/v1/tasks?limit=1000")
        names = [item["name"] for item in unpaged["items"]]
        assert unpaged["next"] is None and len(names) == len(set(names)) == 18
        assert names == sorted(names)
        for limit in (1, 4, 5, 17, 18):
            found: list[str] = []
            cursor = ""
            while True:
                page: Json = await api.get(f"/v1/tasks?limit={limit}{cursor}")
                assert len(page["items"]) <= limit
                found += [item["name"] for item in page["items"]]
                if page["next"] is None:
                    break
                cursor = f"&cursor={page['next']}"
            assert found == names, limit
        jobs: Json = await api.get("/v1/jobs?limit=2")
        assert [job["name"] for job in jobs["items"]] == ["a", "b"]
        rest: Json = await api.get(f"/v1/jobs?limit=2&cursor={jobs['next']}")
        assert [job["name"] for job in rest["items"]] == ["c"] and rest["next"] is None


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("job=a", ["a.api.0", "a.api.1", "a.web.0", "a.web.1"]),
        ("group=web", ["a.web.0", "a.web.1", "b.web.0", "b.web.1"]),
        ("job=a&group=api", ["a.api.0", "a.api.1"]),
        ("node=n2", ["b.web.0"]),
        ("node=n2&job=a", []),
        ("state=running", ["a.web.0"]),
        ("state=scheduled", ["a.web.1", "b.web.0"]),
        ("state=running,scheduled&job=a", ["a.web.0", "a.web.1"]),
        ("state=pending", ["a.api.0", "a.api.1", "b.api.0", "b.api.1", "b.web.1"]),
        ("state=pending&node=n2", []),
        ("job=none", []),
    ],
)
async def test_task_list_can_be_filtered_by_job_group_node_and_state(
    query: str, names: list[str]
) -> None:
    async with served() as api:
        for name in ("a", "b"):
            api.world.submit(job_spec(name, web={"count": 2}, api={"count": 2}))
        first, _ = api.world.assign("a", "web", [0, 1])
        api.world.report(first, TaskState.RUNNING)
        api.world.assign("b", "web", [0], "n2")
        found: Json = await api.get(f"/v1/tasks?{query}")
        assert [item["name"] for item in found["items"]] == names
        paged_names: list[str] = []
        cursor = ""
        while names:
            page: Json = await api.get(f"/v1/tasks?{query}&limit=1{cursor}")
            paged_names += [item["name"] for item in page["items"]]
            if page["next"] is None:
                break
            cursor = f"&cursor={page['next']}"
        assert paged_names == names


async def test_unscheduled_replicas_are_listed_as_pending_tasks_with_a_reason() -> None:
    async with served() as api:
        api.world.submit(job_spec(web={"count": 2}))
        api.world.assign("shop", "web", [1])
        api.cluster.explanations = [
            Explanation("shop", "web", (0,), ExplanationKind.UNPLACED, "no node has 9 cores", (),
                        (NodeExplanation(NodeId("x"), "n1", (Reason("cpu", "m", "9", "4"),)),),
                        ("ask for 4",), 1_700_000_000_000)
        ]  # fmt: skip
        row: Json = await api.get("/v1/tasks/shop.web.0")
        assert row["id"] == row["name"] == "shop.web.0"
        assert (row["state"], row["node_id"], row["attempt"]) == ("pending", None, 0)
        assert (row["reason"], row["message"]) == ("unplaced", "no node has 9 cores")
        listed: Json = await api.get("/v1/tasks?job=shop")
        assert listed["items"][0] | {"checks": []} == row
        everything: Json = await api.get("/v1/tasks")
        assert everything["items"][0]["message"] != row["message"]
        why: Json = await api.get("/v1/jobs/shop/why")
        [found] = why["explanations"]
        assert found["nodes"][0]["reasons"] == [
            {"code": "cpu", "message": "m", "need": "9", "have": "4"}
        ]
        assert found["suggestions"] == ["ask for 4"] and found["since"].startswith("2023-")
        job: Json = await api.get("/v1/jobs/shop")
        assert job["groups"]["web"]["pending"] == 2 and job["status"] == "pending"


async def test_task_name_resolves_to_the_newest_active_task_with_that_name() -> None:
    async with served() as api:
        [first] = api.world.running(job_spec())
        assert (await _id(api, "shop.web.0")) == first.id
        api.world.report(first, TaskState.FAILED, exit_code=1, released=True)
        # the failed task has not been replaced yet
        assert (await _id(api, "shop.web.0")) == first.id
        [second] = api.world.assign("shop", "web", [0])
        assert (await _id(api, "shop.web.0")) == second.id
        assert (await _id(api, first.id)) == first.id
        assert (await _id(api, second.id[:12])) == second.id
        api.world.do(c.StopTask(second.id))
        # the task is stopping, but has not exited yet
        assert (await _id(api, "shop.web.0")) == second.id
        [third] = api.world.assign("shop", "web", [0])
        assert (await _id(api, "shop.web.0")) == third.id


async def _id(api: Served, name_or_id: str) -> str:
    found: Json = await api.get(f"/v1/tasks/{name_or_id}")
    return str(found["id"])


async def test_ambiguous_id_prefix_is_rejected_with_a_list_of_candidates() -> None:
    world = World(*(node_facts(f"n{number}", number) for number in (1, 2)))
    async with served(world) as api:
        problem = await api.problem("GET", "/v1/nodes/0000000", 409)
        assert problem["code"] == "ambiguous"
        assert len(problem["candidates"]) == 2  # type: ignore[arg-type]
        node: Json = await api.get("/v1/nodes/00000002")
        assert node["name"] == "n2"


async def test_deleted_job_is_hidden_immediately_but_its_tasks_are_listed_until_removed() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        async with api.client.delete("/v1/jobs/shop") as response:
            assert response.status == 202
        jobs: Json = await api.get("/v1/jobs")
        assert jobs["items"] == []
        await api.problem("GET", "/v1/jobs/shop", 404)
        tasks: Json = await api.get("/v1/tasks?job=shop")
        assert [(item["id"], item["desired"]) for item in tasks["items"]] == [(task.id, "remove")]
        api.world.submit(job_spec(web={"count": 2}))
        both: Json = await api.get("/v1/tasks?job=shop")
        assert len(both["items"]) == 3


async def test_job_list_can_be_filtered_by_type_status_and_prefix() -> None:
    async with served() as api:
        api.world.running(job_spec("web-a"))
        api.world.submit(job_spec("web-b"))
        api.world.submit(job_spec("sum", "batch"))
        assert await _names(api, "") == ["sum", "web-a", "web-b"]
        assert await _names(api, "?type=batch") == ["sum"]
        assert await _names(api, "?status=running") == ["web-a"]
        assert await _names(api, "?status=pending,running&prefix=web-") == ["web-a", "web-b"]


async def _names(api: Served, query: str) -> list[str]:
    found: Json = await api.get(f"/v1/jobs{query}")
    return [item["name"] for item in found["items"]]


async def test_cached_task_view_is_refreshed_when_the_task_or_its_node_changes() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        await api.get("/v1/tasks")
        api.world.report(task, TaskState.RUNNING, health=Health.NONE, message="hello")
        found: Json = await api.get("/v1/tasks")
        assert found["items"][0]["message"] == "hello"
        api.world.do(c.RegisterNode(node_facts("renamed", 1)))
        found = await api.get("/v1/tasks")
        assert found["items"][0]["node_name"] == "renamed"


async def test_service_lists_only_healthy_endpoints() -> None:
    async with served() as api:
        spec = job_spec(web={"count": 2, "checks": [{"type": "tcp", "port": "http"}]})
        first, _ = api.world.running(spec)
        api.world.report(first, TaskState.RUNNING, health=Health.UNHEALTHY)
        found: Json = await api.get("/v1/services/shop.web.http")
        assert [e["address"] for e in found["endpoints"]] == ["10.0.0.1:20001"]
        listed: Json = await api.get("/v1/services")
        assert listed["items"] == [found]
        discovery: Json = await api.get("/v1/services?format=prometheus")
        assert discovery[0]["targets"] == ["10.0.0.1:20001"]
        assert discovery[0]["labels"]["__meta_cube_job"] == "shop"
        await api.problem("GET", "/v1/services/shop.web.htp", 404)


async def test_consistent_read_waits_for_a_raft_read_barrier() -> None:
    async with served() as api:
        await api.get("/v1/jobs?consistent=0")
        assert api.cluster.barriers == 0
        await api.get("/v1/jobs?consistent=1")
        assert api.cluster.barriers == 1


async def test_read_times_out_when_the_node_has_not_reached_the_requested_raft_index() -> None:
    async with served() as api:
        now = api.world.state.index
        await api.get(f"/v1/jobs?min_index={now}")
        problem = await api.problem("GET", f"/v1/jobs?min_index={now + 1}", 503)
        assert problem["code"] == "behind"


async def test_blocking_query_returns_when_the_state_changes() -> None:
    async with served() as api:
        now = api.world.state.index
        pending_query = asyncio.create_task(api.get(f"/v1/jobs?index={now}&wait=20s"))
        found: Json = await api.get(f"/v1/jobs?index={now}&wait=30ms")
        assert found["items"] == [] and not pending_query.done()
        api.world.submit(job_spec())
        found = await asyncio.wait_for(pending_query, 10)
        assert [job["name"] for job in found["items"]] == ["shop"] and found["index"] > now


async def test_readyz_explains_why_node_is_not_ready_while_livez_still_succeeds() -> None:
    async with served() as api:
        assert await api.get("/v1/readyz") == {"status": "ready"}
        api.cluster.failing = "leader loop: libblas.so: file too short"
        problem = await api.problem("GET", "/v1/readyz", 503)
        assert "n1 keeps failing: leader loop: libblas.so: file too short" in str(problem["detail"])
        api.cluster.failing = ""
        api.cluster.leader = None
        assert (await api.problem("GET", "/v1/readyz", 503))["code"] == "not_ready"
        api.cluster.leader, api.cluster.ready = "n1", False
        await api.problem("GET", "/v1/readyz", 503)
        api.cluster.not_joined = "joining through 10.0.0.9:7700"
        assert await api.get("/v1/livez") == {"status": "alive"}
        for path in ("/v1/readyz", "/v1/status", "/v1/jobs", "/tasks", "/v1/events"):
            problem = await api.problem("GET", path, 503)
            assert problem["detail"] == "joining through 10.0.0.9:7700"


async def test_down_node_is_shown_with_a_reason_and_its_tasks_are_shown_as_lost() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec(), "n2")
        node_id = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, node_id, NodeStatus.DOWN, "unplugged"))
        node: Json = await api.get("/v1/nodes/n2")
        assert (node["status"], node["status_reason"]) == ("down", "unplugged")
        assert node["tasks"] == 0
        listed: Json = await api.get("/v1/tasks")
        assert [(t["id"], t["state"]) for t in listed["items"]] == [
            (task.id, "lost"),
            ("shop.web.0", "pending"),
        ]


async def test_raft_and_gossip_routes_list_the_cluster_members() -> None:
    async with served() as api:
        raft: Json = await api.get("/v1/raft")
        assert [voter["leader"] for voter in raft["voters"]] == [True, False]
        gossip: Json = await api.get("/v1/gossip")
        assert [member["name"] for member in gossip["items"]] == ["n1", "n2"]
        assert gossip["items"][0]["stats"]["cpu_cores"] == 4


async def test_raft_status_shows_how_far_each_voter_lags_behind_the_leader() -> None:
    async with served() as api:
        api.cluster.seen = (Progress("127.0.0.1:8702", 5, 3, 1_250),)
        raft: Json = await api.get("/v1/raft")
        first, second = raft["voters"]
        assert (first["role"], first["lag"], first["silent_s"]) == ("leader", 0, None)
        assert (second["role"], second["lag"], second["silent_s"]) == ("voter", 3, 1.25)
        assert first["caught_up"] and second["caught_up"]
        # The voter has not replied to this leader yet, so its lag is unknown.
        api.cluster.seen = (Progress("127.0.0.1:8702", 0, 900, 10),)
        raft = await api.get("/v1/raft")
        assert raft["voters"][1]["lag"] is None and raft["voters"][1]["caught_up"] is None
        api.cluster.seen = (Progress("127.0.0.1:8702", 1, 900, 10),)
        raft = await api.get("/v1/raft")
        assert raft["voters"][1]["caught_up"] is False
        # Without a leader the lag is unknown, but the voters are still listed.
        api.cluster.leader = None
        raft = await api.get("/v1/raft")
        assert [voter["lag"] for voter in raft["voters"]] == [None, None]


async def test_leader_that_is_the_only_voter_is_shown_as_caught_up() -> None:
    async with served() as api:
        status = api.cluster.log_status()
        alone = msgspec.structs.replace(status, voters=status.voters[:1])
        [voter] = raft_view(api.cluster.node_id(), {}, alone, ()).voters
        assert voter.leader and voter.caught_up


async def test_leadership_can_be_transferred_to_any_voter_or_to_a_specific_voter() -> None:
    async with served() as api:
        n2 = api.world.state.node_names["n2"]
        async with api.client.post("/v1/raft/transfer") as response:
            assert response.status == 200
        async with api.client.post("/v1/raft/transfer", json={"node": "n2"}) as response:
            assert response.status == 200
            assert (await response.json())["leader"]["name"] == "n2"
        async with api.client.post("/v1/raft/transfer", json={"node": n2[:8]}) as response:
            assert response.status == 200  # n2 is already the leader
        assert api.cluster.transfers == [None, n2]
        await api.problem("POST", "/v1/raft/transfer", 404, json={"node": "n9"})
        await api.problem("POST", "/v1/raft/transfer", 422, json={"nod": "n1"})
        await api.problem("POST", "/v1/raft/transfer", 415, data="n1")
        api.cluster.injected_error = Unavailable("n1 does not answer")
        await api.problem("POST", "/v1/raft/transfer", 503, json={"node": "n1"})
        assert api.cluster.transfers == [None, n2]


async def test_leadership_transfer_to_a_non_voter_is_rejected() -> None:
    async with served() as api:
        api.cluster.voters = ("n1",)
        problem = await api.problem("POST", "/v1/raft/transfer", 409, json={"node": "n2"})
        assert "is not a voter" in str(problem["detail"])
        problem = await api.problem("POST", "/v1/raft/transfer", 409)
        assert "no other voter" in str(problem["detail"])
        assert api.cluster.transfers == []
