"""Tests for the CA rotation loops: distributing the new key and recovering from its loss."""

import asyncio

import msgspec
import pytest

from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.security.trust import TokenRole, secret_hash
from cube.trust import ca_rotation
from tests.fakes.rotation_world import World
from tests.support.trust.ca_rotation_loops import Loops, begin_rotation
from tests.support.virtual_time import run_virtual


def test_leader_distributes_a_new_cluster_key_that_another_node_generated() -> None:
    async def main() -> None:
        world = World()
        loops = Loops(world)
        loops.fails = 2
        begin_rotation(world, "b")
        await loops.until_done(30)
        assert loops.handed == [("b", "a"), ("a", "c")]

    run_virtual(main())


def test_ca_rotation_waits_for_down_node_while_others_receive_the_key() -> None:
    async def main() -> None:
        world = World()
        loops = Loops(world)
        world.down = "c"
        begin_rotation(world, "a")
        with pytest.raises(TimeoutError):
            await loops.until_done(4 * ca_rotation.KEY_LOST_AFTER_S)
        assert ("a", "b") in loops.handed
        assert world.state.trust.rotation is not None
        assert loops.proposed == {}
        world.down = ""
        await loops.until_done(30)

    run_virtual(main())


def test_ca_rotation_neither_waits_for_removed_node_nor_sends_it_the_key() -> None:
    async def main() -> None:
        world = World()
        world.down = "c"
        world.commit(c.SetNodeStatus(1, NodeId("id-c"), NodeStatus.DOWN))
        world.commit(c.RemoveNode(NodeId("id-c")))
        removed = world.nodes.pop("c")
        loops = Loops(world)
        begin_rotation(world, "a")
        await loops.until_done(30)
        assert loops.handed == [("a", "b")]
        assert removed.keyring.known.cluster_keys == (b"0" * 32,)

    run_virtual(main())


def test_new_cluster_key_lost_in_a_crash_is_replaced_after_a_timeout() -> None:
    async def main() -> None:
        world = World()
        begin_rotation(world, "b")
        world.nodes["b"].start()
        first = world.state.trust.rotation
        loops = Loops(world)
        await asyncio.sleep(ca_rotation.KEY_LOST_AFTER_S - 1)
        assert world.state.trust.rotation == first
        await loops.until_done(ca_rotation.KEY_LOST_AFTER_S + 30)
        assert loops.proposed["BeginCaRotation"] == 1

    run_virtual(main())


def test_many_secrets_are_reencrypted_across_several_log_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        world = World()
        for number in range(20):
            world.nodes["a"].set_secret(f"s{number}", bytes(100))
        monkeypatch.setattr(ca_rotation, "RESEAL_BYTES_MAX", 1_000)
        loops = Loops(world)
        begin_rotation(world, "a")
        await loops.until_done(60)
        assert loops.proposed["ResealSecrets"] == 3

    run_virtual(main())


def test_node_accepts_only_the_cluster_key_announced_in_the_log() -> None:
    world = World()
    node, other = world.nodes["a"], world.nodes["b"]
    with pytest.raises(Unavailable):
        node.rotations.take(b"x" * 32)
    begin_rotation(world, "b")
    key = other.keyring.offered[-1]
    with pytest.raises(Unavailable):
        node.rotations.take(key)  # the node has not seen the announcement yet
    node.catch_up()
    with pytest.raises(Unavailable):
        node.rotations.take(b"x" * 32)
    node.rotations.take(key)
    assert node.keyring.known.other_cluster_key == key
    assert len(node.trusted_cas()) == 2


def test_repeated_token_request_returns_the_same_token_after_key_rotation() -> None:
    world = World()
    node = world.nodes["a"]
    first = node.tokens.api_token("request")
    world.commit(c.CreateToken(first.id, secret_hash(first.secret), TokenRole.VIEWER))
    node.catch_up()
    keys = node.keyring.known
    node.keyring.take(
        msgspec.structs.replace(keys, cluster_key=b"n" * 32, other_cluster_key=keys.cluster_key)
    )
    assert node.tokens.api_token("request") == first
    assert node.tokens.api_token("another") != first
