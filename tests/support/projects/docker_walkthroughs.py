"""Helpers for e2e/jobs/test_docker_walkthroughs.py, which other tests use too."""

import docker

from tests.e2e.harness import (
    Json,
    TestCluster,
)


def address(task: Json, port: str) -> str:
    return f"http://{task['address']}:{task['ports'][port]['host']}"


def docker_ready(cluster: TestCluster) -> bool:
    answer = cluster.running()[0].try_get("/v1/nodes")
    return answer is not None and all(n["drivers"]["docker"]["healthy"] for n in answer["items"])


def is_running(engine: docker.APIClient, container: str) -> bool:
    try:
        return bool(engine.inspect_container(container)["State"]["Running"])
    except docker.errors.NotFound:
        return False
