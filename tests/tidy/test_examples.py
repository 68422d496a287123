"""Tests that the examples in the README, the docs and the command help are valid.

tests/e2e/jobs/test_examples_run.py runs the examples. tests/documented/pages.py marks the examples that
cannot be run.
"""

import re

import pytest
import yaml
from click.testing import CliRunner

from cube.cli.examples import EXAMPLES, examples_of
from cube.cli.root import make_root
from cube.jobfile.read import parse_toml
from tests.documented import commands, values
from tests.documented.help import all_command_paths
from tests.documented.pages import ROOT, SHELL, Block, Page, pages

WIDTH = 78  # short enough to fit an 80-column terminal after indentation
PAGES = pages()


@pytest.fixture(params=PAGES)
def page(request: pytest.FixtureRequest) -> Page:
    return PAGES[request.param]


def test_example_markers_in_the_docs_are_valid(page: Page) -> None:
    assert not page.problems


def test_every_documented_command_is_accepted_by_the_cli(page: Page) -> None:
    shown = [
        one
        for block in page.blocks
        if block.language in SHELL
        for one in commands.commands_of(block)
    ]
    problems = [
        f"{page.name}:{command.line}: `cube {' '.join(command.words)}`: {problem}"
        for command in (*shown, *commands.mentioned_commands(page))
        if (problem := commands.problem_of(command))
    ]
    assert not problems, "\n".join(["fix the example or the command:", *problems])


def test_every_documented_option_exists_in_the_cli(page: Page) -> None:
    known = commands.every_option()
    problems = [
        f"{page.name}:{line}: `{option}`"
        for line, option in commands.mentioned_options(page)
        if option not in known
    ]
    what = "unknown options; for another program's option, name the program, as in `docker run --ipc host`:"
    assert not problems, "\n".join([what, *problems])


def test_every_example_file_in_the_docs_is_valid(page: Page) -> None:
    problems = [
        f"{page.name}:{block.line}: the {block.language} {problem}"
        for block in page.blocks
        if block.language in values.LANGUAGES and not block.not_run
        if (problem := values.problem_of(block))
    ]
    assert not problems, "\n".join(
        ["fix the example, or write <!-- not run: REASON --> above it:", *problems]
    )


def test_readme_shows_the_compose_file_that_the_tutorial_tests() -> None:
    readme, tutorial = (
        [yaml.safe_load(one.text) for one in PAGES[name].blocks if one.file == "compose.yaml"]
        for name in ("README.md", "docs/getting-started/three-hosts.md")
    )
    assert readme == tutorial


def test_every_command_has_examples_in_its_help() -> None:
    """Examples are defined in cube/cli/examples.py.

    The example of the most common use comes first, and each example must fit on one line.
    """
    all_commands = set(all_command_paths())
    missing = [f"cube {words}" for words in all_commands - set(EXAMPLES)]
    assert not missing, f"write examples for these in cube/cli/examples.py: {missing}"
    assert set(EXAMPLES) <= all_commands
    problems = []
    for words in sorted(all_commands):
        lines = examples_of(words)
        problems += [f"{line}: longer than {WIDTH}" for line in lines if len(line) > WIDTH]
        problems += [f"cube {words}: the first example shows a different command"] * (
            bool(words) and f"cube {words}" not in lines[0]
        )
        for line in lines:
            for command in commands.commands_of(Block(0, "sh", (line,))):
                problems += (
                    [f"{line}: {problem}"] if (problem := commands.problem_of(command)) else []
                )
    assert not problems, "\n".join(problems)


def test_help_shows_the_examples_before_the_options() -> None:
    for words in all_command_paths():
        text = CliRunner().invoke(make_root(), [*words.split(), "--help"], prog_name="cube").output
        examples = "\n".join(f"  {line}" for line in examples_of(words))
        assert f"Examples:\n{examples}\n\nOptions:" in text, text


def test_example_job_files_shipped_with_the_package_are_valid() -> None:
    for path in sorted((ROOT / "cube" / "examples").glob("*.toml")):
        parse_toml(path.read_bytes())


def test_every_command_shown_in_the_dashboard_is_accepted_by_the_cli() -> None:
    """Users copy these commands from the dashboard and expect them to work."""
    problems, count = [], 0
    for path in sorted((ROOT / "cube" / "api" / "web").rglob("*.js")):
        for text in re.findall(r"""["`](cube [^"`]+)["`]""", path.read_text()):
            for words in commands.cube_arguments(re.sub(r"\$\{[^}]*\}?", "1", text)):
                problem = commands.problem_of(commands.Command(0, words))
                problems += [f"{path.name}: {text}: {problem}"] * bool(problem)
                count += 1
    assert not problems, "\n".join(problems)
    assert count > 20


def test_code_blocks_with_shell_prompts_declare_their_language(page: Page) -> None:
    problems = [
        f"{page.name}:{block.line}"
        for block in page.blocks
        if not block.language and any(line.startswith("$ ") for line in block.lines)
    ]
    assert not problems, "\n".join(["write ```console above these:", *problems])
