"""Tests that links in the docs resolve and that every page mentioned in code or docs exists."""

import functools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.tidy.rig import ROOT, TEXT, shown

PAGES = [path for path in TEXT if path.suffix == ".md"]
# These names refer either to pages of external specifications (Compose, OCI images and registries)
# or to each package's own design page.
EXEMPT_PAGES = {
    "12-interpolation.md", "13-merge.md", "14-include.md", "image-layout.md", "spec.md", "DESIGN.md",
}  # fmt: skip
_LINK = re.compile(r"\]\(([^)#\s]*)#?([^)]*)\)")
_NAMED = re.compile(r"(?<![\w./*{-])((?:[\w.-]+/)*[\w-]+\.md)\b(?:#([\w-]+))?")
_URL = re.compile(r"\w+://\S+")


@functools.cache
def anchors(page: Path) -> frozenset[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return frozenset(re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-") for text in headings)


@pytest.mark.parametrize("page", PAGES, ids=shown)
def test_every_link_in_the_docs_resolves(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for path, anchor in _LINK.findall(text):
        if "://" not in path:
            found = page.parent / path if path else page
            assert found.exists(), path
            assert not anchor or anchor in anchors(found), f"{path}#{anchor}"
    for path in re.findall(r"\b(?:scripts|cube/examples)/[a-z.-]+\b", text):
        assert (ROOT / path).exists(), path


def search_directories(file: Path) -> Iterator[Path]:
    """Yield the directories in which to look for a page mentioned in `file`.

    These are the file's ancestor directories and docs/, and docs/reference/, because the code has
    text for the pages that are generated there.
    """
    yield from (folder for folder in file.parents if folder.is_relative_to(ROOT))
    yield from (ROOT / "docs", ROOT / "docs" / "reference")


def test_every_page_mentioned_in_code_or_docs_exists() -> None:
    """If a reference to a page includes an anchor, the page must contain the matching heading."""
    missing = []
    for file in TEXT:
        for number, line in enumerate(file.read_text(encoding="utf-8").splitlines(), 1):
            for name, anchor in _NAMED.findall(_URL.sub("", line)):
                found = next(
                    (at / name for at in search_directories(file) if (at / name).is_file()), None
                )
                if name not in EXEMPT_PAGES and (
                    found is None or (anchor and anchor not in anchors(found))
                ):
                    missing.append(f"{shown(file)}:{number} {name}{anchor and '#' + anchor}")
    assert not missing, f"these references point to missing pages or headings: {missing}"


def test_every_page_is_in_the_sites_navigation_and_in_the_index() -> None:
    docs = ROOT / "docs"
    pages = {str(page.relative_to(docs)) for page in docs.rglob("*.md")}
    assert set(re.findall(r"\S+\.md", (ROOT / ".mkdocs.yml").read_text())) == pages
    index = {path for path, _ in _LINK.findall((docs / "README.md").read_text())}
    assert index == pages - {"README.md"}


def test_readme_is_shorter_than_150_lines() -> None:
    lines = (ROOT / "README.md").read_text(encoding="utf-8").splitlines()
    assert len(lines) < 150, "move details that new users do not need to docs/"


def test_link_checker_finds_pages_and_anchors() -> None:
    assert len(PAGES) > 25
    assert "who-votes" in anchors(ROOT / "docs" / "architecture.md")
