"""Tests for the exit codes that an agent uses when a restart would not help."""

import os
from pathlib import Path

import msgspec
import pytest

from cube.agent.run import run
from cube.agent.runtime import fatal_errors
from cube.agent.trust import check_cluster
from cube.cluster.state_feed import StateFeed
from cube.model.errors import TooOld
from cube.model.ids import ClusterId, NodeId
from cube.raft.log import EXIT_CODE_BUG
from cube.trust.joining.record import DATA_FORMAT, RECORD, NodeRecord


def test_applying_a_raft_command_from_a_newer_release_reports_that_the_node_is_too_old() -> None:
    with pytest.raises(TooOld, match="too old for its cluster"):
        StateFeed().apply(1, 1, 0, b"\x01what is this")


@pytest.mark.parametrize(
    ("error", "code", "expected"),
    [
        (
            TooOld("this release is too old"),
            fatal_errors.EXIT_TOO_OLD,
            "error: this release is too old\n",
        ),
        (ValueError("a bug"), EXIT_CODE_BUG, ""),
    ],
)
def test_agent_exits_when_a_log_entry_cannot_be_applied(
    error: Exception,
    code: int,
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def leave(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    with pytest.raises(SystemExit) as left:
        fatal_errors.exit_on_log_failure("data", error)
    assert left.value.code == code
    assert capsys.readouterr().err.startswith(expected)


def test_agent_exits_with_non_retryable_code_when_data_is_from_another_cluster() -> None:
    check_cluster(ClusterId("a"), "a")
    with pytest.raises(fatal_errors.Ended) as ended:
        check_cluster(ClusterId("a"), "b")
    assert ended.value.code == fatal_errors.EXIT_FOREIGN_DATA
    assert ended.value.code in fatal_errors.NO_RESTART_EXIT_CODES


@pytest.mark.parametrize(
    ("flags", "is_final"),
    [({"http": 0}, True), ({"advertise": "192.0.2.9"}, False)],
)
def test_exit_code_allows_a_restart_if_the_host_address_is_missing_but_not_if_the_config_is_invalid(
    flags: dict[str, object], is_final: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", {})
    # The host had this address at its last start, so it is not that of a NAT router.
    record = NodeRecord(
        node_id=NodeId("n"),
        raft_address="192.0.2.9:7701",
        cluster_id="c",
        is_behind_nat=False,
        data_format=DATA_FORMAT,
    )
    (tmp_path / RECORD).write_bytes(msgspec.json.encode(record))
    code = run(None, {"data_dir": str(tmp_path), **flags})
    assert [path.name for path in tmp_path.iterdir()] == [RECORD]
    assert (code != 0, code in fatal_errors.NO_RESTART_EXIT_CODES) == (True, is_final)
