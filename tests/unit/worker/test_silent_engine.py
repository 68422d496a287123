"""Tests for the output of `cube status` and `cube why` while Docker does not respond."""

from types import SimpleNamespace

import msgspec

from cube.model import commands as c
from cube.model.job import DriverName
from cube.model.launch import DriverInfo
from tests.fakes.log import FakeLogCluster
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.cluster.peers import Node
from tests.support.virtual_time import run_virtual


def test_status_and_why_commands_report_tasks_on_an_unresponsive_engine() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, driver=DriverName.DOCKER, image="i"))
    cluster.settle()
    old_facts = cluster.state.nodes[cluster.node("a")].facts
    drivers = {**old_facts.drivers, "docker": DriverInfo("docker", False, "not responding")}
    cluster.do(c.RegisterNode(msgspec.structs.replace(old_facts, drivers=drivers)))

    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        node.view._feed = SimpleNamespace(state=cluster.state)  # type: ignore[assignment]
        assert any("a: not responding" in one for one in node.view.warnings())
        found = await node.view.why(cluster.state, "web")
        assert [one.summary for one in found] == ["1 task on a may not be running: not responding"]

    run_virtual(main())
