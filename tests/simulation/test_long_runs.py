"""Tests of long runs, which can be resumed, and which group their failures."""

import os
import signal
from pathlib import Path

import pytest

from tests.simulation.campaign import Results, play_all, seeds_by_kind
from tests.simulation.scenario import RunResult
from tests.support.simulation.rig import simulate


def test_resumed_run_plays_only_the_new_seeds_and_reports_all(tmp_path: Path) -> None:
    options = "--hazards", "--resume", tmp_path / "results"
    assert simulate(*options, "--seeds", 2)[0] == 0
    code, resumed, report = simulate(*options, "--seeds", 3)
    assert [line.partition(":")[0] for line in report.splitlines()[1:]] == ["seed 3"]
    whole = simulate("--hazards", "--seeds", 3, "--processes", 1)[1]
    assert (code, resumed["passed"], resumed["history"]) == (0, 3, whole["history"])


def test_results_count_only_for_the_same_options_and_code(tmp_path: Path) -> None:
    path = tmp_path / "results"
    source = tmp_path / "cube" / "rules.py"
    source.parent.mkdir()
    source.write_text("LIMIT = 1")
    Results(path, "--year", tmp_path).add(RunResult(1, 3))
    path.write_bytes(path.read_bytes() + b'\n{"subject": "torn')
    Results(path, "--year", tmp_path).add(RunResult(2, 3, failure="lost"))
    assert list(Results(path, "--year", tmp_path).read()) == [1, 2]
    assert not Results(path, "--postgres", tmp_path).read()
    source.write_text("LIMIT = 2")
    assert not Results(path, "--year", tmp_path).read()


def test_failures_that_differ_only_in_numbers_and_ids_are_of_one_kind() -> None:
    failures = [
        "web stays down",
        "n1 loses 4.5 s of 0badc0de1",
        "",
        "n3 loses 61 s of 1deadbeef\nx",
    ]
    results = [RunResult(seed, 3, failure=failure) for seed, failure in enumerate(failures)]
    assert list(seeds_by_kind(results).values()) == [[1, 3], [0]]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_killed_worker_fails_its_seed_and_the_others_go_on() -> None:
    def play(seed: int) -> RunResult:
        if seed == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return RunResult(seed, 3)

    failed = {result.seed: bool(result.failure) for result in play_all(play, [1, 2, 3], 2)}
    assert failed == {1: False, 2: True, 3: False}
