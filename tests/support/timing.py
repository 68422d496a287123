"""A pytest plugin that records the wall and CPU time of every test file (`--times FILE`).

CPU time covers pytest and the child processes that it has waited for, such as agents. It omits
daemons, such as Docker engines and their containers.
"""

import os
from collections import defaultdict
from collections.abc import Generator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest


@dataclass
class Cost:
    wall_s: float = 0.0
    cpu_s: float = 0.0


def by_folder(files: Mapping[str, Cost]) -> dict[str, Cost]:
    """Return the total cost of each folder directly under tests/."""
    folders: dict[str, Cost] = defaultdict(Cost)
    for path, cost in files.items():
        total = folders["/".join(path.split("/")[:2])]
        total.wall_s += cost.wall_s
        total.cpu_s += cost.cpu_s
    return folders


def table(costs: Mapping[str, Cost]) -> str:
    """Return one line for each path, slowest first."""
    rows = sorted(costs.items(), key=lambda row: -row[1].wall_s)
    lines = (f"{cost.wall_s:8.1f} {cost.cpu_s:8.1f}  {path}\n" for path, cost in rows)
    return f"{'wall s':>8} {'CPU s':>8}\n" + "".join(lines)


def _cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


class Timing:
    """Measure in the process that runs a test, and add up in the one that prints the summary."""

    def __init__(self, output: Path) -> None:
        self._output = output
        self._files: dict[str, Cost] = defaultdict(Cost)
        self._counted_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._counted_s = _cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        before_s, self._counted_s = self._counted_s, _cpu_s()
        vars(report)["cpu_s"] = self._counted_s - before_s  # pytest-xdist sends every attribute
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        cost = self._files[report.fspath]
        cost.wall_s += report.duration
        cost.cpu_s += getattr(report, "cpu_s", 0.0)  # absent if the worker crashed

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not hasattr(terminalreporter.config, "workerinput"):
            self._output.write_text(table(self._files))
            terminalreporter.section(f"time by folder; {self._output} lists every file")
            terminalreporter.write(table(by_folder(self._files)))
