"""Parse the code blocks of a Markdown page and the HTML comments that annotate them.

<!-- not run: needs three hosts -->
    The block's commands are only checked by the CLI parser.
<!-- file: shop.toml -->
    Later blocks can use the block as that file. A first line of `# shop.toml` does the same.
<!-- first: cube run --name big -- sleep 1000 -->
    These commands, which may span several lines, run before the block.
"""

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
SHELL = ("sh", "bash", "console")
_FENCE = re.compile(r"( *)(`{3,}|~{3,}) *([\w-]*)")
_MARK = re.compile(r"<!--\s*(not run|file|first):\s*(.+?)\s*-->", re.DOTALL)
_LIKE_A_MARK = re.compile(r"<!--\s*(not.?run|skip|file|first|setup|before)\b", re.IGNORECASE)
_FILE_NAME = re.compile(r"# ([\w./-]+\.(?:toml|ya?ml|json|sh|py|env))")
MARKS = "<!-- not run: REASON -->, <!-- file: NAME --> or <!-- first: COMMANDS -->"


class Block(NamedTuple):
    """A fenced code block in a page.

    `line` is the 1-based number of the block's first line. `not_run` is the reason why the block is
    skipped, or "" if it is run. `first` holds the line number and text of the block's setup
    commands.
    """

    line: int
    language: str
    lines: tuple[str, ...]
    not_run: str = ""
    file: str = ""
    first: tuple[int, str] = (0, "")

    @property
    def text(self) -> str:
        return "\n".join(self.lines) + "\n"


class Page(NamedTuple):
    """A parsed documentation page.

    `name` is its path in the repository. `prose` holds its lines, with code blocks and comments
    blanked.
    """

    name: str
    blocks: tuple[Block, ...]
    prose: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()


def read_page(path: Path) -> Page:
    return parse_page(str(path.relative_to(ROOT)), path.read_text())


def parse_page(name: str, text: str) -> Page:
    blocks: list[Block] = []
    problems: list[str] = []
    lines = text.splitlines()
    prose = list(lines)
    marks: dict[str, tuple[int, str]] = {}
    number = 0
    while number < len(lines):
        line = lines[number]
        if line.strip().startswith("<!--"):
            end = next((n for n in range(number, len(lines)) if "-->" in lines[n]), number)
            comment = "\n".join(lines[number : end + 1])
            found = _MARK.search(comment)
            if found:
                marks[found[1]] = (number + 1 + comment[: found.start(2)].count("\n"), found[2])
            elif _LIKE_A_MARK.search(comment):
                problems.append(f"{name}:{number + 1}: {comment!r} is not a mark; write {MARKS}")
            prose[number : end + 1] = [""] * (end + 1 - number)
            number = end + 1
        elif fence := _FENCE.match(line):
            close = re.compile(rf" *{re.escape(fence[2])} *")
            end = next(
                (n for n in range(number + 1, len(lines)) if close.fullmatch(lines[n])), len(lines)
            )
            inside = tuple(raw_line.removeprefix(fence[1]) for raw_line in lines[number + 1 : end])
            blocks.append(_block(number + 2, fence[3], inside, marks))
            prose[number : end + 1] = [""] * (end + 1 - number)
            marks, number = {}, end + 1
        else:
            if line.strip():
                marks = {}
            number += 1
    return Page(name, tuple(blocks), tuple(prose), tuple(problems))


def _block(
    line: int, language: str, lines: tuple[str, ...], marks: dict[str, tuple[int, str]]
) -> Block:
    file = marks.get("file", (0, ""))[1]
    if not file and lines and (named := _FILE_NAME.fullmatch(lines[0].strip())):
        file = named[1]
    not_run = marks.get("not run", (0, ""))[1]
    return Block(line, language, lines, not_run, file, marks.get("first", (0, "")))


def pages() -> dict[str, Page]:
    found = [read_page(path) for path in (ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md")))]
    return {page.name: page for page in found}
