"""Tests of the statistics that `scripts/bench everyday` reports."""

import runpy
from pathlib import Path

import pytest

REPORT = runpy.run_path(str(Path(__file__).parents[2] / "scripts/benches/_everyday/report.py"))


@pytest.mark.parametrize(
    ("label", "own", "rival", "cells"),
    [
        # The machine slows down between two turns, so the ratio of the medians would be 2.
        ("a (requests/s)", [20, 20, 10], [20, 10, 10], "20 | 10 | 1.00 (1.00–2.00) | 3"),
        ("a (requests/s)", [8], [10], "8 | 10 | **0.80** | 1"),
        ("a (s)", [8], [10], "8 | 10 | 0.80 | 1"),
        ("a (s)", [12], [10], "12 | 10 | **1.20** | 1"),
        ("failures", [3], [0], "3 | 0 | – | 1"),
        ("failures", [3], [], "3 | – | – | 1"),
    ],
)
def test_table_compares_neighbouring_samples(
    label: str, own: list[float], rival: list[float], cells: str
) -> None:
    table = REPORT["format_table"]({"cube": {label: own}, "rival": {label: rival}})
    assert table.splitlines()[-1] == f"| {label} | {cells} |"


@pytest.mark.parametrize(
    ("rates", "warns"), [([94], True), ([96], False), ([104], False), ([106], True), ([], True)]
)
def test_run_warns_unless_its_control_is_within_five_percent(rates: list[int], warns: bool) -> None:
    label = f"{REPORT['CONTROL']} (requests/s)"
    assert bool(REPORT["control_warning"]({label: rates}, {label: [100]})) == warns
