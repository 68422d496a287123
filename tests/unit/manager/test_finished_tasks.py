"""Tests that all reports agree on whether a service that has exited is down."""

import pytest

from cube.api.recoveries import is_down_without
from cube.api.shortfalls import JobGaps
from cube.model.views.forecast import STAYS_DOWN
from tests.support.compose_cluster import ComposeCluster, Tree, service


@pytest.mark.parametrize(
    ("setup", "is_down"),
    [
        ({"restart": "on-failure"}, False),
        ({"restart": "no"}, False),
        ({}, False),
        ({"restart": "on-failure", "deploy": {"replicas": 2}}, False),
        ({"restart": "on-failure", "deploy": {"mode": "global"}}, False),
        ({"restart": "on-failure", "ports": ["8080:80"]}, True),
    ],
)
def test_forecast_and_findings_agree_about_a_service_that_exited(
    setup: Tree, is_down: bool
) -> None:
    cluster = ComposeCluster()
    cluster.deploy({"web": service("web"), "setup": service("web") | setup})
    for task in cluster.tasks_of("setup"):
        cluster.report(task, "completed", exit_code=0, released=True)
    cluster.settle()
    gaps = JobGaps(cluster.state, cluster.shop, cluster.now_ms, list, lambda _: False)
    assert bool(list(gaps.find({}))) is is_down
    outcomes = {job.outcome for host in cluster.forecast().hosts for job in host.jobs}
    assert (STAYS_DOWN in outcomes) is is_down
    assert is_down or is_down_without(cluster.state, cluster.shop, ["web"])
