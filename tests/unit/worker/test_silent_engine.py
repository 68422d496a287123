"""What `cube status` and `cube why` say while an engine does not respond."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec

from cube.model import commands as c
from cube.model.job import DriverName
from cube.model.launch import DriverInfo
from tests.fakes.log import FakeLogCluster
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.virtual_time import run_virtual
from tests.unit.agent.test_peers import Node


def test_running_tasks_of_a_silent_engine_are_a_warning_and_a_reason() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, driver=DriverName.DOCKER, image="i"))
    cluster.settle()
    was = cluster.state.nodes[cluster.node("a")].facts
    drivers = {**was.drivers, "docker": DriverInfo("docker", False, "not responding")}
    cluster.do(c.RegisterNode(msgspec.structs.replace(was, drivers=drivers)))

    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        node.view._feed = SimpleNamespace(state=cluster.state)  # type: ignore[assignment]
        assert any("a: not responding" in one for one in node.view.warnings())
        found = await node.view.why(cluster.state, "web")
        assert [one.summary for one in found] == ["1 task on a may not be running: not responding"]

    run_virtual(main())
