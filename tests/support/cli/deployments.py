"""Helpers for unit/cli/jobs/test_cli_deployments.py, which other tests use too."""

from cube.model.views.jobs import GroupCounts, JobView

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
