"""Tests that cluster time follows the majority of nodes and recovers from wrong clocks."""

import datetime
import time

import pytest

from tests.e2e.harness import Json, Node, TestCluster, wait_for
from tests.faults.clocks import Clock, build, why_no_clocks

pytestmark = pytest.mark.e2e

HOUR_MS = 3_600_000
TO_2099_MS = 73 * 365 * 24 * HOUR_MS
JOB = """
name = "minutely"
type = "cron"
cron = { schedule = "* * * * *" }
[groups.report]
driver = "process"
command = ["true"]
"""


def from_now_s(rfc3339: str) -> float:
    return datetime.datetime.fromisoformat(rfc3339).timestamp() - time.time()


@pytest.mark.variation
def test_cluster_time_recovers_from_clocks_set_far_ahead(cluster: TestCluster) -> None:
    """The first node starts in 2099. Later, the leader's clock jumps two hours ahead."""
    if why_no_clocks():
        pytest.skip(why_no_clocks())
    build(cluster.directory)
    clocks: dict[str, Clock] = {}

    def start(name: str, *join: Node, off_ms: int = 0) -> Node:
        clocks[name] = Clock(cluster.directory, name)
        clocks[name].step(off_ms)
        cluster.environment |= clocks[name].environment
        return cluster.start(cluster.add(name), *join)

    def job() -> Json:
        return cluster.running()[0].get("/v1/jobs/minutely")

    first = start("n1", off_ms=TO_2099_MS)
    wait_for("the first node is ready", first.is_ready)
    cluster.cube("run", "-", "--detach", stdin=JOB.encode())
    assert from_now_s(job()["created_at"]) > 72 * 365 * 86_400
    clocks["n1"].step(0)
    wait_for("time is back", lambda: from_now_s(job()["next_run_at"]) < 90)
    assert abs(from_now_s(job()["created_at"])) < 60

    for name in ("n2", "n3"):
        start(name, first)
    wait_for("every node is ready", lambda: cluster.all_ready(3))
    cluster.voters(3)
    wrong = cluster.leader()
    clocks[wrong.name].step(2 * HOUR_MS)
    wait_for("another node leads", lambda: cluster.leader() is not wrong)
    at = cluster.leader()
    warning = f"clocks differ: {wrong.name} is 2h ahead; synchronize them"
    wait_for("status names it", lambda: warning in cluster.cube("status", at=at).stdout)
    assert from_now_s(job()["next_run_at"]) < 90
    events = at.get("/v1/nodes")["items"]
    assert all(from_now_s(node["joined_at"]) < 5 for node in events if node.get("joined_at"))

    # Simulate all hosts staying powered off until their certificates have expired.
    for node in cluster.nodes:
        node.terminate()
    for node in cluster.nodes:
        clocks[node.name].step(100 * 24 * HOUR_MS)
        cluster.environment |= clocks[node.name].environment
        cluster.start(node)
    wait_for("they have renewed them", lambda: cluster.all_ready(3))
