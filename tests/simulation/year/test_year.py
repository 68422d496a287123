"""Tests that run parts of the simulated year. `scripts/campaigns/simulate --year` runs whole ones."""

import re

import pytest

from tests.simulation.planted import Plant
from tests.simulation.year.hazards import HAZARDS
from tests.simulation.year.known import KNOWN, name_of_known
from tests.simulation.year.planted import PLANTED_IN_HAZARDS, PLANTED_IN_THE_YEAR
from tests.support.simulation.rig import SEEDS_MAX, simulate

# Seeds whose first month showed a fault. They are tried in turn, because any change to Cube's
# timing or placement may take the fault out of one. Keep them when the fault is fixed.
FOUND_BY = {
    "failover-forgets-migration": (333, 711, 927),
    "joining-deletes-a-standby": (9, 28, 140, 192),
    "line-turns-backups-off": (5, 60),
    "volume-restore-forgets-migration": (5615, 989),
    "undo-forgets-migration": (13255,),
    "backup-off-spreads": (349, 110),
    "second-volume-ends-streaming": (9, 28, 140, 192),
    "returning-volume-stops-the-database": (58985, 55248),
    "guest-ends-failover": (72, 51),
    "drain-ends-failover": (365, 402),
    "rollback-weakens-silently": (519, 819),
    "line-goes-silently": (45, 150),
}
SEED = 2
MONTHS = 6


class KnownFault(Exception):
    """The year has shown the fault that the test was looking for, and no unknown one."""


def cases_of(fault: str) -> list[object]:
    """Return the fault's test cases. Once it is fixed, all seeds but the first are variations."""
    seeds = FOUND_BY[fault]
    if fault in KNOWN:
        mark = pytest.mark.xfail(reason=fault, raises=KnownFault, strict=True)
        return [pytest.param(fault, seeds, marks=mark, id=fault)]
    variations = (
        pytest.param(fault, (seed,), marks=pytest.mark.variation, id=f"{fault}-{seed}")
        for seed in seeds[1:]
    )
    return [pytest.param(fault, seeds[:1], id=fault), *variations]


@pytest.mark.parametrize(
    ("fault", "seeds"), [case for fault in FOUND_BY | KNOWN for case in cases_of(fault)]
)
def test_month_that_found_a_fault_no_longer_shows_it(fault: str, seeds: tuple[int, ...]) -> None:
    for seed in seeds:
        code, summary, report = simulate("--year", "--months", 1, "--find", fault, "--seed", seed)
        if [name_of_known(failure) for failure in summary["failures"]] == [fault]:
            raise KnownFault(summary["failures"][0])
        assert code == 0, report


def test_months_of_changes_and_faults_show_no_unknown_fault() -> None:
    code, summary, report = simulate("--year", "--months", MONTHS, "--seed", SEED)
    assert code == 0, report
    assert summary["happened"]["checked: a promise against a dead host"] > 0
    assert summary["happened"]["checked: a change without a question"] > 0


def test_ledger_accepts_a_confirmed_restore_whose_first_write_follows_a_reboot() -> None:
    code, _, report = simulate("--year", "--months", 1, "--seed", 42387)
    assert code == 0, report


def test_ledger_lets_a_failed_restore_delete_what_it_read_from_a_backup() -> None:
    code, _, report = simulate("--year", "--months", 1, "--seed", 44119)
    assert code == 0, report


def test_setback_of_an_idle_clusters_clocks_makes_no_copy_look_newer() -> None:
    code, _, report = simulate("--year", "--months", 1, "--seed", 42745)
    assert code == 0, report


def test_same_seed_produces_the_same_month() -> None:
    first, second = (simulate("--year", "--months", 1, "--seed", SEED)[1] for _ in range(2))
    assert first["history"] == second["history"]


@pytest.mark.campaign
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("plant", PLANTED_IN_THE_YEAR)
def test_year_exposes_every_planted_bug(plant: Plant) -> None:
    bug = plant.__name__
    violation = PLANTED_IN_THE_YEAR[plant]
    runs = (simulate("--year", "--planted", bug, "--seed", seed) for seed in range(SEEDS_MAX))
    failures = (failure for _, summary, _ in runs for failure in summary["failures"])
    assert any(re.match(violation, failure) for failure in failures)


def test_nothing_fails_over_in_any_hazard() -> None:
    code, summary, report = simulate("--hazards", "--seeds", len(HAZARDS))
    assert code == 0, report
    assert sum(what.startswith("hazard: ") for what in summary["happened"]) == len(HAZARDS)


@pytest.mark.campaign
@pytest.mark.parametrize("plant", PLANTED_IN_HAZARDS, ids=lambda plant: plant.__name__)
def test_hazards_expose_each_missing_condition_of_a_failover(plant: Plant) -> None:
    _, summary, report = simulate("--hazards", "--planted", plant.__name__, "--seeds", SEEDS_MAX)
    violation = PLANTED_IN_HAZARDS[plant]
    assert any(re.match(violation, failure) for failure in summary["failures"]), report
