"""Tests that judge a few sequences. `scripts/campaigns/simulate --releases` judges many."""

import pytest

from tests.support.simulation.rig import simulate


@pytest.mark.parametrize("story", ["database-and-application", "mistyped-check"])
def test_story_breaks_no_rule(story: str) -> None:
    code, _, report = simulate("--releases", "--story", story, "--seed", 1)
    assert code == 0, report
