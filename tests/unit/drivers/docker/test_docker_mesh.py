"""Tests for creating the Docker network that the cluster's tasks attach to."""

from __future__ import annotations

import asyncio
from typing import Any

from cube.drivers.docker.driver import DockerDriver
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch, LaunchNetwork
from tests.fakes.clock import FakeClock


class Engine:
    """A fake Docker Engine that counts calls and yields to the event loop during each call."""

    def __init__(self) -> None:
        self.calls = 0

    async def call(self, _make: Any) -> None:
        await asyncio.sleep(0)
        self.calls += 1


async def test_missing_network_is_created_once_for_concurrent_tasks() -> None:
    driver = DockerDriver(ClusterId("c"), NodeId("n"), DockerSettings(), FakeClock())
    engine: Any = Engine()
    driver._maybe_engine = engine
    launch = Launch(
        cluster_id=ClusterId("c"),
        node_id=NodeId("n"),
        task_id=TaskId("t"),
        task_name="t",
        job="j",
        group="g",
        attempt=1,
        network=LaunchNetwork(address="10.212.1.2"),
    )
    repaired = await asyncio.gather(
        *(driver._restore_missing(launch, "network_missing") for _ in range(3))
    )
    assert (repaired, engine.calls) == ([True] * 3, 1)
    # the network has gone missing again
    assert await driver._restore_missing(launch, "network_missing")
    assert engine.calls == 2
