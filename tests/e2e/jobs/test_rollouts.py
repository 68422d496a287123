"""Tests for updating and draining a service under load, on real agents and Docker."""

import time
from collections.abc import Iterator

import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import Json, TestCluster, task_identity, wait_for
from tests.e2e.registry import empty_registry
from tests.e2e.rollouts import (
    COUNT,
    JOB,
    POINTS,
    crash_loop,
    docker_nodes,
    entries,
    kill_leader_at,
    load_of,
    rolled_out,
    service,
    submit,
    wait_for_deployment,
)
from tests.support.ports import free_port

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

CRASH_S = 20
# Maximum number of Raft log entries that six tasks may generate in CRASH_S. Each task is limited to
# 30 status reports per minute; otherwise there would be thousands.
CRASH_ENTRIES_MAX = 6 * 30


@pytest.fixture(scope="module")
def three(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[TestCluster]:
    """Yield a shared three-node cluster. Each test must restore the cluster's original state."""
    directory = tmp_path_factory.mktemp("nodes")
    # On a busy machine, a killed agent needs longer than the default grace period to restart. It
    # would be declared down, and its tasks would rightly stop counting as endpoints.
    with docker_nodes(directory, engine_for_tests(), 3, CUBE_CLUSTER_NODE_GRACE="2m") as cluster:
        failures = request.session.testsfailed
        yield cluster
        if request.session.testsfailed > failures:
            print(cluster.logs())


@pytest.fixture(scope="module")
def shop(three: TestCluster) -> TestCluster:
    """Return the shared cluster after deploying the `shop` service to it."""
    rolled_out(three, submit(three, service("first")))
    return three


def address(task: Json) -> str:
    return f"{task['address']}:{task['ports']['http']['host']}"


def test_no_request_fails_during_rolling_update_under_load(shop: TestCluster) -> None:
    before = shop.serving(JOB, COUNT)
    with load_of(shop) as load:
        after = rolled_out(shop, submit(shop, service("second")))
    load.check(lowest=COUNT)
    assert not {task["id"] for task in before} & {task["id"] for task in after}
    addresses = {address(task) for task in [*before, *after]}
    assert set(load.by_endpoint) == addresses, "every task of both versions answered"
    print(f"{load.requests} requests")


def test_deployment_of_missing_image_rolls_back_automatically(shop: TestCluster) -> None:
    before = {task_identity(task) for task in shop.serving(JOB, COUNT)}
    with empty_registry() as registry, load_of(shop) as load:
        bad = service("bad", image=f"{registry}/ghost:1", restart={"attempts": 1, "delay": "100ms"})
        deployment = wait_for_deployment(shop, submit(shop, bad))
    assert deployment["status"] == "rolled_back"
    assert "ghost:1" in deployment["message"]
    assert "check the image's name" in deployment["message"]
    assert {task_identity(task) for task in shop.serving(JOB, COUNT)} == before
    load.check(lowest=COUNT)


@pytest.mark.variation
def test_image_pull_from_unreachable_registry_is_retried_until_the_deployment_deadline(
    shop: TestCluster,
) -> None:
    before = {task_identity(task) for task in shop.serving(JOB, COUNT)}
    image = f"127.0.0.1:{free_port()}/ghost:1"
    update = service("any")["groups"]["web"]["update"]
    bad = service("bad", image=image, update={**update, "deadline": "3s"})
    deployment = wait_for_deployment(shop, submit(shop, bad))
    assert deployment["status"] == "rolled_back"
    assert "no new task became healthy within 3s" in deployment["message"]
    assert "ghost:1" in deployment["message"]
    assert {task_identity(task) for task in shop.serving(JOB, COUNT)} == before


@pytest.mark.variation
def test_no_request_fails_during_node_drain_under_load(shop: TestCluster) -> None:
    node = shop.follower()
    node_id = node.get("/v1/status")["node"]["id"]
    before = shop.serving(JOB, COUNT)
    moved = {task["id"] for task in before if task["node_id"] == node_id}
    assert moved
    with load_of(shop) as load:
        shop.leader().call("PUT", f"/v1/nodes/{node_id}/drain", {"deadline": "5m"})
        wait_for("the node is empty", lambda: node.get(f"/v1/nodes/{node_id}")["tasks"] == 0, 120)
        after = shop.serving(JOB, COUNT)
    load.check(lowest=COUNT)
    untouched = {task_identity(task) for task in before if task["id"] not in moved}
    assert untouched < {task_identity(task) for task in after}, "nothing else was touched"
    shop.leader().call("PUT", f"/v1/nodes/{node_id}/drain", None)


@pytest.mark.variation
def test_rollout_completes_without_failed_requests_when_leader_dies(shop: TestCluster) -> None:
    [point] = [point for point in POINTS if point.name == "one serves"]
    death = kill_leader_at(shop, point, "third")
    assert death.failures == []
    assert death.lowest >= death.promised == COUNT
    print(death)


@pytest.mark.variation
def test_crash_looping_tasks_do_not_flood_the_raft_log(three: TestCluster) -> None:
    three.running()[0].call("POST", "/v1/jobs", crash_loop(6))
    before = entries(three)
    time.sleep(CRASH_S)  # Sleep for a fixed time, because the test measures a rate.
    counted = entries(three) - before
    assert 6 < counted <= CRASH_ENTRIES_MAX
    three.running()[0].call("DELETE", "/v1/jobs/crash")
    print(f"{counted} entries in {CRASH_S} s")
