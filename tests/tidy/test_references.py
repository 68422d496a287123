"""Pages with tables that come from the code have them as it is."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

PAGES = {
    page: found
    for page in sorted((Path(__file__).parents[2] / "docs").glob("*.md"))
    if (
        found := re.search(
            r"(?s)<!-- from (\S+): scripts/tools/references -->\n(.*)", page.read_text()
        )
    )
}


def test_there_are_such_pages() -> None:
    assert {page.stem for page in PAGES} >= {"compose", "configuration", "drivers", "job-file"}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_tables_are_up_to_date(page: Path) -> None:
    module, tables = PAGES[page].groups()
    assert tables.strip() == importlib.import_module(module).reference().strip(), (
        "run scripts/tools/references"
    )
