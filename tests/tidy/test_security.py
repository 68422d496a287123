"""Tests that docs/SECURITY.md stays short, and that each of its promises is tested."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "SECURITY.md").read_text()
WORDS_MAX = 1500


def test_security_page_is_short() -> None:
    assert len(PAGE.split()) <= WORDS_MAX


def test_promises_on_the_page_are_the_ones_that_tests_are_marked_with() -> None:
    marked = {
        promise
        for path in (ROOT / "tests").rglob("test_*.py")
        for promise in re.findall(r'pytest\.mark\.promise\("(\w+)"\)', path.read_text())
    }
    assert marked == set(re.findall(r"^\| (P\d) \|", PAGE, re.MULTILINE))
