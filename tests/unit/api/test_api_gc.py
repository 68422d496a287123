"""Tests for garbage collection on nodes, through the HTTP API and the command line."""

import json
from pathlib import Path
from typing import Any

import msgspec

from cube.model import commands as c
from cube.model.diagnostics.node_gc import Cleaned, DiskSpace, ImageVerdict, OutputVerdict, Waste
from cube.model.ids import TaskId
from cube.model.launch import DriverInfo
from cube.model.lifecycle import NodeStatus
from cube.model.resources import DISK_FACT, DISK_SHORT
from tests.fakes.served import read, served
from tests.support.builders import TERM
from tests.support.command_line import cube

Json = Any
ROOT = Path(__file__).resolve().parents[3]
OLD = ImageVerdict(
    id="sha256:" + 64 * "a",
    names=("r.test/app@sha256:1", "r.test/app:1"),
    size_bytes=5 << 20,
    used_at_ms=1_700_000_000_000,
)
FOREIGN_IMAGE = ImageVerdict(
    id="sha256:" + 64 * "b",
    names=("nginx:1",),
    size_bytes=7,
    keep="not pulled by Cube on this node",
)
NAMELESS = ImageVerdict(id="sha256:" + 64 * "c", names=(), size_bytes=7, keep="Cube did not …")
ORPHANED_OUTPUT = OutputVerdict(driver="process", task_id=TaskId("gone-1"))
KEPT = OutputVerdict(
    driver="docker",
    task_id=TaskId("t-2"),
    name="shop.web.0",
    ended_at_ms=1_700_000_000_000,
    keep="the task is still in the cluster's history",
)
WASTE = Waste(
    images=(OLD, FOREIGN_IMAGE, NAMELESS),
    outputs=(ORPHANED_OUTPUT, KEPT),
    path="/var/lib/docker",
    room=DiskSpace(total_bytes=100 << 30, free_bytes=30 << 30),
    room_wanted_bytes=20 << 30,
)


async def test_gc_plan_is_returned_as_json_without_removing_anything() -> None:
    async with served() as api:
        api.node_gc.found = WASTE
        found: Json = await api.get("/v1/nodes/n1/gc")
        assert found["node"] == "n1"
        assert found["disk"] == {
            "path": "/var/lib/docker", "total_bytes": 100 << 30, "free_bytes": 30 << 30,
            "wanted_free_bytes": 20 << 30,
        }  # fmt: skip
        assert [one["keep"] for one in found["images"]] == [None, FOREIGN_IMAGE.keep, NAMELESS.keep]
        assert found["images"][0]["used_at"] == "2023-11-14T22:13:20.000Z"
        assert found["images"][1]["used_at"] is None
        assert found["outputs"][0] == {
            "driver": "process", "task_id": "gone-1", "task": None, "ended_at": None, "keep": None,
        }  # fmt: skip
        assert api.node_gc.asked == []
        api.node_gc.found = Waste()
        assert (await api.get("/v1/nodes/n1/gc"))["disk"] is None  # type: ignore[index]


async def test_post_request_runs_garbage_collection_on_a_node_only_if_the_request_is_valid() -> (
    None
):
    async with served() as api:
        api.node_gc.answers = [Cleaned(images=(OLD,), freed_bytes=9, is_more=True)]
        async with api.client.post("/v1/nodes/n1/gc") as response:
            result: Json = await read(response)
        assert (result["freed_bytes"], result["more"], len(result["images"])) == (9, True, 1)
        assert len(api.node_gc.asked) == 1
        async with api.client.post("/v1/nodes/n1/gc", data=b'{"force": true}') as response:
            await read(response, 422)
        async with api.client.post("/v1/nodes/nx/gc") as response:
            await read(response, 404)
        assert len(api.node_gc.asked) == 1


async def test_gc_on_a_down_node_returns_503() -> None:
    async with served() as api:
        down = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, down, NodeStatus.DOWN, "gone"))
        for method in ("GET", "POST"):
            found = await api.problem(method, "/v1/nodes/n2/gc", 503)
            assert "n2 is down" in str(found["detail"])
            headers = {"X-Cube-Forwarded": api.cluster.id}
            await api.problem(method, "/v1/nodes/n2/gc", 503, headers=headers)


async def test_gc_request_for_another_node_is_forwarded_to_it() -> None:
    async with served(node="n1") as one, served(one.world, node="n2") as two:
        two.node_gc.found = WASTE
        two.node_gc.answers = [Cleaned(images=(OLD,))]
        found: Json = await one.get("/v1/nodes/n2/gc")
        assert (found["node"], len(found["images"])) == ("n2", 3)
        async with one.client.post("/v1/nodes/n2/gc") as response:
            result: Json = await read(response)
        assert (result["node"], len(result["images"])) == ("n2", 1)
        assert (one.node_gc.asked, len(two.node_gc.asked)) == ([], 1)


