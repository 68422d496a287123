"""Tests that the harness in tests/documented/ detects broken documentation examples."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.documented import commands, values
from tests.documented.pages import ROOT, Block, parse_page
from tests.documented.shell import first_missing_line, run_page

PAGE = """\
# A page

<!-- file: hello.txt -->
```text
hello
```

<!-- first:
word=$(cat hello.txt)
-->
```sh
test "$word" = hello   # fine
false                  # not fine
true
```

```console
$ echo 3 tasks \\
>   on n1
5 tasks on n2
$ echo done; (exit 3)
finished
$ echo error: no; false
error: no
```

<!-- not run: needs another host -->
```sh
cube nonsense
```
"""


def run(text: str, folder: Path) -> list[str]:
    (folder / "here").mkdir()
    environment = {"PATH": "/usr/bin:/bin", "CUBE_ADDR": "127.0.0.1:1,127.0.0.1:2,127.0.0.1:3"}
    return run_page(parse_page("PAGE", text), folder / "here", environment)


def test_failing_example_or_wrong_output_is_reported_with_its_line(tmp_path: Path) -> None:
    found = run(PAGE, tmp_path)
    assert [one.partition("\n")[0].partition(" (numbers")[0] for one in found[:-1]] == [
        "PAGE:13: `false                  # not fine` exits with 1; it prints nothing",
        "PAGE:21: `echo done; (exit 3)` exits with 3",
        "PAGE:21: `echo done; (exit 3)` does not print 'finished'",
    ]


def test_docs_checker_finds_no_problems_in_a_page_with_correct_examples(tmp_path: Path) -> None:
    assert (
        run(
            PAGE.replace("false  ", "true  ")
            .replace("; (exit 3)\nfin", "\ndone\nfin")
            .replace("finished", "…"),
            tmp_path,
        )
        == []
    )


def test_example_that_would_modify_the_host_is_rejected(tmp_path: Path) -> None:
    found = run("\n```sh\nsudo true\ncube agent install\n```\n", tmp_path)
    assert len(found) == 3
    assert "not run: REASON" in found[0]


def test_cube_output_can_be_piped_in_examples(tmp_path: Path) -> None:
    """The test starts tests.documented.server, the harness's helper for `cube` commands, with its
    stdout redirected to a file, as it is under pytest.
    """
    os.mkfifo(tmp_path / "fifo")
    environment = {
        "PATH": "/usr/bin:/bin", "CUBE_SERVER": f"{tmp_path}/fifo", "COMMAND_S": "60", "LANG": "C.UTF-8",
    }  # fmt: skip
    (tmp_path / "here").mkdir()
    page = parse_page(
        "PAGE", "\n```console\n$ echo 1; cube version | sed s/^/a-/\n1\na-cube …\n```\n"
    )
    with (tmp_path / "out").open("w") as out:
        command = [sys.executable, "-m", "tests.documented.server", environment["CUBE_SERVER"]]
        server = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=out)
    try:
        addresses = {"CUBE_ADDR": "127.0.0.1:1,127.0.0.1:2,127.0.0.1:3"}
        assert run_page(page, tmp_path / "here", environment | addresses) == []
    finally:
        server.kill()
        server.wait()


def test_shell_syntax_error_in_an_example_is_reported(tmp_path: Path) -> None:
    found = run("\n```sh\ntrue\n```\n\n```sh\nif then\n```\n", tmp_path)
    assert "syntax error" in found[0]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("cube ps | head", [("ps",)]),
        ("sudo A=1 cube run -- sleep 5 && cube why x", [("run", "--", "sleep", "5"), ("why", "x")]),
        ('eval "$(cube completion bash)" # cube no', [("completion", "bash")]),
        ("cube logs x > cube.log 2>&1", [("logs", "x")]),
        ("echo cube", []),
    ],
)
def test_cube_commands_are_extracted_from_a_shell_line(
    text: str, words: list[tuple[str, ...]]
) -> None:
    assert list(commands.cube_arguments(text)) == words


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("ps shop --all", ""),
        ("ps --every", "No such option"),
        ("--addr x node ls", ""),
        ("node list", "unknown command"),
        ("scale", "Missing"),
        ("token create --role boss", "boss"),
    ],
)
def test_invalid_cube_command_in_docs_is_reported(words: str, problem: str) -> None:
    found = commands.problem_of(commands.Command(1, tuple(words.split())))
    assert problem in found
    assert bool(problem) == bool(found)


@pytest.mark.parametrize(
    ("language", "text", "problem"),
    [
        ("toml", "[groups.web]\ncount = 3", ""),
        ("toml", "[groups.web]\ncuont = 3", "did you mean `count`?"),
        ("toml", 'name = "x"\ntype = "service"\n[groups.web]\ncount = 3', "is required"),
        ("toml", "[raft]\nvoters = 4", "must be odd"),
        ("toml", "[update]\ncanaries = 1", "write the whole table"),
        ("toml", "a =", "is not TOML"),
        ("yaml", "services: { web: { image: nginx } }", ""),
        ("yaml", "services: { web: { imagee: nginx } }", "image"),
        ("json", "{", "is not JSON"),
    ],
)
def test_config_examples_are_validated_with_cubes_own_parsers(
    language: str, text: str, problem: str
) -> None:
    found = values.problem_of(Block(1, language, tuple(text.splitlines())))
    assert problem in found
    assert bool(problem) == bool(found)


@pytest.mark.parametrize(
    ("shown", "printed", "missing"),
    [
        ("n1  3 MiB", "n2 15 MiB", ""),
        ("n1  ready", "n1 down", "n1  ready"),
        ("a\nb", "a\nx\nb", ""),
        ("b\na", "a\nb", "a"),
        ("at …", "at noon", ""),
    ],
)
def test_example_output_is_compared_ignoring_numbers(
    shown: str, printed: str, missing: str
) -> None:
    assert first_missing_line(tuple(shown.splitlines()), printed) == missing


def test_marker_that_skips_an_example_is_reported_if_it_gives_no_reason() -> None:
    page = parse_page("PAGE", "<!-- not run -->\n```sh\nfalse\n```")
    assert "write <!-- not run: REASON -->" in page.problems[0]
