"""Tables fit a terminal, and are whole for programs."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import pytest

from cube.cli.commands.tasks.task import message_of
from cube.cli.output import fitted, table
from tests.unit.cli.test_cli_shown import TASK

HEADER = ["TASK", "HEALTH", "RESTARTS", "AGE", "RUNS", "MESSAGE"]
CALM = [["a.b.0", "–", "0", "5m", "process", ""], ["a.b.1", "–", "0", "9m", "process", ""]]
LONG = "exited with code 3; 3 restarts within 10m are used up"
TROUBLED = [["a.b.0", "–", "3", "5m", "process", LONG], CALM[1]]


def lines(rows: Sequence[Sequence[str]], width: int | None) -> list[str]:
    return fitted(HEADER, rows, width, {"RESTARTS": "0"}, ("RUNS", "AGE"), "MESSAGE")


def test_a_program_gets_every_column_and_a_line_a_row() -> None:
    for rows in (CALM, TROUBLED):
        found = lines(rows, None)
        assert found[0].split() == HEADER
        assert len(found) == 1 + len(rows)


def test_columns_that_say_nothing_are_left_out_on_a_terminal() -> None:
    assert lines(CALM, 80)[0].split() == ["TASK", "AGE", "RUNS"]
    assert lines(TROUBLED, 200)[0].split() == ["TASK", "RESTARTS", "AGE", "RUNS", "MESSAGE"]
    assert lines([], 80)[0].split() == HEADER


def test_a_long_message_goes_under_its_row() -> None:
    assert lines(TROUBLED, 80) == [
        "TASK   RESTARTS  AGE  RUNS",
        "a.b.0  3         5m   process",
        f"    {LONG}",
        "a.b.1  0         9m   process",
    ]


@pytest.mark.parametrize("width", [20, 30, 40, 60, 80, 100, 200])
def test_no_line_is_wider_than_the_terminal(width: int) -> None:
    found = lines(TROUBLED, width)
    assert max(map(len, found)) <= width
    assert LONG in " ".join(" ".join(found).split())


def test_the_column_that_is_all_the_same_goes_first() -> None:
    assert lines(CALM, 12)[0].split() == ["TASK", "AGE"]


def test_two_columns_may_have_one_name() -> None:
    rows = [["n1", "2.00", "4", "1 GiB", "8 GiB"]]
    found = fitted(["NODE", "CPU", "OF", "MEMORY", "OF"], rows, 80, {}, (), "")
    assert found[1] == "n1    2.00  4   1 GiB   8 GiB"


def test_what_is_no_terminal_gets_all(capsys: pytest.CaptureFixture[str]) -> None:
    table(["A", "B"], [["1", "–"]])
    assert capsys.readouterr().out == "A  B\n1  –\n"


@pytest.mark.parametrize(
    ("state", "desired", "reason", "message", "told"),
    [
        ("completed", "stop", "scale_down", "killed by signal 15", "stopped (scale down)"),
        ("completed", "stop", "", "stopped", "stopped"),
        ("completed", "stop", "drain", "killed: not stopped within 10s",
         "killed: not stopped within 10s"),
        ("failed", "run", "exited", "killed by signal 15", "killed by signal 15"),
        ("pending", "run", "no_room", "", "no room"),
        ("running", "run", "", "", ""),
    ],
)  # fmt: skip
def test_a_good_end_does_not_read_like_a_bad_one(
    state: str, desired: str, reason: str, message: str, told: str
) -> None:
    task = msgspec.structs.replace(
        TASK, state=state, desired=desired, reason=reason, message=message
    )
    assert message_of(task) == told
