"""Helpers for commands that wait: choosing a display, and retrying during cluster outages."""

import os
import sys
from collections.abc import Callable

from cube.cli.options import Options
from cube.cli.output import Style, note
from cube.cli.quorum import warn
from cube.cli.waiting.json_lines import TaskLines
from cube.cli.waiting.progress import Display, Lines, ProgressBars, ServiceLines
from cube.client.client import Client
from cube.model.spelling import JOB_FILE, Spelling
from cube.model.units import format_duration

OUTAGE_S = 60.0  # long enough for an agent restart or a leader election on a slow host


def display(options: Options, spelling: Spelling = JOB_FILE) -> Display:
    """Return a progress display on stderr, or a JSON display on stdout if `-o json` was given."""
    if options.output == "json":
        return TaskLines()
    if sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb":
        return ProgressBars(Style(options, sys.stderr))
    return ServiceLines(spelling) if spelling.is_compose and options.output != "wide" else Lines()


def retry_during_outages(
    options: Options, client: Client, pause: Callable[[], None] = lambda: None
) -> None:
    """Make the client retry reads, so that waiting continues through a short cluster outage.

    Examples are an agent restart or the loss of the leader. `pause` is called to clear the progress
    display before a message is printed.
    """
    limit_s = min(OUTAGE_S, options.timeout_s or OUTAGE_S)

    def report_outage() -> None:
        pause()
        note(
            f"the cluster is not responding; retrying for {format_duration(round(limit_s * 1000))}"
        )

    def report_no_quorum() -> None:
        pause()
        warn(client)

    client.keep_trying(limit_s, report_outage)
    client.on_no_quorum(report_no_quorum)
