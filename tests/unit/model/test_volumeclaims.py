"""Tests for the claims that jobs hold on volumes. Only unclaimed volumes may be removed."""

from cube.data.volumes.claims import all_volumes, claims_of
from cube.model import commands as c
from cube.model.ids import NodeId
from tests.support.builders import World, job_spec, node_facts

MOUNTS: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": [
    {"type": "volume", "source": "data", "target": "/data"}]}  # fmt: skip


def claims(world: World, node: str, name: str = "data") -> tuple[str, ...]:
    return claims_of(world.state, world.state.node_names[node], name)


def test_replica_volume_is_claimed_only_on_the_node_where_the_replica_is_placed() -> None:
    world = World()
    world.submit(job_spec("shop", db={**MOUNTS, "count": 2}))
    assert claims(world, "n1") == (), "nothing was placed yet"
    world.assign("shop", "db", [0, 1], "n1")
    assert claims(world, "n1") == ("shop.db.0", "shop.db.1")
    assert claims(world, "n2") == ()
    assert claims(world, "n1", "other") == ()
    assert {(volume.slot, volume.name) for volume in all_volumes(world.state)} == {
        (0, "data"),
        (1, "data"),
    }


def test_volume_claims_are_released_by_deleting_the_job_but_not_by_scaling_or_stopping() -> None:
    world = World()
    world.submit(job_spec("shop", db={**MOUNTS, "count": 2}))
    world.assign("shop", "db", [0, 1], "n1")
    world.do(c.ScaleJob("shop", {"db": 1}, None))
    world.do(c.StopJob("shop"))
    assert claims(world, "n1") == ("shop.db.0", "shop.db.1")
    world.do(c.DeleteJob("shop"))
    assert claims(world, "n1") == ()


def test_nodes_on_the_same_host_share_volume_claims() -> None:
    world = World(
        node_facts("n1", 1),
        node_facts("n2", 2, advertise="10.0.0.1"),
        node_facts("n3", 3),
    )
    world.submit(job_spec("shop", db=MOUNTS))
    world.assign("shop", "db", [0], "n1")
    assert claims(world, "n2") == ("shop.db.0",)
    assert claims(world, "n3") == ()
    assert claims_of(world.state, NodeId("nobody"), "data") == ()


def test_system_job_claims_its_volumes_on_every_node() -> None:
    world = World()
    world.submit(job_spec("logs", "system", agent=MOUNTS))
    assert claims(world, "n1") == claims(world, "n2") == ("logs.agent",)
    world.do(c.DeleteJob("logs"))
    assert claims(world, "n1") == ()
