"""Tests that run simulated clusters with fixed seeds and check that injected bugs are found."""

import re

import pytest

from tests.simulation.planted import (
    PLANTED,
    PLANTED_IN_FAILOVERS,
    PLANTED_IN_OUTAGES,
    PLANTED_IN_VOLUMES,
)
from tests.simulation.planted_postgres import PLANTED_IN_POSTGRES
from tests.support.simulation.rig import SEEDS_MAX, simulate

FAILED = 1
BUSY_SEEDS = (3,)
FAILOVER_SEEDS = (1, 11)
POSTGRES_SEEDS = (1, 2)
LEDGER_FAILURE = re.compile("of its commits|second writer|in sync, but lacks|only copy of commits")
# Every seed that has ever caused a failure, written as arguments for scripts/campaigns/simulate.
# Never remove an entry.
FAILED_BEFORE = (
    # running `cube node rm` through a lagging node allowed two copies of a singleton task to run
    "--seed 70009",
    # a delayed registration marked a node's engine as down for ever
    "--failover --seed 4",
    # a standby's node whose clock was ahead dated its copy too late
    "--failover --seed 14",
    # a small standby was reported as unusable, because a large one beside it had lost its room
    "--outages --seed 155",
    # leaders handed over to each other for ever after all clocks were set back
    "--postgres --seed 5",
)


def test_same_seed_produces_the_same_simulation_history() -> None:
    runs = [simulate("--seed", seed) for seed in (1, 1, 2)]
    assert [report for code, _, report in runs if code != 0] == []
    first, second, other = (summary["history"] for _, summary, _ in runs)
    assert first == second != other


@pytest.mark.parametrize("arguments", [*FAILED_BEFORE, *(f"--busy --seed {n}" for n in BUSY_SEEDS)])
def test_simulated_cluster_keeps_its_invariants_for_fixed_seeds(arguments: str) -> None:
    code, summary, report = simulate(*arguments.split())
    assert code == 0, report
    assert summary["acknowledged_commands"] > 0


def test_simulated_moves_drains_and_restores_lose_no_write() -> None:
    code, summary, report = simulate("--volumes", "--seed", 2)
    assert code == 0, report
    assert summary["happened"]["volume: move done"] > 0


@pytest.mark.parametrize("seed", FAILOVER_SEEDS)
def test_simulated_failovers_lose_only_the_announced_writes(seed: int) -> None:
    code, summary, report = simulate("--failover", "--seed", seed)
    assert code == 0, report
    assert summary["happened"]["write: given up"] > 0


@pytest.mark.parametrize("seed", POSTGRES_SEEDS)
def test_simulated_postgres_loses_no_commit_and_comes_back_in_sync(seed: int) -> None:
    code, summary, report = simulate("--postgres", "--seed", seed)
    assert code == 0, report
    assert summary["happened"]["failover: automatic, lossless"] > 0


def test_simulated_outages_are_forecast_and_reported() -> None:
    code, summary, report = simulate("--outages", "--seeds", 3)
    assert code == 0, report
    assert summary["happened"]["checked: long outages"] > 0
    assert summary["happened"]["checked: comes_back"] > 0


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [one.__name__ for one in PLANTED_IN_POSTGRES])
def test_ledger_exposes_every_broken_rule_for_postgres(name: str) -> None:
    code, _, report = simulate("--postgres", "--planted", name, "--seeds", SEEDS_MAX)
    assert code == FAILED
    assert LEDGER_FAILURE.search(report), report


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [one.__name__ for one in PLANTED])
def test_simulator_detects_every_deliberately_injected_bug(name: str) -> None:
    code, _, _ = simulate("--planted", name, "--seeds", SEEDS_MAX)
    assert code == FAILED


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [one.__name__ for one in PLANTED_IN_VOLUMES])
def test_simulator_detects_every_bug_injected_into_moves(name: str) -> None:
    code, summary, _ = simulate("--volumes", "--planted", name, "--seeds", SEEDS_MAX)
    assert code == FAILED
    assert summary["failed_seeds"]


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [one.__name__ for one in PLANTED_IN_FAILOVERS])
def test_simulator_detects_every_bug_injected_into_failovers(name: str) -> None:
    code, summary, _ = simulate("--failover", "--planted", name, "--seeds", SEEDS_MAX)
    assert code == FAILED
    assert summary["failed_seeds"]


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [one.__name__ for one in PLANTED_IN_OUTAGES])
def test_simulator_detects_every_bug_injected_into_forecasts_and_alarms(name: str) -> None:
    code, summary, _ = simulate("--outages", "--planted", name, "--seeds", 10 * SEEDS_MAX)
    assert code == FAILED
    assert summary["failed_seeds"]
