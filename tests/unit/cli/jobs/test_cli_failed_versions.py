"""Tests of the hints that commands give for a version that has failed."""

from typing import Any

import pytest

from cube.model.resources import Resources
from tests.fakes.scheduler_cluster import Cluster, web
from tests.fakes.served import served
from tests.support.command_line import cube


@pytest.mark.parametrize(
    "line", ["status web", "deployment show web.v2", "deployment watch web.v2"]
)
@pytest.mark.parametrize(
    ("changes", "has_tasks"),
    [({"command": ("broken",)}, True), ({"resources": Resources(999_000, 1, 0)}, False)],
)
async def test_logs_are_suggested_only_for_a_version_with_tasks(
    line: str, changes: dict[str, Any], has_tasks: bool
) -> None:
    cluster = Cluster("n1")
    for spec in (web(1), web(1, **changes)):
        cluster.submit(spec)
        cluster.roll()
    async with served(cluster) as api:
        _, out, err = await cube(api, line)
    assert ("cube logs web --version 2" if has_tasks else "cube why web") in out + err
    assert ("cube logs" in out + err) == has_tasks
