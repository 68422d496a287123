"""Wait until a cluster is healthy again, or as healthy as it was before a change."""

import time
from collections.abc import Callable, Sequence

from cube.cli.exits import TIMED_OUT, CommandError, clean
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.units import format_duration
from cube.model.views.health import HealthBody

TIMEOUT_S = 600.0
POLL_S = 1.0
# A node that has just returned may still show its old state, so one good answer is not enough.
STEADY_S = 5.0
REPORT_AFTER_S = 10.0


def as_now(client: Client, *node_ids: str) -> HealthBody:
    """Return a check that the cluster, or only the given nodes, are no worse off than now."""
    return HealthBody(client.health(HealthBody()).baseline, node_ids)


def wait(client: Client, check: HealthBody, timeout_s: float | None) -> None:
    """Wait until the cluster passes the check steadily. Raise CommandError on timeout."""
    wait_until_clear(lambda: client.health(check).waiting_for, timeout_s, STEADY_S)


def wait_until_clear(
    read_faults: Callable[[], Sequence[str]], timeout_s: float | None, steady_s: float = 0
) -> None:
    """Wait until there have been no faults for `steady_s`. Raise CommandError if they persist."""
    timeout_s = timeout_s or TIMEOUT_S
    started_at = faulty_at = time.monotonic()
    reported: set[str] = set()
    while True:
        try:
            faults = read_faults()
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.status in (401, 403):
                raise
            faults = [f"the cluster is not responding: {error}"]
        if faults:
            faulty_at = time.monotonic()
            if faulty_at - started_at > timeout_s:
                waited = format_duration(round(timeout_s * 1000))
                what = f"the cluster is not healthy after {waited}"
                raise CommandError(TIMED_OUT, what, "\n".join(faults), "cube status")
            if faulty_at - started_at > REPORT_AFTER_S and faults[0] not in reported:
                reported.add(faults[0])
                note(f"  waiting: {clean(faults[0])}")
        elif time.monotonic() - faulty_at >= steady_s:
            return
        time.sleep(POLL_S)
