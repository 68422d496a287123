"""Helpers for unit/worker/core/test_worker_parts.py, which other tests use too."""

from typing import Any

from cube.model.ids import ClusterId, NodeId
from cube.model.job import (
    Protocol,
)
from cube.model.launch import Launch
from cube.model.task import TaskPort
from cube.worker.core.launch import LocalNode, build_launch
from tests.support import builders
from tests.support.worker.machine import make_task

NODE = LocalNode(ClusterId("c"), NodeId("a"), "node-a", "10.0.0.1")
PORTS = (TaskPort("my-http", 20_001, 80, Protocol.TCP), TaskPort("dns", 20_002, 0, Protocol.UDP))


def launch_of(driver: str, node: LocalNode = NODE, **group: Any) -> Launch:
    launch = build_launch(
        make_task(driver=driver, ports=PORTS, slot=2, version=7, fence=41),
        builders.group(**group),
        3,
        node,
    )
    assert isinstance(launch, Launch)
    return launch