async def test_node_gc_command_with_plan_flag_lists_the_items_to_remove_and_the_items_to_keep() -> (
    None
):
    async with served() as api:
        down = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, down, NodeStatus.DOWN, "gone"))
        api.node_gc.found = WASTE
        code, out, err = await cube(api, "node", "gc", "--plan")
        lines = [line.split() for line in out.splitlines()]
        assert code == 1  # n2 could not be checked
        assert lines[0] == ["NODE", "WHAT", "NAME", "SIZE", "LAST", "USED", "WHY"]
        assert [line[:4] for line in lines[1:]] == [
            ["n1", "remove", "image", "r.test/app:1"],
            ["n1", "remove", "output", "gone-1"],
            ["n1", "keep", "image", "nginx:1"],
            ["n1", "keep", "image", "c" * 12],
        ]
        assert "n2 is down; skipping it" in err
        assert "30 GiB of 100 GiB free in /var/lib/docker; builds that the cluster has" in err
        assert "when free space falls below 20 GiB" in err
        assert "output of 1 finished task is kept" in err
        assert "1 image and output of 1 old task would be removed. next: cube node gc n1" in err
        wide = await cube(api, "node", "gc", "n1", "--plan", "-o", "wide")
        assert "shop.web.0" in wide[1]
        names = await cube(api, "node", "gc", "n1", "--plan", "-o", "name")
        assert names[1].split() == ["r.test/app:1", "gone-1"]
        raw = await cube(api, "node", "gc", "n1", "--plan", "-o", "json")
        assert json.loads(raw[1])["images"][0]["id"] == OLD.id
        assert api.node_gc.asked == []
        api.node_gc.found = Waste()
        assert "nothing to remove" in (await cube(api, "node", "gc", "n1", "--plan"))[2]


async def test_node_gc_command_repeats_until_done_and_lists_removed_items() -> None:
    async with served() as api:
        api.node_gc.answers = [
            Cleaned(images=(OLD,), freed_bytes=3 << 20, is_more=True),
            Cleaned(outputs=(ORPHANED_OUTPUT,), freed_bytes=1 << 20),
        ]
        code, out, err = await cube(api, "node", "gc", "n1")
        assert (code, out.splitlines()) == (
            0,
            [
                "n1  removed image r.test/app:1  5 MiB",
                "n1  removed output of gone-1  process",
            ],
        )
        assert "n1: 1 image and output of 1 old task removed, 4 MiB freed" in err
        assert "nothing was removed" in (await cube(api, "node", "gc", "n1"))[2]


async def test_node_gc_command_reports_problems_and_exits_with_code_1() -> None:
    async with served() as api:
        problem = "docker: the Docker Engine does not answer"
        api.node_gc.answers = [Cleaned(problems=(problem,))]
        code, _, err = await cube(api, "node", "gc", "n1")
        assert (code, problem in err, "nothing was removed" in err) == (1, True, False)
        api.node_gc.found = Waste(problems=(problem,))
        code, _, err = await cube(api, "node", "gc", "--plan")  # n2 is unreachable
        assert (code, problem in err, "n1, n2 could not check everything" in err) == (
            1, True, True
        )  # fmt: skip


async def test_node_gc_command_explains_mistyped_arguments() -> None:
    async with served() as api:
        for arguments, code, message in (
            (("nx",), 4, "there is no node nx"),
            (("n1", "n2"), 2, "unexpected argument: n2"),
            (("--plna",), 2, "Did you mean '--plan'"),
        ):
            result = await cube(api, "node", "gc", *arguments)
            assert (result[0], message in result[2]) == (code, True), result
        assert api.node_gc.asked == []


async def test_showing_a_node_suggests_garbage_collection_when_disk_space_is_low() -> None:
    async with served() as api:
        assert "node gc" not in (await cube(api, "node show n1"))[2]
        known = api.world.state.nodes[api.cluster.node_id()].facts
        short = DriverInfo("docker", False, "less than 1 GiB is free", {DISK_FACT: DISK_SHORT})
        api.world.do(c.RegisterNode(msgspec.structs.replace(known, drivers={"docker": short})))
        code, _, err = await cube(api, "node show n1")
        assert (code, "next: cube node gc n1 --plan" in err) == (0, True)


async def test_malformed_idempotency_key_is_rejected_even_by_routes_that_ignore_it() -> None:
    async with served() as api:
        for path in ("/v1/nodes/n1/gc", "/v1/jobs/shop/stop"):
            headers = {"Idempotency-Key": "two words"}
            problem = await api.problem("POST", path, 400, headers=headers)
            assert problem["code"] == "bad_request"
        assert api.node_gc.asked == []
