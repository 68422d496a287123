"""Tests that judge a few sequences. `scripts/campaigns/simulate --releases` judges many."""

import pytest

from tests.simulation.releases.stories import STORIES
from tests.support.simulation.rig import simulate

# A seed that has failed stays here. Any change to the sequences gives it other steps, so add a story too.
SEEDS = (1011, 2002, 2009, 4022, 4025, 4121, 4408, 4442, 4569)


@pytest.mark.parametrize("story", STORIES)
def test_story_breaks_no_rule(story: str) -> None:
    code, _, report = simulate("--releases", "--story", story, "--seed", 1)
    assert code == 0, report


@pytest.mark.parametrize("seed", SEEDS)
def test_sequence_breaks_no_rule(seed: int) -> None:
    code, summary, report = simulate("--releases", "--seed", seed)
    assert code == 0, report
    assert any(what.startswith("advice: ") for what in summary["happened"])
