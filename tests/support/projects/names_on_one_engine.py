"""Helpers for e2e/jobs/test_names_on_one_engine.py, which other tests use too."""

from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready


def form_cluster(cluster: TestCluster, count: int) -> None:
    cluster.form(count)
    wait_for("every node's engine answers", lambda: docker_ready(cluster))
