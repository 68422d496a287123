"""A pytest plugin that prints each failure as soon as it happens (`--early-failures`).

pytest itself waits until the end of the run, which may be an hour later.
"""

import pytest


class EarlyFailures:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and not hasattr(self._config, "workerinput"):
            terminal = self._config.get_terminal_writer()
            terminal.line(f"\n{report.nodeid} failed:\n{report.longreprtext}")
            terminal.flush()
