"""Tests for creating the Docker network that the cluster's tasks attach to."""

import asyncio
from typing import Any

import pytest

from cube.drivers.docker.driver import DockerDriver
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.errors import DriverFailed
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


LAUNCH = Launch(
    cluster_id=ClusterId("c"),
    node_id=NodeId("n"),
    task_id=TaskId("t"),
    task_name="t",
    job="j",
    group="g",
    attempt=1,
    network=LaunchNetwork(address="10.212.1.2"),
)


async def test_missing_network_is_created_once_for_concurrent_tasks() -> None:
    driver = DockerDriver(ClusterId("c"), NodeId("n"), DockerSettings(), FakeClock())
    engine: Any = Engine()
    driver._maybe_engine = engine
    repaired = await asyncio.gather(
        *(driver._restore_missing(LAUNCH, "network_missing") for _ in range(3))
    )
    assert (repaired, engine.calls) == ([True] * 3, 1)
    # the network has gone missing again
    assert await driver._restore_missing(LAUNCH, "network_missing")
    assert engine.calls == 2


@pytest.mark.parametrize(("failures", "error"), [(2, "started"), (100, "network_missing")])
async def test_start_recreates_a_network_that_is_removed_again_but_not_forever(
    failures: int, error: str
) -> None:
    """A node's first task creates the network, which is unused and may be swept until it starts."""
    codes = iter(["network_missing"] * failures + ["started"])

    async def try_start(*_: object, **__: object) -> None:
        raise DriverFailed(next(codes), "", transient=False)

    driver: Any = DockerDriver(ClusterId("c"), NodeId("n"), DockerSettings(), FakeClock())
    driver._maybe_engine, driver._try_start = Engine(), try_start
    with pytest.raises(DriverFailed) as raised:
        await driver._start(LAUNCH, None)
    assert raised.value.code == error
