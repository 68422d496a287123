"""Tests for the warning that task states may be stale when Docker does not respond."""

import msgspec

from cube.model import commands as c
from cube.model.job import DriverName
from cube.model.launch import DriverInfo
from cube.model.resources import DISK_FACT, DISK_SHORT
from cube.scheduler.why.nodes import explain_silent, silent_drivers
from tests.fakes.scheduler_cluster import Cluster, web

WHY = "the Docker Engine at unix:///d: not responding (timed out)"


def set_driver(cluster: Cluster, info: DriverInfo) -> None:
    facts = cluster.state.nodes[cluster.node("a")].facts
    drivers = {**facts.drivers, "docker": info}
    cluster.do(c.RegisterNode(msgspec.structs.replace(facts, drivers=drivers)))


def test_unresponsive_engine_is_reported_only_on_nodes_with_tasks() -> None:
    cluster = Cluster("a", "b")
    set_driver(cluster, DriverInfo("docker", False, WHY))
    assert silent_drivers(cluster.state) == []  # the node has no tasks yet
    set_driver(cluster, DriverInfo("docker", True))
    cluster.submit(web(2, driver=DriverName.DOCKER, image="i"))
    cluster.settle()
    job = cluster.state.job_named("web")
    assert job is not None
    assert (silent_drivers(cluster.state), explain_silent(cluster.state, job)) == ([], [])
    set_driver(cluster, DriverInfo("docker", False, WHY))
    assert silent_drivers(cluster.state) == [
        f"a: {WHY}; the state of its 1 task may be out of date"
    ]
    [found] = explain_silent(cluster.state, job)
    assert found.summary == f"1 task on a may not be running: {WHY}"
    # An engine that is only low on disk space still responds.
    set_driver(cluster, DriverInfo("docker", False, "disk full", {DISK_FACT: DISK_SHORT}))
    assert silent_drivers(cluster.state) == []
