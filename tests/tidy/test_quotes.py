"""Tests that the messages quoted in the `Cube says` columns of the docs exist in the code."""

import ast
import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
HEADINGS = ("Cube says", "what Cube says")


def quotes(page: Path) -> list[str]:
    found: list[str] = []
    column = -1
    for line in page.read_text().splitlines():
        cells = [cell.strip() for cell in re.split(r"(?<!\\)\|", line)]
        if not line.startswith("|"):
            column = -1
        elif column < 0:
            column = next((n for n, cell in enumerate(cells) if cell in HEADINGS), len(cells))
        elif column < len(cells):
            found += re.findall(r"`([^`]+)`", cells[column])
    return found


@functools.cache
def texts() -> str:
    """Return all string constants in Cube's source. An f-string is split into its literal parts."""
    trees = (ast.parse(path.read_text()) for path in sorted((ROOT / "cube").rglob("*.py")))
    constants = (
        node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant)
    )
    return "\0".join(node.value for node in constants if isinstance(node.value, str))


@pytest.mark.parametrize("name", ["guides/recover-cluster.md", "guides/troubleshooting.md"])
def test_messages_quoted_in_the_docs_exist_in_the_source(name: str) -> None:
    quoted = quotes(ROOT / "docs" / name)
    assert len(quoted) > 10
    parts = [(quote, part) for quote in quoted for part in quote.split("…")]
    assert not [quote for quote, part in parts if part.strip() and part not in texts()]
