"""Tests that the generated reference tables in the docs match the code."""

import importlib
import re
from pathlib import Path

import pytest

PAGES = {
    page: found
    for page in sorted((Path(__file__).parents[2] / "docs").rglob("*.md"))
    if (
        found := re.search(
            r"(?s)<!-- from (\S+): scripts/tools/references -->\n(.*)", page.read_text()
        )
    )
}


def test_pages_with_generated_tables_are_found() -> None:
    expected = {"commands", "compose", "configuration", "drivers", "job-file", "metrics", "x-cube"}
    assert {page.stem for page in PAGES} >= expected


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_generated_reference_tables_are_up_to_date(page: Path) -> None:
    module, tables = PAGES[page].groups()
    assert tables.strip() == importlib.import_module(module).reference().strip(), (
        "run scripts/tools/references"
    )
