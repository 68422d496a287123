"""The `cube volume` commands that switch to a standby, and acknowledge the loss."""

import contextlib

import click

from cube.cli.backup_time import utc_time
from cube.cli.commands.volumes.data import data_argument, volume_argument
from cube.cli.commands.volumes.progress import starting, wait_for
from cube.cli.commands.volumes.salvage import abandoned_notes
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.output import age, note, out, print_json_result
from cube.cli.refusals import explaining
from cube.client.errors import ApiProblem
from cube.data.explain.failures import volumes_named


@command("failover", waits=True)
@volume_argument
@click.option("--dry-run", is_flag=True, help="Show what would be lost, and change nothing.")
@yes_option
def volume_failover(settings: Settings, name: str, dry_run: bool, yes: bool) -> None:
    """Restart a volume's tasks on its standby when its node or database is down.

    The writes made after the standby's last copy are abandoned, unless it is a PostgreSQL standby
    that is in sync. The data on the old node is set aside, not deleted. For a planned change, use
    `cube volume move`, which loses nothing.
    """
    client = settings.client
    with explaining(f"cannot fail over volume {name}"):
        plan = client.plan_failover(name)
        what = f"{plan.label or volumes_named(plan.volumes)} from {plan.source} to {plan.target}"
        copy = f"the copy from {utc_time(plan.good_until)} ({age(plan.good_until)} ago)"
        if plan.lossless:
            copy = "the in-sync standby"
        if dry_run:
            print_json_result(settings, plan)
            if settings.output != "json":
                out(f"would fail over {what}, to {copy}")
                for line in plan.consequences:
                    out(f"  {line}")
                out(f"next: cube volume failover {name}")
            return
        confirm(f"fail over {what}{settings.at_cluster}", plan.consequences, yes=yes)
        for line in plan.consequences if yes else ():
            note(line)
        with starting("failover", name):
            operation = client.fail_over_volume(plan)
    note(f"failing over {what}, to {copy}")
    wait_for(settings, operation, plan.tasks)
    settings.report.done(f"failed over {what}")
    if plan.lossless:
        note(f"failed over {what}; no acknowledged commit was lost. next: cube volume ls")
        return
    failovers = (volume.failover for volume in client.volumes())
    summaries = (one.summary for one in failovers if one and one.id == operation.id)
    note(f"{next(summaries, f'failed over {what}')}. next: cube status")


@command("ack")
@data_argument
def volume_ack(settings: Settings, name: str) -> None:
    """Acknowledge the data loss caused by a failover, and clear its warning.

    No data is deleted. Use VOLUME@NODE if several nodes have a volume of that name.
    """
    with explaining(f"cannot acknowledge the failover of {name}"):
        acknowledged = settings.client.acknowledge_failovers(name)
    print_json_result(settings, acknowledged)
    for failover in acknowledged.items:
        note(f"acknowledged: {failover.summary}")
    volumes = {volume for failover in acknowledged.items for volume in failover.volumes}
    with contextlib.suppress(ApiProblem):  # application tokens cannot list set-aside data
        copies = [one for one in settings.client.set_aside_volumes() if one.volume in volumes]
        for line in abandoned_notes(copies):
            note(line)
    note(f"next: cube volume history {name}")
