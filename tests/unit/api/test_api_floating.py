"""Tests for what the API and the command line accept and say about the floating address."""

import asyncio

import pytest

from cube.api.handlers.cluster import settings
from cube.cluster.state_feed import until
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.network.floating import AddressReport, Hindrance, LeaseAddress
from tests.fakes.mesh_cluster import mesh_facts
from tests.fakes.served import served
from tests.fakes.site_cluster import SiteCluster
from tests.support.command_line import cube

ADDRESS = "192.0.2.50"
OTHER = "198.51.100.50"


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


@pytest.mark.parametrize("through", ["api", "command line"])
@pytest.mark.parametrize("works", [True, False])
async def test_working_address_is_restored_unless_a_node_takes_the_new_one(
    through: str, works: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(settings, "LAST_CHANCE_S", 0)
    world = SiteCluster(mesh_facts("n1"))

    async def change(address: str) -> tuple[bool, str]:
        if through == "command line":
            done = await cube(api, f"cluster settings ingress_address={address}")
            return done.code == 0, done.err
        response = await api.client.put("/v1/cluster/settings", json={"ingress_address": address})
        return response.ok, await response.text()

    async with served(world) as api:
        await change(ADDRESS)
        world.do(LeaseAddress(ADDRESS, NodeId("id-n1"), 4_500, 0))
        changing = asyncio.create_task(change(OTHER))
        await until(world, lambda state: state.settings.ingress.address == OTHER)
        if works:
            world.do(LeaseAddress(OTHER, NodeId("id-n1"), 4_500, 1))
        else:
            report = AddressReport(OTHER, Hindrance.OTHER_LAN)
            world.do(c.RegisterNode(mesh_facts("n1", floating=report)))
        is_accepted, text = await changing
    assert is_accepted == works
    assert world.state.settings.ingress.address == (OTHER if works else ADDRESS)
    assert (f"any connected LAN; reverted to {ADDRESS}" in text) != works
