"""The `cube volume verify` command, which tests a project's backup."""

import time

import click

from cube.cli.backup_time import local_time
from cube.cli.commands.volumes.data import explaining
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, INTERRUPTED, TIMED_OUT, CommandError
from cube.cli.output import note, print_json_result
from cube.cli.waiting.watching import retry_during_outages
from cube.model.units import format_duration
from cube.model.views.volumes import VerificationView

POLL_S = 0.5
_STEPS = {
    "restoring": "restoring the newest backup of {project} on {node}, as {copy}",
    "starting": "starting the copy without a way out, and checking its services and databases",
}


@command("verify", waits=True)
@click.argument("project", metavar="PROJECT")
def volume_verify(settings: Settings, project: str) -> None:
    """Test a project's newest backup in a temporary copy.

    Cube restores the backup, starts it with the images and settings of that time, waits for the
    health checks, lets the databases check their data, and deletes the copy. The copy can reach
    nothing outside itself, and has no sites, ports or schedules. The project is not affected.
    Cube also reads the saved state, secrets and images that new hosts would need.

    Projects with max_loss are tested in this way every week.
    """
    with explaining(f"cannot test the backup of {project}"):
        test = settings.client.verify_project(project)
    try:
        test = _until_ended(settings, test)
    except KeyboardInterrupt:
        note("stopped watching; the test continues, and cube status will show its result")
        raise click.exceptions.Exit(INTERRUPTED) from None
    if failure := test.failure:
        raise CommandError(FAILED, failure.what, failure.why, failure.hint)
    print_json_result(settings, test)
    for name in test.checked:
        note(f"the database in {name} has passed its own checks")
    for line in test.untested:
        note(f"warning: {line}")
    took = format_duration(round(test.duration) * 1000)
    note(
        f"the backup of {project} from {local_time(test.backup_at)} has passed its test, in {took}"
    )


def _until_ended(settings: Settings, test: VerificationView) -> VerificationView:
    retry_during_outages(settings, settings.client, lambda: None)
    deadline = None if settings.timeout_s is None else time.monotonic() + settings.timeout_s
    shown = ""
    while test.status in _STEPS:
        if test.status != shown:
            shown = test.status
            note(_STEPS[shown].format(project=test.project, node=test.node, copy=test.copy))
        if deadline is not None and time.monotonic() > deadline:
            what = f"timed out: the test of {test.project} is still running"
            raise CommandError(TIMED_OUT, what, hint=f"cube volume verify {test.project}")
        time.sleep(POLL_S)
        test = settings.client.verification(test.project)
    return test
