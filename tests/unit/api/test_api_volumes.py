"""Tests for listing and removing volumes. A volume claimed by a job cannot be removed."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.events import ClusterEvent
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.storage.operations import ForgetVolumeCopy
from cube.model.storage.standbys import DiscardedCopy
from tests.fakes.served import Served, read, served
from tests.support.builders import TERM, Machine, World, job_spec, node_facts
from tests.support.command_line import cube
from tests.support.volume_operations import advance, complete, start

Json = Any
ROOT = Path(__file__).resolve().parents[3]
DB: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": [
    {"type": "volume", "source": "data", "target": "/data"}]}  # fmt: skip


def with_shop(world: Machine, node: str = "n1") -> None:
    world.submit(job_spec("shop", db=DB))
    (task,) = world.assign("shop", "db", [0], node)
    world.report(task, TaskState.RUNNING)


async def remove(api: Served, status: int, name: str = "data", node: str = "n1") -> Json:
    async with api.client.delete(f"/v1/nodes/{node}/volumes/{name}") as response:
        return await read(response, status)


async def test_volumes_are_listed_with_the_replica_that_owns_them_and_the_tasks_using_them() -> (
    None
):
    async with served() as api:
        with_shop(api.world)
        page: Json = await api.get("/v1/volumes?limit=1")
        (volume,) = page["items"]
        assert volume.pop("created_at").endswith("Z")
        assert volume == {
            "name": "data", "node_id": api.cluster.id, "node_name": "n1", "node_status": "ready",
            "job": "shop", "group": "db", "slot": 0, "tasks": ["shop.db.0"], "lost": False,
            "backup": None, "backup_failure": None, "backup_interval": 0, "backup_late": False,
            "operation": None,
            "engine_name": "data",
            "standby": None,
            "failover": None, "target": "", "missing": False, "unchanged": False,
            "disposable": False,
            "wal_archived": False, "backups_on_host": False,
            "save_period": 0.0,
            "copied_from": [], "label": "",
        }  # fmt: skip
        api.world.do(c.StopJob("shop"))
        (task,) = api.world.state.tasks.values()
        api.world.report(task, TaskState.COMPLETED, released=True)
        again: Json = await api.get("/v1/volumes")
        assert again["items"][0]["tasks"] == []


async def test_volume_is_not_listed_as_used_by_a_task_that_no_longer_mounts_it() -> None:
    async with served() as api:
        api.world.submit(job_spec("shop", db=DB))
        (old,) = api.world.assign("shop", "db", [0], "n1")
        api.world.report(old, TaskState.FAILED, released=True)
        api.world.submit(job_spec("shop", db=DB | {"mounts": []}))
        api.world.assign("shop", "db", [0], "n1")
        page: Json = await api.get("/v1/volumes")
        assert [(one["name"], one["tasks"]) for one in page["items"]] == [("data", [])]


@pytest.mark.parametrize("is_behind", [False, True])
async def test_volume_that_belongs_to_an_existing_job_cannot_be_removed(is_behind: bool) -> None:
    """The removal must be rejected even if the node that handles the request has not seen the job yet."""
    async with served() as api:
        before = api.world.state
        with_shop(api.world)
        api.cluster.behind = before if is_behind else None
        api.local_tasks.volumes["data"] = True
        found = await remove(api, 409)
        assert found["detail"] == "volume data on n1 belongs to shop.db.0"
        assert found["hint"].startswith("remove the job first: cube rm shop")
        api.world.do(c.StopJob("shop"))
        await remove(api, 409)
        assert api.local_tasks.volumes == {"data": True}
        on_node: Json = await api.get("/v1/nodes/n1/volumes")
        assert on_node == {
            "node": "n1",
            "items": [{"name": "data", "claims": ["shop.db.0"], "reference": "data"}],
        }


async def test_unclaimed_volume_can_be_removed_and_then_returns_404() -> None:
    async with served() as api:
        api.local_tasks.volumes["data"] = True
        on_node: Json = await api.get("/v1/nodes/n1/volumes")
        assert on_node["items"] == [{"name": "data", "claims": [], "reference": "data"}]
        assert await remove(api, 200) == {"node": "n1", "name": "data"}
        assert api.local_tasks.volumes == {}
        assert "has no volume" in (await remove(api, 404))["detail"]
        await remove(api, 404, "x" * 300)
        await remove(api, 404, node="n9")


async def test_removing_a_volume_in_use_by_a_container_is_rejected_with_a_hint() -> None:
    async with served() as api:
        api.local_tasks.failure = DriverFailed(
            "volume_in_use", "a container has data", transient=True
        )
        found = await remove(api, 409)
        assert (found["detail"], "try again" in found["hint"]) == (
            "a container has data on n1",
            True,
        )
        api.local_tasks.failure = DriverFailed("engine_down", "no answer", transient=True)
        await remove(api, 502)


async def test_volume_request_is_sent_to_a_node_marked_down_only_if_gossip_reports_it_alive() -> (
    None
):
    async with served() as api:
        down = api.world.state.node_names["n2"]
        async with api.client.get("/v1/nodes/n2/volumes") as response:
            await read(response, 503)  # no server listens at n2's address
        api.world.do(c.SetNodeStatus(TERM, down, NodeStatus.DOWN, "gone"))
        async with api.client.get("/v1/nodes/n2/volumes") as response:
            found = await read(response, 503)
        assert "n2 is down" in str(found)
        # the node may be down because its disk is full, and removing volumes would free up space
        api.cluster.responding.add(down)
        async with api.client.get("/v1/nodes/n2/volumes") as response:
            assert "127.0.0.1:7702" in str(await read(response, 503))
        headers = {"X-Cube-Forwarded": api.cluster.id}
        async with api.client.get("/v1/nodes/n2/volumes", headers=headers) as response:
            assert response.status == 503


async def test_volume_commands_list_volumes_and_remove_only_unclaimed_ones() -> None:
    async with served() as api:
        down = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, down, NodeStatus.DOWN, "gone"))
        assert "no volumes" in (await cube(api, "volume", "ls"))[2]
        with_shop(api.world)
        api.local_tasks.volumes.update(data=True, old=True)
        code, shown, notes = await cube(api, "volume", "ls")
        assert code == 0
        assert [line.split()[:4] for line in shown.splitlines()] == [
            ["VOLUME", "NODE", "BELONGS", "TO"],
            ["data", "n1", "shop.db.0", "shop.db.0"],
            ["old", "n1", "–", "–"],
        ]
        assert "n2 is down; its disk was not read" in notes
        assert "1 volume belongs to no job. to delete one: cube volume rm NAME" in notes
        assert (await cube(api, "volume", "ls", "-o", "name"))[1].split() == ["data", "old"]
        code, _, err = await cube(api, "volume", "rm", "data")
        assert (code, "belongs to shop.db.0" in err) == (5, True)
        code, _, err = await cube(api, "volume", "rm", "nothing")
        assert (code, "there is no volume nothing" in err) == (4, True)
        code, _, err = await cube(api, "volume", "rm", "old", "--yes")
        assert (code, "deleted volume old on n1" in err) == (0, True)
        assert api.local_tasks.volumes == {"data": True}


async def test_plain_name_means_only_the_current_copy_however_often_it_is_removed() -> None:
    async with served() as api:
        with_shop(api.world)
        complete(api.world, "restore", "n1", "n1")
        api.local_tasks.volumes.update({"data": True, "data.cube-first1": True})
        await remove(api, 409, "data.cube-first1")
        assert "belongs to shop.db.0" in (await remove(api, 409))["detail"]
        remove_shop(api.world)
        assert (await remove(api, 200))["name"] == "data.cube-first1"
        assert "data.cube-original" in (await remove(api, 404))["hint"]
        assert api.local_tasks.volumes == {"data": True}
        await remove(api, 200, "data.cube-original")
        assert (api.local_tasks.volumes, api.world.state.storage.data) == ({}, {})
        assert (api.world.state.storage.set_aside, len(api.world.state.volumes)) == ((), 0)
        api.local_tasks.volumes["data"] = True  # a new volume of the same name
        await remove(api, 404, "data.cube-original")


async def test_copy_that_was_replaced_in_its_turn_is_removed_by_its_listed_name() -> None:
    async with served() as api:
        with_shop(api.world, "n2")
        complete(api.world, "move", "n2", "n1")
        complete(api.world, "move", "n1", "n2", id_="second")
        api.local_tasks.volumes["data.cube-first1"] = True
        [copy] = [one for one in api.world.state.storage.set_aside if one.copy_id]
        await remove(api, 200, copy.reference)
        assert api.local_tasks.volumes == {}


async def test_plain_name_is_refused_while_an_unrecorded_copy_has_it_in_the_engine() -> None:
    async with served() as api:
        with_shop(api.world, "n2")
        complete(api.world, "move", "n2", "n1")
        remove_shop(api.world)
        api.local_tasks.volumes.update({"data": True, "data.cube-first1": True})
        api.world.do(ForgetVolumeCopy(api.world.state.node_names["n2"], "data"))
        assert "data.cube-original" in (await remove(api, 409))["hint"]
        await remove(api, 200, "data.cube-original")
        assert api.local_tasks.volumes == {"data.cube-first1": True}


@pytest.mark.parametrize("options", ["", "--node n2", "--node n1"])
async def test_rm_command_never_deletes_the_copy_that_a_move_left_when_given_the_plain_name(
    options: str,
) -> None:
    async with served() as api, served(api.world, "n2") as other:
        with_shop(api.world)
        complete(api.world, "move", "n1", "n2")
        remove_shop(api.world)
        api.local_tasks.volumes["data"] = other.local_tasks.volumes["data.cube-first1"] = True
        codes = [(await cube(api, f"volume rm data --yes {options}")).code for _ in range(2)]
        assert codes == [4 if options == "--node n1" else 0, 4]
        assert api.local_tasks.volumes == {"data": True}
        assert (await cube(api, "volume rm data.cube-original --yes")).code == 0
        assert api.local_tasks.volumes == {}


async def test_rm_command_asks_for_the_node_when_a_node_that_is_down_has_the_name_too() -> None:
    async with served() as api:
        world = api.world
        with_shop(world, "n2")
        remove_shop(world)
        world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.DOWN, "gone"))
        api.local_tasks.volumes["data"] = True
        code, _, err = await cube(api, "volume rm data --yes")
        assert (code, "cube volume rm data --node n2" in err) == (2, True), err


async def test_volume_restored_under_a_new_name_is_listed_and_removed_by_that_name() -> None:
    async with served() as api:
        with_shop(api.world)
        complete(api.world, "restore", "n1", "n1", as_name="check")
        api.local_tasks.volumes["check.cube-first1"] = True
        assert (await cube(api, "volume ls -o name")).out.split() == ["data", "check"]
        assert (await cube(api, "volume rm check --yes")).code == 0
        assert api.local_tasks.volumes == {}


def test_events_of_a_restore_under_a_new_name_do_not_name_the_original() -> None:
    world = World()
    with_shop(world)
    earlier = len(world.steps)
    complete(world, "restore", "n1", "n1", as_name="check")
    events = (event for step in world.steps[earlier:] for event in step.events)
    assert {event.name for event in events if isinstance(event, ClusterEvent)} == {"check"}


async def test_copy_that_its_node_is_about_to_delete_is_not_listed() -> None:
    async with served() as api:
        state = api.world.state
        log = DiscardedCopy(node_id=state.node_names["n1"], name="data", copy_id="first1-a-log")
        api.world.state = replace(state, storage=replace(state.storage, discarded=(log,)))
        api.local_tasks.volumes.update({log.engine_name: True, "old": True})
        assert (await cube(api, "volume ls -o name")).out.split() == ["old"]


async def test_copy_is_kept_during_its_restore_and_forgotten_even_if_it_has_disappeared() -> None:
    async with served() as api:
        with_shop(api.world)
        start(api.world, "restore", "n1", "n1", as_name="check")
        assert "restore first1" in (await remove(api, 409, "check.cube-first1"))["detail"]
        advance(api.world, "done")
        await remove(api, 200, "check")
        assert api.world.state.storage.data == {}
        await remove(api, 404, "check")


def remove_shop(world: Machine) -> None:
    world.do(c.DeleteJob("shop"))
    (task,) = world.state.tasks.values()
    world.report(task, TaskState.COMPLETED, released=True)


async def test_commands_find_a_restored_volume_by_its_plain_name() -> None:
    async with served() as api:
        with_shop(api.world, "n2")
        complete(api.world, "restore", "n2", "n2")
        gone = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, gone, NodeStatus.DOWN, "gone"))
        api.world.do(c.RemoveNode(gone))
        api.local_tasks.volumes["data"] = True  # this Docker volume holds the outdated data
        code, _, notes = await cube(api, "volume", "recover", "data", "--node", "n1")
        assert (code, "has no volume data.cube-first1" in notes) == (4, True)
        api.local_tasks.volumes = {"data.cube-first1": True}
        assert (await cube(api, "volume", "recover", "data", "--node", "n1"))[0] == 0
        assert "belongs to shop.db.0" in (await cube(api, "volume", "rm", "data"))[2]
        api.world.do(c.DeleteJob("shop"))
        assert (await cube(api, "volume", "rm", "data", "--yes"))[0] == 0
        assert api.local_tasks.volumes == {}


async def test_plain_name_is_unambiguous_when_nodes_share_an_engine() -> None:
    async with served(World(node_facts("n1", 1), node_facts("n2", 2, advertise="10.0.0.1"))) as api:
        with_shop(api.world, "n2")
        complete(api.world, "move", "n2", "n1")
        remove_shop(api.world)
        api.local_tasks.volumes.update({"data": True, "data.cube-first1": True})
        await remove(api, 200)
        await remove(api, 404)
        assert api.local_tasks.volumes == {"data": True}
