"""Tests that failed health checks and one-shot services cause restarts only when configured to."""

from typing import Any

import pytest

from cube.jobfile.warnings import warnings
from cube.model.spelling import JOB_FILE
from tests.unit.compose.composing import composed, service, service_errors


@pytest.mark.parametrize("restart", ["no", "always", "unless-stopped", "on-failure"])
def test_failing_healthcheck_does_not_restart_the_task_by_default(restart: str) -> None:
    [check] = service({"restart": restart, "healthcheck": {"test": "true"}}).checks
    assert check.on_failure == "ignore"


def test_failing_healthcheck_restarts_the_task_when_the_cube_extension_requests_it() -> None:
    [check] = service({"healthcheck": {"test": "true", "x-cube": {"on_failure": "restart"}}}).checks
    assert check.on_failure == "restart"
    assert service_errors({"healthcheck": {"test": "true", "x-cube": {"on_failure": "reboot"}}})


@pytest.mark.parametrize(
    ("keys", "policy"),
    [
        ({}, "never"),
        ({"deploy": {"replicas": 1}}, "never"),
        ({"restart": "on-failure:2"}, "on-failure"),
        ({"deploy": {"restart_policy": {"condition": "on-failure"}}}, "on-failure"),
        ({"x-cube": {"restart": {"policy": "on-failure"}}}, "on-failure"),
    ],
)
def test_one_shot_compose_service_is_retried_only_with_an_explicit_restart_policy(
    keys: dict[str, Any], policy: str
) -> None:
    waits = {"migrate": {"condition": "service_completed_successfully"}}
    services = {"migrate": {"image": "x", **keys}, "web": {"image": "x", "depends_on": waits}}
    assert composed({"services": services}).spec.groups["migrate"].restart.policy == policy


@pytest.mark.parametrize(("replicas", "count"), [(1, 0), (2, 1)])
def test_replicas_that_share_a_volume_get_a_warning(replicas: int, count: int) -> None:
    mounts = {"image": "x", "volumes": ["media:/media"]}
    services = {"web": {**mounts, "deploy": {"replicas": replicas}}, "nginx": mounts}
    spec = composed({"services": services, "volumes": {"media": None}}).spec
    assert (
        sum("tasks run on the node that has" in text for text in warnings(spec, JOB_FILE)) == count
    )
