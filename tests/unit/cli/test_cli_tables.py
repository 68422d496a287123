"""Tests that tables fit the terminal width and stay complete when piped."""

from collections.abc import Sequence

import msgspec
import pytest

from cube.cli.commands.tasks.ps import message_of
from cube.cli.output import fitted, table
from tests.support.cli.progress_output import TASK

HEADER = ["TASK", "HEALTH", "RESTARTS", "AGE", "RUNS", "MESSAGE"]
HEALTHY_ROWS = [["a.b.0", "–", "0", "5m", "process", ""], ["a.b.1", "–", "0", "9m", "process", ""]]
LONG = "exited with code 3; 3 restarts within 10m are used up"
FAILING_ROWS = [["a.b.0", "–", "3", "5m", "process", LONG], HEALTHY_ROWS[1]]


def lines(rows: Sequence[Sequence[str]], width: int | None) -> list[str]:
    return fitted(HEADER, rows, width, {"RESTARTS": "0"}, ("RUNS", "AGE"), "MESSAGE")


def test_table_without_width_limit_has_all_columns_and_one_line_per_row() -> None:
    for rows in (HEALTHY_ROWS, FAILING_ROWS):
        found = lines(rows, None)
        assert found[0].split() == HEADER
        assert len(found) == 1 + len(rows)


def test_empty_table_columns_are_hidden_on_a_terminal() -> None:
    assert lines(HEALTHY_ROWS, 80)[0].split() == ["TASK", "AGE", "RUNS"]
    assert lines(FAILING_ROWS, 200)[0].split() == ["TASK", "RESTARTS", "AGE", "RUNS", "MESSAGE"]
    assert lines([], 80)[0].split() == HEADER


def test_long_message_is_printed_below_its_table_row() -> None:
    assert lines(FAILING_ROWS, 80) == [
        "TASK   RESTARTS  AGE  RUNS",
        "a.b.0  3         5m   process",
        f"    {LONG}",
        "a.b.1  0         9m   process",
    ]


@pytest.mark.parametrize("width", [20, 30, 40, 60, 80, 100, 200])
def test_no_table_line_is_wider_than_the_terminal(width: int) -> None:
    found = lines(FAILING_ROWS, width)
    assert max(map(len, found)) <= width
    assert LONG in " ".join(" ".join(found).split())


def test_narrow_table_first_drops_a_column_whose_values_are_all_identical() -> None:
    assert lines(HEALTHY_ROWS, 12)[0].split() == ["TASK", "AGE"]


def test_table_supports_duplicate_column_names() -> None:
    rows = [["n1", "2.00", "4", "1 GiB", "8 GiB"]]
    found = fitted(["NODE", "CPU", "OF", "MEMORY", "OF"], rows, 80, {}, (), "")
    assert found[1] == "n1    2.00  4   1 GiB   8 GiB"


def test_piped_table_keeps_empty_columns(capsys: pytest.CaptureFixture[str]) -> None:
    table(["A", "B"], [["1", "–"]])
    assert capsys.readouterr().out == "A  B\n1  –\n"


@pytest.mark.parametrize(
    ("state", "desired", "reason", "message", "expected"),
    [
        ("completed", "stop", "scale_down", "", "stopped (scale down)"),
        ("completed", "stop", "", "stopped", "stopped"),
        ("completed", "stop", "drain", "killed: did not stop within 10s",
         "killed: did not stop within 10s"),
        ("failed", "run", "exited", "killed by signal 15", "killed by signal 15"),
        ("pending", "run", "no_room", "", "no room"),
        ("running", "run", "", "", ""),
    ],
)  # fmt: skip
def test_clean_task_stop_is_not_described_as_a_failure(
    state: str, desired: str, reason: str, message: str, expected: str
) -> None:
    task = msgspec.structs.replace(
        TASK, state=state, desired=desired, reason=reason, message=message
    )
    assert message_of(task) == expected
