"""Tests that the hand-written documentation stays short enough to be read."""

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).resolve().parents[2] / "docs"
GUIDE_WORDS_MAX = 1_300
TUTORIALS_AND_GUIDES_WORDS_MAX = 20_000
ALL_WORDS_MAX = 45_000
GUIDES = sorted([*DOCS.glob("getting-started/*.md"), *DOCS.glob("guides/*.md")])


def words(page: Path) -> int:
    """Return the number of words above the page's generated part, including examples."""
    return len(
        re.split(r"<!-- from \S+: scripts/tools/references -->", page.read_text())[0].split()
    )


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.name)
def test_guide_is_short(page: Path) -> None:
    assert words(page) <= GUIDE_WORDS_MAX, (
        "a guide covers one task; fix the behaviour or the message"
    )


def test_tutorials_and_guides_are_short_in_total() -> None:
    assert 0 < sum(map(words, GUIDES)) <= TUTORIALS_AND_GUIDES_WORDS_MAX


def test_all_pages_are_short_in_total() -> None:
    assert sum(map(words, DOCS.rglob("*.md"))) <= ALL_WORDS_MAX
