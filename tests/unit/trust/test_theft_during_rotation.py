"""Tests that a theft reported during a rotation leads to keys that the thief cannot know."""

import asyncio

import msgspec
import pytest

from cube.data.explain.backups import is_repository_exposed
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.outcome import Done, Rejected
from cube.model.security.rotation import RotationPhase
from cube.statemachine.handlers.rotation import rejection_reason
from tests.fakes.rotation_world import World
from tests.support.builders import facts
from tests.support.trust.ca_rotation_loops import Loops, begin_rotation
from tests.support.virtual_time import run_virtual


@pytest.mark.parametrize("phase", RotationPhase)
@pytest.mark.parametrize("theft", ["rotate-ca", "node rm"])
def test_theft_during_a_rotation_is_followed_by_another_rotation(
    theft: str, phase: RotationPhase
) -> None:
    world = World()
    begin_rotation(world, "a")
    while (stolen := world.state.trust.rotation) and stolen.phase is not phase:
        world.round()
    assert stolen is not None
    if theft == "node rm":
        report: c.Body = c.RemoveNode(world.nodes.pop("c").id, compromised=True)
    else:
        report = msgspec.structs.replace(world.nodes["b"].tokens.new_ca(), compromised=True)
    assert world.commit(report) == Done()
    reported = len(world.states) - 1
    assert is_repository_exposed(world.state)
    assert isinstance(world.commit(c.RegisterNode(facts("thief"))), Rejected)

    async def finish() -> None:
        loops = Loops(world)
        await loops.until_done(60)
        async with asyncio.timeout(60):
            while world.state.trust.rotation is None:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.1)
        assert world.state.trust.rotation.compromised
        await loops.until_done(60)

    run_virtual(finish())
    trust = world.state.trust
    assert trust.cluster_key_id != stolen.cluster_key_id
    assert trust.former_ca_pem == stolen.ca_certificate_pem
    assert trust.admits_nodes
    is_issued_by = stolen.ca_certificate_pem.__eq__
    for state in world.states[reported:]:
        cas = state.trust.trusted_cas
        assert rejection_reason(state, NodeId("id-thief"), "key", is_issued_by, cas.__iter__)
        # A node that is catching up must accept a leader that joined after the second rotation.
        is_new = trust.ca_certificate_pem.__eq__
        assert not rejection_reason(
            state, NodeId("id-d"), "key", is_new, trust.trusted_cas.__iter__
        )
