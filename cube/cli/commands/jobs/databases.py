"""Tell the user of `cube run` whether the job's PostgreSQL standbys are in sync."""

from __future__ import annotations

import time

from cube.cli.exits import FAILED, CommandError, clean
from cube.client.client import Client
from cube.client.errors import ClientError
from cube.jobfile.volumes import POSTGRES
from cube.model.views.jobs import JobView
from cube.model.views.volumes import StandbyView

NODE_WAIT_S = 10.0  # how long to wait until each standby has a node
CHECK_WAIT_S = 120.0  # and until the homes have accepted or refused the servers
POLL_S = 0.5


def check_databases(client: Client, job: JobView) -> list[str]:
    """Return a line for each volume with `standby: postgres`. Seeding is not waited for.

    Raise CommandError if a home has refused its server.
    """
    volumes = job.spec.get("volumes")
    options = volumes.values() if isinstance(volumes, dict) else ()
    if not any(one.get("standby") == POSTGRES for one in options):
        return []
    began = time.monotonic()
    try:
        standbys = _standbys(client, job.name)
        while any(time.monotonic() - began < _wait_s(one) for one in standbys.values()):
            time.sleep(POLL_S)
            standbys = _standbys(client, job.name)
    except ClientError:
        return []
    for name, standby in standbys.items():
        if standby.refused:
            what = f"{job.name} is running, but volume {name} cannot have a standby"
            raise CommandError(FAILED, what, standby.reason, f"cube status {job.name}")
    return [clean(_describe(name, standby)) for name, standby in standbys.items()]


def _standbys(client: Client, job: str) -> dict[str, StandbyView]:
    own = (one for one in client.volumes() if one.job == job and one.tasks)
    return {one.name: one.standby for one in own if one.standby and one.standby.streaming}


def _wait_s(standby: StandbyView) -> float:
    if standby.checked:
        return 0
    return CHECK_WAIT_S if standby.node else NODE_WAIT_S


def _describe(name: str, standby: StandbyView) -> str:
    if standby.problem:
        return f"warning: the standby of volume {name} has a problem: {standby.problem}"
    if standby.in_sync:
        return f"the standby of volume {name} on {standby.node} is in sync"
    return (
        f"note: volume {name} is unprotected until cube volume ls shows its standby in sync "
        f"({standby.reason})"
    )
