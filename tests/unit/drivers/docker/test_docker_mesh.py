"""The engine's network that tasks of the cluster hang on is made once."""

from __future__ import annotations

import asyncio
from typing import Any

from cube.drivers.docker.driver import DockerDriver
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch, LaunchNetwork
from tests.fakes.clock import FakeClock


class Engine:
    """Takes a moment for each call, and counts them."""

    def __init__(self) -> None:
        self.calls = 0

    async def call(self, _make: Any) -> None:
        await asyncio.sleep(0)
        self.calls += 1


async def test_tasks_that_miss_it_at_the_same_moment_make_it_once() -> None:
    driver = DockerDriver(ClusterId("c"), NodeId("n"), DockerSettings(), FakeClock())
    engine: Any = Engine()
    driver._maybe_engine = engine
    launch = Launch(
        cluster_id=ClusterId("c"), node_id=NodeId("n"), task_id=TaskId("t"), task_name="t",
        job="j", group="g", attempt=1, network=LaunchNetwork(address="10.212.1.2"),
    )  # fmt: skip
    mended = await asyncio.gather(*(driver._mend(launch, "network_missing") for _ in range(3)))
    assert (mended, engine.calls) == ([True] * 3, 1)
    assert await driver._mend(launch, "network_missing")  # lost again
    assert engine.calls == 2
