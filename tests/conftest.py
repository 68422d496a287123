"""Give all tests a fixed environment and fixed random seeds, and count or forbid skipped tests."""

import contextlib
import gc
import os
from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from tests.support import programs
from tests.support.early_failures import EarlyFailures
from tests.support.environment import isolate_process
from tests.support.suites import UNIT_FOLDERS
from tests.support.timing import Timing

# Disable Hypothesis's deadlines and its check for slow tests, because they only reflect how busy
# the machine is.
settings.register_profile(
    "fixed",
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    "random", settings.get_profile("fixed"), derandomize=False, print_blob=True
)
settings.load_profile(os.environ.get("CUBE_TEST_SEEDS", "fixed"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="count a skipped test as a failure")
    parser.addoption("--early-failures", action="store_true", help="print each failure at once")
    parser.addoption("--times", type=Path, metavar="FILE", help="record each test file's time")


def pytest_configure(config: pytest.Config) -> None:
    if output := config.getoption("times"):
        config.pluginmanager.register(Timing(output))
    if config.getoption("early_failures"):
        config.pluginmanager.register(EarlyFailures(config))


@pytest.hookimpl(tryfirst=True)
def pytest_collection() -> None:
    """Isolate the process before tests are imported, but after pytest has set up its terminal."""
    isolate_process()
    gc.set_threshold(100_000)  # saves a third of the time that importing the tests takes


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("root") and os.geteuid() != 0:
            item.add_marker(pytest.mark.skip(reason="needs root"))
        for marker in item.iter_markers("needs"):
            if reason := programs.why_missing(*marker.args):
                item.add_marker(pytest.mark.skip(reason=reason))


def pytest_collection_finish() -> None:
    """Exclude the loaded modules and tests from garbage collection. This saves 10% of the run time."""
    gc.freeze()
    gc.set_threshold(700, 10, 100)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if item.nodeid.startswith(UNIT_FOLDERS):
        return (yield)
    with programs.checking_programs(programs.skip_if_missing):
        return (yield)


@pytest.fixture(scope="session")
def tool_trap(tmp_path_factory: pytest.TempPathFactory) -> programs.ToolTrap:
    return programs.ToolTrap(tmp_path_factory.mktemp("stubs"))


@pytest.fixture(autouse=True)
def _no_tools_in_unit_tests(
    request: pytest.FixtureRequest, tool_trap: programs.ToolTrap
) -> Iterator[None]:
    is_unit = request.node.nodeid.startswith(UNIT_FOLDERS)
    with tool_trap.armed() if is_unit else contextlib.nullcontext():
        yield


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[Any]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if not hasattr(report, "wasxfail"):
        _forbid_skip(item.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _forbid_skip(collector.config, report)
    return report


def _forbid_skip(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.skipped and config.getoption("no_skips"):
        report.longrepr = f"skipped under --no-skips: {_skip_reason(report)}"
        report.outcome = "failed"


def _skip_reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    assert isinstance(report.longrepr, tuple)
    return report.longrepr[2].removeprefix("Skipped: ")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the reasons for skips."""
    stats = terminalreporter.stats
    for reason, count in Counter(map(_skip_reason, stats.get("skipped", []))).most_common():
        terminalreporter.line(f"skipped {count}: {reason}")


@pytest.fixture
def unowned_volumes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let any job mount any volume, to build the states that Cube 0.6 may have left behind."""
    monkeypatch.setattr("cube.data.volumes.owners._foreign_volumes", lambda *_: ())
