"""Tests that every guarantee in docs/SECURITY.md is backed by a test."""

from __future__ import annotations

import re
from pathlib import Path

from tests.security import anonymous, tasks, users  # noqa: F401 - registers the attacks
from tests.security.table import ATTACKS

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "SECURITY.md").read_text()


def test_every_test_named_in_the_security_page_exists() -> None:
    named = re.findall(r"`(tests/[a-z_0-9/]+\.py)(?:::([a-z_0-9]+))?`", PAGE)
    assert len(named) > 15
    for path, name in named:
        assert (ROOT / path).exists(), path
        if name:
            assert f"def {name}(" in (ROOT / path).read_text(), f"{path}::{name}"


def test_every_security_guarantee_names_a_test() -> None:
    for heading in (
        "Who can do what",
        "Directories that others can write",
        "Pages in a browser",
        "What is encrypted",
    ):
        section = PAGE.partition(f"## {heading}\n")[2].partition("\n## ")[0]
        rows = [line for line in section.splitlines() if line.startswith("| ")][1:]
        assert rows
        for row in rows:
            assert "`tests/" in row.rstrip(" |").rpartition("|")[2], row


def test_security_page_lists_every_registered_attack() -> None:
    """Run `scripts/campaigns/attack` to regenerate the table of attacks."""
    table = PAGE.partition("## What was tried\n")[2]
    for attack in ATTACKS:
        assert f"| {attack.who} | {attack.wants} |" in table, attack.name
    assert "breached" not in table
