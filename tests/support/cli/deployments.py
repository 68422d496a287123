"""Helpers for unit/cli/jobs/test_cli_deployments.py, which other tests use too."""

from typing import Any

import msgspec

from cube.model.views.jobs import GroupCounts, JobView
from cube.model.views.tasks import TaskView

JOB = JobView(
    name="j",
    type="service",
    version=2,
    status="running",
    spec={},
    created_at=None,
    groups={"g": GroupCounts(0)},
    modified_index=1,
)


def task(id_: str, **changes: Any) -> TaskView:
    found = TaskView(
        id=id_,
        name="j.g.0",
        job="j",
        group="g",
        slot=0,
        version=2,
        attempt=1,
        node_id="a",
        node_name="n1",
        state="running",
        desired="run",
        health=None,
        driver="process",
        image=None,
        handle="1",
        address="127.0.0.1",
        ports={},
        restarts=0,
        exit_code=None,
        oom_killed=False,
        reason="",
        message="",
        created_at=None,
        started_at=None,
        finished_at=None,
        history=(),
    )
    return msgspec.structs.replace(found, **changes)
