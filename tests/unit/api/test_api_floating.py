"""Tests for what the API and the command line accept and say about the floating address."""

from __future__ import annotations

import pytest

from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.network.floating import AddressReport, Hindrance, LeaseAddress
from tests.fakes.mesh_cluster import mesh_facts
from tests.fakes.served import served
from tests.fakes.site_cluster import SiteCluster
from tests.support.command_line import cube

ADDRESS = "192.0.2.50"


@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("192.0.2.2", "is the address of n2"),
        ("10.212.0.9", "is in the tasks' network"),
        ("2001:db8::50", "IPv6 is not supported"),
    ],
)
async def test_unusable_address_is_refused_with_the_reason(address: str, problem: str) -> None:
    async with served(SiteCluster()) as api:
        code, _, err = await cube(api, "cluster", "settings", f"ingress_address={address}")
        assert (code, problem in err) == (2, True)
        assert api.world.state.settings.ingress.address == ""


async def test_status_shows_the_holder_or_why_there_is_none() -> None:
    async with served(SiteCluster(mesh_facts("n1"))) as api:
        assert "Floating" not in (await cube(api, "status"))[1]
        await cube(api, "cluster", "settings", f"ingress_address={ADDRESS}")
        report = AddressReport(ADDRESS, Hindrance.NOT_ROOT)
        api.world.do(c.RegisterNode(mesh_facts("n1", floating=report)))
        out = (await cube(api, "status"))[1]
        assert f"Floating address {ADDRESS} on no node" in out
        assert "on n1, the agent is not running as root" in out
        api.world.do(LeaseAddress(ADDRESS, NodeId("id-n1"), 4_500, 0))
        assert f"Floating address {ADDRESS} on n1" in (await cube(api, "status"))[1]
