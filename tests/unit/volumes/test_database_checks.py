"""Tests of the check for MariaDB and MySQL, with reports in the format of mariadb-check 10.11."""

import subprocess
from pathlib import Path

import pytest

from cube.volumes.core.database_checks import DAMAGED, MYSQL

NOTE = "a.memory\nnote     : The storage engine for the table doesn't support check\n"
CORRUPT = "a.t\nWarning  : InnoDB: The B-tree of index PRIMARY is corrupted.\nerror    : Corrupt\n"


@pytest.mark.parametrize(
    ("report", "code", "printed"),
    [("", 0, ""), (NOTE, 0, ""), (NOTE + CORRUPT, DAMAGED, "a.t: Corrupt\n")],
)
def test_check_names_the_corrupt_table(
    tmp_path: Path, report: str, code: int, printed: str
) -> None:
    (program := tmp_path / "mariadb-check").write_text('#!/bin/sh\nprintf %s "$REPORT"\n')
    program.chmod(0o755)
    variables = {"PATH": str(tmp_path), "REPORT": report}
    done = subprocess.run(
        ["/bin/sh", "-c", MYSQL], env=variables, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (code, printed)
