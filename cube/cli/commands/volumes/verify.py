"""The `cube volume verify` command, which tests a project's backup."""

import click

from cube.cli.backup_time import local_time
from cube.cli.context import Settings, command
from cube.cli.exits import INTERRUPTED
from cube.cli.output import note, print_json_result
from cube.cli.refusals import explaining
from cube.cli.temporary_copies import start_copy, wait_until_ready
from cube.model.units import format_duration
from cube.model.views.volumes import VerificationView


@command("verify", waits=True)
@click.argument("project", metavar="PROJECT")
@click.option(
    "--at",
    metavar="TIME",
    help="Use the data of this time, this backup id, or this set-aside volume.",
)
@click.option(
    "--keep",
    metavar="DURATION",
    default="",
    help="Leave the copy running for this long, for example as a staging site.",
)
def volume_verify(settings: Settings, project: str, at: str | None, keep: str) -> None:
    """Test a project's newest backup in a temporary copy.

    Cube restores the backup, starts it with the images and settings of that time, waits for the
    health checks, lets the databases check their data, and deletes the copy. The copy can reach
    nothing outside itself, and has no sites, ports or schedules. The project is not affected.
    Without options, Cube also reads the saved state, secrets and images that new hosts would need.

    Projects with max_loss are tested in this way every week.
    """
    if at is None and not keep:
        test = _test_newest(settings, project)
        outcome = "has passed its test"
    else:
        test = _test_chosen(settings, project, at, keep)
        outcome = "has started in a copy"  # which is less than a test of a rebuild
    print_json_result(settings, test)
    for name in test.checked:
        note(f"the database in {name} has passed its own checks")
    for line in test.untested:
        note(f"warning: {line}")
    took = format_duration(round(test.duration) * 1000)
    note(f"the backup of {project} from {local_time(test.backup_at)} {outcome}, in {took}")
    if test.status == "open":
        note(f"the copy runs for {keep}, unless production needs its room. next:")
        note(f"  cube port-forward {test.copy}/SERVICE PORT\n  cube rm {test.copy}")


def _test_newest(settings: Settings, project: str) -> VerificationView:
    client = settings.client
    with explaining(f"cannot test the backup of {project}"):
        test = client.verify_project(project)
    try:
        return wait_until_ready(settings, test, lambda: client.verification(project))
    except KeyboardInterrupt:
        note("stopped watching; the test continues, and cube status will show its result")
        raise click.exceptions.Exit(INTERRUPTED) from None


def _test_chosen(settings: Settings, project: str, at: str | None, keep: str) -> VerificationView:
    client = settings.client
    test = start_copy(client, project, at, keep=keep)
    try:
        return wait_until_ready(settings, test, lambda: client.temporary_copy(project, test.id))
    except KeyboardInterrupt:
        client.delete_copy(project, test.id)
        raise
