"""Tests that a leased container is gone before its replacement starts, without its agent.

All hosts share one kernel, so the start and exit of their containers can be compared directly.
"""

import contextlib
import os
import select
import signal
from collections.abc import Iterator

import docker
import pytest

from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.networked import Networked, networked
from tests.support.protection import is_protected

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker]

NODES = 3
TIMEOUT_S = 180


@pytest.fixture(scope="module")
def cluster() -> Iterator[Networked]:
    # Nodes are marked down long before their tasks stop, so only the lease delays a replacement.
    with networked(NODES, CUBE_CLUSTER_NODE_GRACE="3s", CUBE_CLUSTER_AGENT_GRACE="0s") as made:
        yield made


def deploy(cluster: Networked, name: str, lost_after: str) -> tuple[Json, Agent]:
    """Start a container that ignores its stop signal. Return its task and its node."""
    avoided = {"attribute": "node.name", "operator": "!=", "value": cluster.leader().name}
    group = {
        "image": "busybox",
        "command": ["sh", "-c", "trap '' TERM; while :; do sleep 1; done"],
        "at_most_one": True,
        "lost_after": lost_after,
        "stop_timeout": "2s",
        "placement": {"constraints": [avoided]},
    }
    cluster.leader().call(
        "POST", "/v1/jobs", {"name": name, "type": "service", "groups": {name: group}}
    )
    [task] = cluster.wait_for("it runs", lambda: cluster.tasks(name))
    return task, next(agent for agent in cluster.agents if agent.name == task["node_name"])


@contextlib.contextmanager
def exit_of(cluster: Networked, agent: Agent, task: Json) -> Iterator[int]:
    """Yield a descriptor that becomes readable when the task's container has exited."""
    with contextlib.closing(docker.APIClient(cluster.network.engine(agent.number))) as client:
        pidfd = os.pidfd_open(client.inspect_container(task["handle"])["State"]["Pid"])
    try:
        yield pidfd
    finally:
        os.close(pidfd)


@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_container_has_exited_when_its_replacement_is_placed(
    cluster: Networked, fault: str
) -> None:
    task, node = deploy(cluster, fault, "5s")
    leader = cluster.leader()

    def is_replaced() -> bool:
        tasks = (leader.try_get(f"/v1/tasks?job={fault}") or {"items": []})["items"]
        return any(one["fence"] > task["fence"] for one in tasks)

    with exit_of(cluster, node, task) as exited:
        if fault == "killed":
            node.kill()
        else:
            node.signal(signal.SIGSTOP)
        try:
            cluster.wait_for("it is replaced", is_replaced)
            assert select.select([exited], [], [], 0)[0], "the old container still runs"
        finally:
            if fault == "killed":
                cluster.start(node)
            else:
                node.signal(signal.SIGCONT)
    cluster.wait_for("all are ready again", lambda: cluster.all_ready(NODES))
    cluster.wait_for("its guard is released", lambda: not any(node.directory.glob("guards/*")))
    leader.call("DELETE", f"/v1/jobs/{fault}")
    cluster.check_logs()


@pytest.mark.variation
def test_container_keeps_running_when_its_agent_restarts_within_the_lease(
    cluster: Networked,
) -> None:
    task, node = deploy(cluster, "kept", "5m")
    record = node.directory / "guards" / task["id"]
    before = record.read_bytes()
    with exit_of(cluster, node, task) as exited:
        node.terminate()
        cluster.wait_ready(cluster.start(node))
        cluster.wait_for("it has a new guard", lambda: record.read_bytes() != before)
        cluster.wait_for("all are ready again", lambda: cluster.all_ready(NODES))
        assert not select.select([exited], [], [], 0)[0]
    assert [one["handle"] for one in cluster.tasks("kept")] == [task["handle"]]
    cluster.leader().call("DELETE", "/v1/jobs/kept")
    cluster.wait_for("its guard is released", lambda: not record.exists())
    cluster.check_logs()


PROJECT = """
name: wiki
services:
  files:
    image: busybox
    command: [sh, -c, "trap '' TERM; touch /data/page; sleep 3; httpd -f -h /data"]
    healthcheck: {test: wget -qO- 127.0.0.1/page, start_period: 5m}
    stop_grace_period: 1h
    volumes: [/data]
  reader:
    image: busybox
    command: [sh, -c, "wget -qO /tmp/page 127.0.0.1/page && sleep 1d"]
    healthcheck: {test: ls /tmp/page, start_period: 5m}
    network_mode: service:files
    restart: "no"
    depends_on: {files: {condition: service_healthy}}
"""


@pytest.mark.variation
def test_running_project_gets_a_lease_and_fails_over_in_order(cluster: Networked) -> None:
    file = cluster.directory / "wiki.yaml"
    file.write_text(PROJECT)
    cluster.cube("run", "--detach", str(file))
    [home] = wait_for("it runs", lambda: cluster.homes("reader"), TIMEOUT_S)
    [task] = cluster.tasks("files")
    node = next(agent for agent in cluster.agents if agent.name == task["node_name"])
    other = next(agent for agent in cluster.agents if agent is not node)

    def volumes() -> list[Json]:
        return list((other.try_get("/v1/volumes") or {"items": []})["items"])

    with exit_of(cluster, node, task) as exited:
        file.write_text(PROJECT + "x-cube: {max_loss: 1m}")
        cluster.cube("run", "--detach", str(file))
        wait_for("it is protected", lambda: is_protected(other, "wiki"), TIMEOUT_S)
        assert not select.select([exited], [], [], 0)[0], "the container was restarted"
        node.kill()
        try:
            wait_for("it fails over", lambda: any(one["failover"] for one in volumes()), TIMEOUT_S)
            assert select.select([exited], [], [], 0)[0], "the old container still runs"
            wait_for("it is back", lambda: set(cluster.homes("reader")) - {home}, TIMEOUT_S)
        finally:
            cluster.start(node)
    cluster.wait_for("all are ready again", lambda: cluster.all_ready(NODES))
    cluster.check_logs()
