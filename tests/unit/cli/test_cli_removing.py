"""Tests for how `cube stop` and `cube rm` wait for tasks to exit."""

import msgspec
import pytest

from cube.cli.job_state import stop_s
from cube.cli.waiting.rollout import tasks_gone
from cube.model.views.jobs import GroupCounts, JobView
from tests.fakes.client import FakeClient
from tests.support.cli.progress_output import TASK


@pytest.mark.parametrize(
    ("state", "desired", "is_gone"),
    [
        ("running", "remove", False),
        ("stopping", "remove", False),
        ("completed", "remove", True),
        ("lost", "remove", True),  # the task's node learns of the removal when it reconnects
        ("running", "run", True),  # the task belongs to a new job with the same name
    ],
)
def test_job_removal_waits_until_the_tasks_of_the_removed_job_have_stopped(
    state: str, desired: str, is_gone: bool
) -> None:
    client = FakeClient(tasks=[msgspec.structs.replace(TASK, state=state, desired=desired)])
    assert tasks_gone(client, "j", "remove") is is_gone


def test_stop_command_waits_for_the_group_with_the_longest_shutdown_time() -> None:
    groups: dict[str, object] = {
        "a": {"stop_timeout": 300, "shutdown_delay": 2.5},
        "b": {"stop_timeout": 10},
    }
    counts = GroupCounts(count=1, running=1, healthy=1, pending=0, failed=0)
    job = JobView(
        name="j",
        type="service",
        version=1,
        status="running",
        spec={"groups": groups},
        groups=dict.fromkeys(groups, counts),
        created_at=None,
        modified_index=1,
    )
    assert stop_s(job) == 302.5
