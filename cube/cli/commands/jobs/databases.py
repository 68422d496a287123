"""Tell the user of `cube run` whether the job's PostgreSQL standbys are in sync."""

from __future__ import annotations

import contextlib
import time

from cube.cli.exits import clean
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ClientError
from cube.jobfile.volumes import POSTGRES
from cube.model.views.jobs import JobView
from cube.model.views.volumes import StandbyView

CHECK_WAIT_S = 10.0  # how long to wait until the homes have accepted or refused the servers
POLL_S = 0.5


def note_databases(client: Client, job: JobView) -> None:
    """Print a line for each volume with `standby: postgres`. Seeding is not waited for."""
    volumes = job.spec.get("volumes")
    options = volumes.values() if isinstance(volumes, dict) else ()
    if not any(one.get("standby") == POSTGRES for one in options):
        return
    with contextlib.suppress(ClientError):
        give_up_at = time.monotonic() + CHECK_WAIT_S
        standbys = _standbys(client, job.name)
        while time.monotonic() < give_up_at and any(map(_is_undecided, standbys.values())):
            time.sleep(POLL_S)
            standbys = _standbys(client, job.name)
        for name, standby in standbys.items():
            note(clean(_describe(name, standby)))


def _standbys(client: Client, job: str) -> dict[str, StandbyView]:
    own = (one for one in client.volumes() if one.job == job and one.tasks)
    return {one.name: one.standby for one in own if one.standby and one.standby.streaming}


def _is_undecided(standby: StandbyView) -> bool:
    return not standby.checked and standby.status in ("starting", "no_node")


def _describe(name: str, standby: StandbyView) -> str:
    if standby.problem:
        return f"warning: the standby of volume {name} has a problem: {standby.problem}"
    if standby.in_sync:
        return f"the standby of volume {name} on {standby.node} is in sync"
    return (
        f"note: volume {name} is unprotected until cube volume ls says in sync ({standby.reason})"
    )
