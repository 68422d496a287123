"""Tests for the messages that an agent prints when it cannot start or continue."""

import errno
import logging
import os
import ssl
from pathlib import Path

import pytest

from cube.agent.runtime.fatal_errors import EXIT_REMOVED, exit_on_log_failure
from cube.model.errors import Unavailable
from cube.raft import node
from cube.raft.log import EXIT_CODE_BUG
from cube.raft.replication import EntriesLost
from cube.tls import explain_date_error
from tests.support.raft_support import RealCluster


@pytest.mark.parametrize(
    ("error", "code", "expected"),
    [(EntriesLost(), EXIT_REMOVED, "cube cluster recover --data-dir /data\n"),
     (AssertionError("a bug"), EXIT_CODE_BUG, "")],
)  # fmt: skip
def test_agent_exits_with_recovery_advice_when_majority_has_lost_committed_entries(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: BaseException,
    code: int,
    expected: str,
) -> None:
    def leave(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    monkeypatch.setattr(logging, "shutdown", lambda: None)
    with pytest.raises(SystemExit) as ended:
        exit_on_log_failure("/data", error)
    assert ended.value.code == code
    assert capsys.readouterr().err.endswith(expected)


async def test_full_disk_at_startup_gives_a_readable_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(node, "open_journal", fail)
    with pytest.raises(Unavailable, match=r"cannot open the log in .*: No space left on device"):
        await RealCluster(tmp_path).start(0)


@pytest.mark.parametrize(
    ("number", "expected"),
    [(10, "has expired, or this host's clock"), (9, "not valid yet"), (20, "")],
)
def test_error_about_certificate_validity_dates_suggests_checking_the_clock(
    number: int, expected: str
) -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code = number
    assert expected in explain_date_error(error)
    assert bool(expected) == bool(explain_date_error(error))
