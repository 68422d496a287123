"""What an agent says that cannot go on, or not yet."""

from __future__ import annotations

import errno
import logging
import os
import ssl
from pathlib import Path

import pytest

from cube.agent.runtime.fatal_errors import EXIT_REMOVED, end_with_log
from cube.model.errors import Unavailable
from cube.raft import node
from cube.raft.log import EXIT_CODE_BUG
from cube.raft.replication import EntriesLost
from cube.tls import why_not_dated
from tests.support.raft_support import RealCluster


@pytest.mark.parametrize(
    ("error", "code", "told"),
    [(EntriesLost(), EXIT_REMOVED, "cube cluster recover --data-dir /data\n"),
     (AssertionError("a bug"), EXIT_CODE_BUG, "")],
)  # fmt: skip
def test_who_has_what_the_others_lost_says_how_to_choose(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str],
    error: BaseException, code: int, told: str,
) -> None:  # fmt: skip
    def leave(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    monkeypatch.setattr(logging, "shutdown", lambda: None)
    with pytest.raises(SystemExit) as ended:
        end_with_log("/data", error)
    assert ended.value.code == code
    assert capsys.readouterr().err.endswith(told)


async def test_a_full_disk_is_a_sentence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(node, "open_journal", fail)
    with pytest.raises(Unavailable, match=r"cannot open the log in .*: No space left on device"):
        await RealCluster(tmp_path).start(0)


@pytest.mark.parametrize(
    ("number", "told"), [(10, "has expired, or this host's clock"), (9, "not valid yet"), (20, "")]
)
def test_a_certificate_refused_for_its_dates_names_the_clock(number: int, told: str) -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code = number
    assert told in why_not_dated(error)
    assert bool(told) == bool(why_not_dated(error))
