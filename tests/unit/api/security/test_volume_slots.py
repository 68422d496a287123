"""Tests that a viewer's slow volume requests do not delay an operator's."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.api.call import VOLUME_TOOLS_MAX, ApiSettings
from cube.model import commands as c
from cube.model.diagnostics.node_gc import Waste
from cube.model.job import DriverName
from cube.model.launch import DriverInfo
from cube.model.security.trust import TokenRole
from cube.ports.volumes import VolumeSnapshot
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import World
from tests.unit.api.passing import create_token, forwarding_access
from tests.unit.api.story import with_backups

DEADLINE_S = 5.0  # shorter than the timeouts after which the viewer's requests free their slots


class StalledEngine(FakeLocalVolumes):
    """An engine whose first VOLUME_TOOLS_MAX calls block until `resume` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0
        self.is_full, self.resume = asyncio.Event(), asyncio.Event()

    async def _stall(self) -> None:
        self.calls += 1
        if self.calls == VOLUME_TOOLS_MAX:
            self.is_full.set()
        if self.calls <= VOLUME_TOOLS_MAX:
            await self.resume.wait()

    async def snapshots(self, name: str, id_: str = "") -> list[VolumeSnapshot]:
        await self._stall()
        return []

    async def free_bytes(self) -> int:
        await self._stall()
        return self.free

    async def waste(self) -> Waste:
        await self._stall()
        return Waste()

    async def volume_names(self) -> list[str]:
        await self._stall()
        return []


@pytest.fixture
async def nodes() -> AsyncIterator[dict[str, Served]]:
    """Yield two nodes that require tokens. Only n1 has an engine."""
    world, access = World(), forwarding_access()
    async with (
        served(world, "n1", ApiSettings(), access) as first,
        served(world, "n2", ApiSettings(), access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        with_backups(first)
        for node in list(world.state.nodes.values()):
            drivers = {
                DriverName.DOCKER: DriverInfo(name=DriverName.DOCKER, healthy=node.name == "n1")
            }
            world.do(c.RegisterNode(msgspec.structs.replace(node.facts, drivers=drivers)))
        yield {"n1": first, "n2": second}


@pytest.mark.parametrize("via", ["n1", "n2"])
@pytest.mark.parametrize("role", ["viewer", "deployer"])
@pytest.mark.parametrize(
    "path",
    [
        "/v1/volumes/blog_db/history",
        "/v1/nodes/n1/volume-space",
        "/v1/nodes/n1/volumes",
        "/v1/nodes/n1/gc",
    ],
)
async def test_operator_is_served_while_other_tokens_use_all_their_volume_slots(
    nodes: dict[str, Served], via: str, role: str, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = nodes["n1"].shared.volumes = StalledEngine()
    monkeypatch.setattr(nodes["n1"].cluster.local_tasks, "volume_names", engine.volume_names)
    monkeypatch.setattr(nodes["n1"].cluster.node_gc, "waste", engine.waste)

    async def get(role: str) -> int:
        async with nodes[via].client.get(path, headers=bearer(IDS[role])) as response:
            await response.read()
            return response.status

    flood = asyncio.gather(*(get(role) for _ in range(10 * VOLUME_TOOLS_MAX)))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.wait, [flood])
        stack.callback(engine.resume.set)
        async with asyncio.timeout(DEADLINE_S):
            await engine.is_full.wait()
            assert await get("operator") == 200
        assert engine.calls == VOLUME_TOOLS_MAX + 1
    assert set(flood.result()) == {200}
