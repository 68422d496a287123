"""What the README, the docs and each command's help show exists, and is written as Cube reads it.

tests/e2e/test_examples_run.py runs them. tests/documented/pages.py marks those that cannot run."""

from __future__ import annotations

import re

import pytest
from click.testing import CliRunner

from cube.cli.examples import EXAMPLES, examples_of
from cube.cli.root import make_root
from cube.jobfile.read import parse_toml
from tests.documented import commands, values
from tests.documented.help import words_of_all
from tests.documented.pages import ROOT, SHELL, Block, Page, pages

WIDTH = 78  # of a terminal with 80 columns
PAGES = pages()


@pytest.fixture(params=PAGES)
def page(request: pytest.FixtureRequest) -> Page:
    return PAGES[request.param]


def test_every_mark_is_one(page: Page) -> None:
    assert not page.problems


def test_every_command_is_one_that_cube_takes(page: Page) -> None:
    shown = [
        one
        for block in page.blocks
        if block.language in SHELL
        for one in commands.commands_of(block)
    ]
    found = [
        f"{page.name}:{command.line}: `cube {' '.join(command.words)}`: {problem}"
        for command in (*shown, *commands.told_commands(page))
        if (problem := commands.problem_of(command))
    ]
    assert not found, "\n".join(["mend the example, or the command:", *found])


def test_every_option_is_one_of_cubes(page: Page) -> None:
    known = commands.every_option()
    found = [
        f"{page.name}:{line}: `{option}`"
        for line, option in commands.told_options(page)
        if option not in known
    ]
    what = "no command of Cube has these; write others with their program, such as `docker run --ipc host`:"
    assert not found, "\n".join([what, *found])


def test_every_file_is_valid(page: Page) -> None:
    found = [
        f"{page.name}:{block.line}: the {block.language} {problem}"
        for block in page.blocks
        if block.language in values.LANGUAGES and not block.not_run
        if (problem := values.problem_of(block))
    ]
    assert not found, "\n".join(
        ["mend the example, or write <!-- not run: REASON --> above it:", *found]
    )


def test_every_command_has_examples_in_its_help() -> None:
    """In cube/cli/examples.py: the most usual use first, each in one line of a terminal."""
    there = set(words_of_all())
    missing = [f"cube {words}" for words in there - set(EXAMPLES)]
    assert not missing, f"write examples for these in cube/cli/examples.py: {missing}"
    assert set(EXAMPLES) <= there
    found = []
    for words in sorted(there):
        lines = examples_of(words)
        found += [f"{line}: longer than {WIDTH}" for line in lines if len(line) > WIDTH]
        found += [f"cube {words}: its first example is of another command"] * (
            bool(words) and f"cube {words}" not in lines[0]
        )
        for line in lines:
            for command in commands.commands_of(Block(0, "sh", (line,))):
                found += [f"{line}: {problem}"] if (problem := commands.problem_of(command)) else []
    assert not found, "\n".join(found)


def test_help_shows_the_examples_before_the_options() -> None:
    for words in words_of_all():
        text = CliRunner().invoke(make_root(), [*words.split(), "--help"], prog_name="cube").output
        examples = "\n".join(f"  {line}" for line in examples_of(words))
        assert f"Examples:\n{examples}\n\nOptions:" in text, text


def test_the_job_files_of_the_package_are_valid() -> None:
    for path in sorted((ROOT / "cube" / "examples").glob("*.toml")):
        parse_toml(path.read_bytes())


def test_the_dashboard_shows_commands_that_cube_takes() -> None:
    """Whoever copies one may run it."""
    found, count = [], 0
    for path in sorted((ROOT / "cube" / "api" / "web").rglob("*.js")):
        for text in re.findall(r"""["`](cube [^"`]+)["`]""", path.read_text()):
            for words in commands.cube_words(re.sub(r"\$\{[^}]*\}?", "1", text)):
                problem = commands.problem_of(commands.Command(0, words))
                found += [f"{path.name}: {text}: {problem}"] * bool(problem)
                count += 1
    assert not found, "\n".join(found)
    assert count > 20


def test_what_is_typed_is_in_a_block_that_says_so(page: Page) -> None:
    found = [
        f"{page.name}:{block.line}"
        for block in page.blocks
        if not block.language and any(line.startswith("$ ") for line in block.lines)
    ]
    assert not found, "\n".join(["write ```console above these:", *found])
