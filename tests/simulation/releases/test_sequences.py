"""Tests that judge a few sequences. `scripts/campaigns/simulate --releases` judges many."""

import pytest

from tests.support.simulation.rig import simulate

STORIES = (
    "repaired-migration",
    "database-and-application",
    "new-password",
    "silent-build-with-uploads",
    "mistyped-check",
    "variable-after-a-failover",
    "rollback-of-a-variable",
    "rollback-of-static-files",
    "database-and-more-replicas",
    "rollback-of-the-database-and-a-hook",
)


@pytest.mark.parametrize("story", STORIES)
def test_story_breaks_no_rule(story: str) -> None:
    code, _, report = simulate("--releases", "--story", story, "--seed", 1)
    assert code == 0, report
