"""Look after a job's data during a change: its protection, upgrades and standbys."""

import contextlib
import json
import time
from collections.abc import Callable, Mapping

import msgspec

from cube.cli.confirm import announce_and_confirm
from cube.cli.context import Settings
from cube.cli.exits import FAILED, CommandError, clean
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.checkouts import BUILDS_LEVEL
from cube.model.deployment import deployment_id
from cube.model.views.jobs import JobChanged, JobView
from cube.model.views.volumes import OperationView, StandbyView

NODE_WAIT_S = 10.0  # how long to wait until each standby has a node
CHECK_WAIT_S = 120.0  # and until the primaries have accepted or refused the servers
POLL_S = 0.5


def wait_for_upgrade(
    settings: Settings,
    changed: JobChanged,
    offer: Callable[[str, list[str]], JobChanged] | None = None,
) -> JobChanged:
    """Wait for the check or upgrade that a change depends on, if any, and return its result.

    `offer` takes a question and its explanation, and submits the job again if the user agrees.
    """
    if changed.operation_id is None:
        return changed
    from cube.cli.commands.volumes.progress import wait_for

    operation = settings.client.volume_operation(changed.operation_id)
    operation = wait_for(settings, operation, expected="needs_upgrade" if offer else "")
    name = operation.volumes[0]
    if offer and operation.failure:
        action = f"upgrade the database in volume {name}{settings.at_cluster}"
        return wait_for_upgrade(settings, offer(action, operation.failure.why.splitlines()))
    if operation.kind == "upgrade":
        note(f"upgraded volume {name}, and every table has all its rows")
        note(
            f"to go back, an operator can run: cube volume undo {_old_copy(settings.client, operation)}"
        )
    version = settings.client.job(changed.name).version
    deployment = deployment_id(changed.name, version)
    return msgspec.structs.replace(
        changed, version=version, changed=True, deployment_id=deployment, operation_id=None
    )


def _old_copy(client: Client, upgrade: OperationView) -> str:
    """Return a name for the upgrade's old data that a later failover or restore does not change."""
    name = upgrade.volumes[0]
    with contextlib.suppress(ClientError):  # an application's token cannot list the copies
        for copy in client.set_aside_volumes():
            if (copy.volume, copy.node_name, copy.at) == (name, upgrade.source, upgrade.step_at):
                return copy.reference
    return name


def _has_max_loss(job: JobView) -> bool:
    volumes = job.spec.get("volumes")
    options = volumes.values() if isinstance(volumes, dict) else ()
    return any(table.get("max_loss") for table in (job.spec, *options))


def confirm_edit(
    client: Client, job: JobView, tree: Mapping[str, object], *, image: str = "", yes: bool
) -> None:
    """Ask before a job gets the spec `tree`, if that weakens its protection or undoes a rollback.

    `image` is the image that the edit names.
    """
    if image and any(node.level < BUILDS_LEVEL for node in client.nodes()):
        image = ""  # the cluster does not record rolled-back builds yet
    if not (_has_max_loss(job) or image):
        return
    try:
        prepared = client.prepare_job(json.dumps(tree).encode(), format_=job.format, image=image)
    except ApiProblem as problem:
        if problem.code != "invalid":
            raise
        return  # the change itself gets the better message
    if reasons := (*prepared.weakenings, *(prepared.rolled_back if image else ())):
        announce_and_confirm(f"change {job.name}", reasons, yes=yes)


def check_databases(client: Client, job: JobView) -> list[str]:
    """Return a warning for each database whose standby has a problem, without waiting for seeding.

    Raise CommandError if a database's primary node finds the server unsuitable for streaming.
    """
    if not _has_max_loss(job):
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
        if standby.refused and standby.streaming:
            what = f"{job.name} is running, but volume {name} cannot have a standby"
            raise CommandError(
                FAILED, what, standby.reason or standby.problem, f"cube status {job.name}"
            )
    warnings = (clean(_describe(*item)) for item in standbys.items())
    return list(dict.fromkeys(filter(None, warnings)))


def _standbys(client: Client, job: str) -> dict[str, StandbyView]:
    own = (one for one in client.volumes() if one.job == job and one.tasks)
    found = ((one.name, one.standby) for one in own)
    return {name: one for name, one in found if one and (one.streaming or one.reason)}


def _wait_s(standby: StandbyView) -> float:
    if standby.checked or not standby.streaming:
        return 0
    return CHECK_WAIT_S if standby.node else NODE_WAIT_S


def _describe(name: str, standby: StandbyView) -> str:
    if not standby.streaming:
        return f"warning: {standby.reason}"
    if standby.problem:
        return f"warning: the standby of volume {name} has a problem: {standby.problem}"
    return ""
