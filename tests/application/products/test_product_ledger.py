"""Tests that the ledger's rules notice each way of breaking the promise."""

import contextlib

import pytest

from tests.application.products.ledger import Kind, Write, check_failover, check_restore


def history(letters: str) -> list[Write]:
    """Return one write a second: whole (w), lost (-), only its file (f), or only its row (r or R).

    An R is of a kind that stores its row first.
    """
    return [
        Write(
            Kind("upload", is_row_first=letter == "R"),
            f"K{second}",
            sent_at=second + 0.1,
            acked_at=second + 0.9,
            lacks_row=letter in "-f",
            lacks_file=letter in "-rR",
        )
        for second, letter in enumerate(letters)
    ]


def expecting(problem: str) -> contextlib.AbstractContextManager[object]:
    return pytest.raises(AssertionError, match=problem) if problem else contextlib.nullcontext()


@pytest.mark.parametrize(
    ("letters", "has_postgres", "problem"),
    [
        ("wwww", False, ""),
        ("wf-w", False, ""),
        ("wR-w", False, ""),
        ("wr-w", False, "without their files"),
        ("wRRw", False, "one instant"),
        ("wffw", False, "one instant"),
        ("ww--", False, "after the cut"),
        ("wrrw", True, ""),
        ("wrww", True, "one instant"),
        ("wr-w", True, "PostgreSQL lost"),
    ],
)
def test_ledger_judges_a_cut_after_three_writes(
    letters: str, has_postgres: bool, problem: str
) -> None:
    with expecting(problem):
        check_failover(history(letters), cut_at=3, has_postgres=has_postgres)


@pytest.mark.parametrize(
    ("letters", "problem"),
    [
        ("www-", ""),
        ("wff-", ""),
        ("wwr-", "without their files"),
        ("w-w-", "one instant"),
        ("----", "before the backup"),
        ("wwwf", "after the backup"),
    ],
)
def test_ledger_judges_a_backup_during_the_second_and_third_write(
    letters: str, problem: str
) -> None:
    with expecting(problem):
        check_restore(history(letters), began_at=1, ended_at=3)
