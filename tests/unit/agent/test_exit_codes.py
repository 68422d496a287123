"""Exit codes after which starting an agent again does not help."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cube.agent.run import run
from cube.agent.runtime import fatal_errors
from cube.agent.trust import check_cluster
from cube.cluster.state_feed import StateFeed
from cube.model.errors import TooOld
from cube.model.ids import ClusterId
from cube.raft.log import EXIT_CODE_BUG


def test_a_command_of_a_later_release_says_so() -> None:
    with pytest.raises(TooOld, match="too old for its cluster"):
        StateFeed().apply(1, 1, 0, b"\x01what is this")


@pytest.mark.parametrize(
    ("error", "code", "told"),
    [
        (
            TooOld("this release is too old"),
            fatal_errors.EXIT_TOO_OLD,
            "error: this release is too old\n",
        ),
        (ValueError("a bug"), EXIT_CODE_BUG, ""),
    ],
)
def test_what_the_log_cannot_apply_ends_the_process(
    error: Exception, code: int, told: str, monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:  # fmt: skip
    def leave(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    with pytest.raises(SystemExit) as left:
        fatal_errors.end_with_log("data", error)
    assert left.value.code == code
    assert capsys.readouterr().err.startswith(told)


def test_files_of_two_clusters_are_told_apart() -> None:
    check_cluster(ClusterId("a"), "a")
    with pytest.raises(fatal_errors.Ended) as ended:
        check_cluster(ClusterId("a"), "b")
    assert ended.value.code == fatal_errors.EXIT_FOREIGN_DATA
    assert ended.value.code in fatal_errors.FINAL


@pytest.mark.parametrize(
    ("flags", "is_final"),
    [({"http": 0}, True), ({"advertise": "192.0.2.9"}, False)],
)
def test_a_host_that_boots_may_get_its_address_later(
    flags: dict[str, object], is_final: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", {})
    code = run(None, {"data_dir": str(tmp_path), **flags})
    assert (code != 0, code in fatal_errors.FINAL) == (True, is_final)
