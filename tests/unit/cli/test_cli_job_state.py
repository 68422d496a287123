"""Tests for the helpers that tell a command which tasks to wait for."""

import msgspec
import pytest

from cube.cli.job_state import wants_task
from cube.model.views.jobs import GroupCounts
from tests.support.cli.deployments import JOB


@pytest.mark.parametrize(
    ("status", "name", "expected"),
    [
        ("running", "shop.web.1", True),
        ("failed", "shop.web.0", True),
        ("running", "shop.web.2", False),
        ("running", "shop.worker.0", False),
        ("running", "blog.web.0", False),
        ("stopping", "shop.web.0", False),
        ("stopped", "shop.web.0", False),
    ],
)
def test_job_wants_only_the_tasks_of_its_current_version(
    status: str, name: str, expected: bool
) -> None:
    job = msgspec.structs.replace(JOB, name="shop", status=status, groups={"web": GroupCounts(2)})
    assert wants_task(job, name) is expected
