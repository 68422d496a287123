"""The `cube volume` commands that move, back up and restore the data in volumes."""

import datetime
import math

import click

from cube.cli.backup_time import SNAPSHOT_CHARS, local_time, parse_at, utc_time
from cube.cli.commands.volumes.progress import (
    LOCKED,
    once_listed,
    source_of,
    starting,
    subject,
    wait_for,
)
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError
from cube.cli.output import age, note, out, print_json_result, table, until
from cube.cli.refusals import explaining
from cube.cli.waiting.progress import state_of
from cube.client.clustertime import now
from cube.client.errors import ApiProblem
from cube.data.explain.failures import volumes_named
from cube.model.units import format_duration, format_size, listed
from cube.model.views.volumes import (
    BackupView,
    MovePlan,
    OperationView,
    RestorePlan,
    SetAsideView,
    VolumeHistory,
)

volume_argument = click.argument("name", metavar="VOLUME")
data_argument = click.argument("name", metavar="PROJECT|VOLUME")

_SWITCHOVER = "the standby takes over, so nothing is copied unless a database has unlogged tables"


@command("move", waits=True)
@volume_argument
@click.argument("node", metavar="[NODE]", default="", required=False)
@click.option("--dry-run", is_flag=True, help="Show what would happen, and change nothing.")
@yes_option
def volume_move(settings: Settings, name: str, node: str, dry_run: bool, yes: bool) -> None:
    """Move a volume and its tasks to another node.

    The data is copied while the tasks run. The tasks are then stopped, the remaining changes are
    copied, and the tasks start on NODE. Volumes used by the same tasks move together. If the move
    fails, the tasks keep running where they were. Use VOLUME@NODE if several nodes have a volume of
    that name.

    NODE defaults to the node of the volume's standby, which needs only the changes, or else to the
    most suitable node.
    """
    client = settings.client
    with explaining(f"cannot move volume {name}{node and f' to {node}'}"):
        plan = client.plan_move(name, node)
        for warning in plan.warnings:
            note(f"warning: {warning}")
        if dry_run:
            print_json_result(settings, plan)
            if settings.output != "json":
                _print_move_plan(plan, f"cube volume move {name} {node or plan.target}")
            return
        if plan.costs_majority:
            confirm(f"move volume {name} and interrupt its quorum", yes=yes)
        with starting("move", name):
            operation = client.move_volume(name, node or plan.target)
    size = "" if plan.size_bytes is None else f" ({format_size(plan.size_bytes)})"
    what = plan.label or volumes_named(plan.volumes)
    note(f"moving {what}{size} from {plan.source} to {plan.target}")
    if plan.switchover:
        note(_SWITCHOVER)
    wait_for(settings, operation, plan.tasks)
    moved = f"moved {what} to {plan.target}"
    settings.report.done(moved)
    kept = "" if plan.switchover else f"; {plan.source} keeps the old data for a day"
    note(f"{moved}{kept}. next: cube volume ls")


def _print_move_plan(plan: MovePlan, apply_command: str) -> None:
    unknown = "could not be measured in time"
    interruption = "none, because no service is using the data"
    if plan.tasks:
        interruption = f"a restart of {', '.join(plan.tasks)}"
    if plan.tasks and plan.interruption_max is not None:
        copying = format_duration(math.ceil(plan.interruption_max) * 1000)
        interruption += f", plus up to about {copying} of copying"
    free_text = unknown if plan.free_bytes is None else f"{format_size(plan.free_bytes)} free"
    out(
        f"{plan.label or volumes_named(plan.volumes)} would move from {plan.source} to {plan.target}"
    )
    out(f"  size:          {unknown if plan.size_bytes is None else format_size(plan.size_bytes)}")
    out(f"  space:         {free_text} on {plan.target}")
    out(f"  interruption:  {interruption}")
    if plan.switchover:
        out(f"  {_SWITCHOVER}")
    out(f"next: {apply_command}")


@command("backup", waits=True)
@data_argument
def volume_backup(settings: Settings, name: str) -> None:
    """Back up a project now, or a volume and the others of its tasks.

    Busy tasks are frozen briefly, so that the backup captures a single point in time. If VOLUME
    has a standby, its node makes the backup. A lone streamed database is not frozen.
    """
    with explaining(f"cannot back up {name}"):
        operation = _start_backup(settings, name)
    what = f"project {name}" if operation.project else volumes_named(operation.volumes)
    note(f"backing up {what}" + ("" if operation.project else f" on {operation.target}"))
    for warning in wait_for(settings, operation).warnings:
        note(f"warning: {warning}")
    backed_up = f"backed up {what}"
    settings.report.done(backed_up)
    note(f"{backed_up}. next: cube volume history {name}")


def _start_backup(settings: Settings, name: str) -> OperationView:
    """Start a backup, after waiting once for a running one, which may lack the latest writes."""
    try:
        with starting("backup", name):
            return settings.client.back_up_volume(name)
    except ApiProblem as problem:
        if problem.code != "refused":
            raise
    volume, _, node = name.partition("@")
    for other in settings.client.volume_operations():
        is_of_volume = volume in (*other.volumes, other.project) and node in ("", other.source)
        if is_of_volume and other.kind == "backup" and other.is_active:
            note(f"waiting for a running backup of {volumes_named(other.volumes)} to finish")
            wait_for(settings, other)
    # If the request was refused for another reason, this raises that error again.
    with starting("backup", name):
        return settings.client.back_up_volume(name)


@command("restore", waits=True)
@data_argument
@click.option(
    "--at",
    metavar="TIME",
    help="Use the newest backup made at or before this time (02:00, '2026-01-31 02:00', or 2h "
    "for two hours ago), or the backup with this id. For a streamed database, restore to "
    "the exact second instead of the last archived commit.",
)
@click.option(
    "--as", "as_name", metavar="NAME", default="", help="Restore into a new project or volume."
)
@click.option("--node", "node_name", metavar="NODE", default="", help="The node to restore on.")
@yes_option
def volume_restore(
    settings: Settings, name: str, at: str | None, as_name: str, node_name: str, yes: bool
) -> None:
    """Restore a project or a volume from its newest backup, and restart its tasks.

    A project's volumes are replaced all at once or not at all, and PostgreSQL is recovered to the
    instant of the other data. With --as, they are copied for `cube run --project NAME`.

    The current data is set aside, not deleted. If the volume's node is down or removed, the volume
    and its tasks move to another node. With --as, the backup is restored to a new volume, and the
    existing volume and its tasks are not affected. VOLUME may then also be data that was set aside,
    such as the old node's data after a failover.
    """
    client = settings.client
    wanted = "" if at is None else parse_at(at, now())
    snapshot, latest = (wanted, "") if isinstance(wanted, str) else ("", wanted.isoformat())
    with explaining(f"cannot restore {name}"):
        plan = once_listed(
            settings,
            lambda: client.plan_restore(
                name, snapshot=snapshot, at=latest, node=node_name, as_name=as_name
            ),
        )
        origin = f"from the backup of {local_time(plan.backup.at)} ({age(plan.backup.at)} ago)"
        if plan.set_aside:
            origin = f"from the data that was set aside at {utc_time(plan.backup.at)}"
        elif plan.until is not None:
            origin = f"as it was at {local_time(plan.until)} ({age(plan.until)} ago)"
        what = f"project {name}" if plan.project else volumes_named(plan.volumes)
        what += f"{as_name and f' as {as_name}'} on {plan.target}"
        if consequences := restore_consequences(plan):
            confirm(f"restore {what}{settings.at_cluster} {origin}", consequences, yes=yes)
            for line in consequences if yes else ():
                note(line)
        # The tasks may not become healthy until their database is restored too.
        lost = _other_lost_volumes(settings, plan) if plan.source_status == "removed" else []
        with starting("restore", plan.volumes[0] if plan.set_aside else name):
            operation = client.restore_volume(name, plan, node_name)
    note(f"restoring {what} {origin}")
    wait_for(settings, operation, () if lost else plan.tasks + plan.other_tasks)
    settings.report.done(f"restored {what}")
    if as_name and plan.project:
        note(f"restored {what}. next: cube run compose.yaml --project {as_name}")
    elif as_name:
        note(f"restored {what}. next: mount it in a job on {plan.target}")
    elif lost:
        note(f"restored {what}; volume {lost[0]} is lost too. next: cube volume restore {lost[0]}")
    else:
        note(f"restored {what}. next: cube volume history {plan.project or plan.volumes[0]}")
    if not as_name:
        note(_describe_loss(settings, plan))


def _describe_loss(settings: Settings, plan: RestorePlan) -> str:
    """Say from when the restored data is, and how much has been given up."""
    at = plan.until or plan.backup.at
    data = f"the data is as of {local_time(at)}"
    if plan.source_status == "ready":
        undo = f"cube volume undo {plan.project or plan.volumes[0]}"
        return (
            f"{data}; the writes of the last {age(at)} were set aside, and {undo} brings them back"
        )
    if plan.source_status == "removed":
        return f"{data} ({age(at)} ago); later writes were lost with {plan.source}"
    sources = (node for node in settings.client.nodes() if node.name in plan.source.split(", "))
    when = f"{age(at)} ago"
    if seen_at := max((node.last_seen_at or "" for node in sources), default=""):
        when = f"{age(at, datetime.datetime.fromisoformat(seen_at))} before the failure"
    return f"{data}, {when}; later writes are only on {plan.source}"


def _other_lost_volumes(settings: Settings, plan: RestorePlan) -> list[str]:
    """Return the sorted names of the lost volumes that the restore does not bring back."""
    volumes = settings.client.volumes()
    lost = {volume.name for volume in volumes if volume.lost and plan.project in ("", volume.job)}
    return sorted(name for name in lost.difference(plan.volumes) if not name.startswith("/"))


def restore_consequences(plan: RestorePlan) -> list[str]:
    """Return the consequences of a restore, for display in the confirmation prompt."""
    warnings = [f"warning: {warning}" for warning in plan.warnings]
    if plan.as_name:  # no data is replaced
        return warnings
    lines = [f"all writes after {local_time(plan.until or plan.backup.at)} are abandoned"]
    tasks = ", ".join(plan.tasks)
    if plan.backup.foreign:
        lines.append(
            "warning: this backup belongs to a different volume with the same name, or to a "
            "different owner"
        )
    if plan.source_status == "ready":
        lines.append(f"the current data is set aside on {plan.source}, not deleted")
    elif plan.source_status != "removed":
        lines.append(
            f"{plan.source} is {plan.source_status}; if you wait and it comes back, nothing is lost"
        )
    if plan.source_status != "ready" and tasks and not plan.project:
        source = f"the former {plan.source}" if plan.source_status == "removed" else plan.source
        lines.append(
            f"warning: {tasks} may still be running on {source} and accepting writes; "
            "turn that host off if you can"
        )
    if tasks:
        lines.append(f"{tasks} will restart" + ("" if plan.project else f" on {plan.target}"))
    return [*lines, *warnings]


@command("undo", waits=True)
@data_argument
@yes_option
def volume_undo(settings: Settings, name: str, yes: bool) -> None:
    """Revert to the data that a volume had before its last restore, import, failover or upgrade.

    The tasks restart on the node that has that data. The current data is set aside in turn, so a
    second undo brings it back. VOLUME may also name any data that was set aside. For a project,
    the last restore is undone in all of its volumes at once.
    """
    with explaining(f"cannot revert to the previous data of {name}"):
        plan = settings.client.plan_undo(name)
        what = f"the previous data of {volumes_named(plan.volumes)}"
        confirm(f"revert to {what}{settings.at_cluster}", plan.consequences, yes=yes)
        for line in plan.consequences if yes else ():
            note(line)
        with starting("undo", plan.volumes[0]):
            operation = settings.client.undo_replacement(plan)
    wait_for(settings, operation, plan.tasks + plan.other_tasks)
    settings.report.done(f"reverted to {what}")
    note(f"reverted to {what} on {plan.target}, and set the other data aside. next: cube volume ls")


@command("cancel")
@data_argument
def volume_cancel(settings: Settings, name: str) -> None:
    """Cancel a volume's move, backup, restore, import or failover. Its data is unchanged."""
    volume, _, node = name.partition("@")
    running = [
        operation
        for operation in settings.client.volume_operations()
        if operation.is_active
        if volume in (*operation.volumes, operation.as_name or None, operation.project or None)
        if node in ("", operation.source)
    ]
    if not running:
        what = f"volume {name} is not being moved, backed up or restored"
        raise CommandError(NOT_FOUND, what, hint="cube volume ls")
    if len({operation.parts or operation.id for operation in running}) > 1:
        hints = [f"cube volume cancel {volume}@{operation.source}" for operation in running]
        what = f"{len(running)} volumes named {volume} are being copied; choose one"
        raise CommandError(USAGE, what, hint="\n".join(hints))
    cancelled = [settings.client.cancel_volume_operation(part.id) for part in running]
    operation = cancelled[-1]
    volumes = tuple(name for part in running for name in part.volumes)
    print_json_result(settings, operation)
    note(f"cancelled the {operation.kind} of {volumes_named(volumes)}. next: cube volume ls")


@command("history")
@data_argument
def volume_history(settings: Settings, name: str) -> None:
    """List the backups, recent operations and old copies of a project or a volume."""
    with explaining(f"cannot show the history of {name}"):
        history = once_listed(settings, lambda: settings.client.volume_history(name))
    print_json_result(settings, history)
    if settings.output == "name":
        for backup in history.backups:
            out(backup.snapshot)
    elif settings.output != "json":
        caller = settings.client.status().caller
        _print_history(history, name, may_restore=caller is None or caller.role == "operator")
        running = (
            settings.client.volume_operation(one.id) for one in history.operations if one.is_active
        )
        if any(operation.awaits_lock for operation in running):
            note(LOCKED)
    if (failure := history.repository_failure) is not None:
        what = f"cannot list the backups of {subject(name, history.project)}"
        raise CommandError(FAILED, what, failure.why, failure.hint)


def _print_history(history: VolumeHistory, reference: str, *, may_restore: bool) -> None:
    if history.backups:
        rows = [
            [
                backup.snapshot[:SNAPSHOT_CHARS],
                local_time(backup.at),
                age(backup.at),
                format_size(backup.size_bytes) if backup.size_bytes else "–",
                _remark(backup),
            ]
            for backup in history.backups
        ]
        table(["BACKUP", "TIME", "AGE", "SIZE", ""], rows)
    elif history.repository_failure is None:
        missing = "backup of all its volumes" if history.project else "backups"
        out(f"{subject(history.name, history.project)} has no {missing}")
    if history.restorable:
        out()
        rows = [[local_time(one.first), local_time(one.last)] for one in history.restorable]
        table(["RESTORABLE FROM", "TO"], rows)
    if (standby := history.standby) is not None and standby.good_until is not None:
        out()
        size = format_size(standby.size_bytes)
        row = [standby.copy_node, utc_time(standby.good_until), age(standby.good_until), size]
        if standby.in_sync:
            row[1:3] = "in sync", "–"
        table(["STANDBY", "CURRENT AS OF", "AGE", "SIZE"], [row])
    if history.operations:
        out()
        rows = [_operation_row(operation) for operation in history.operations]
        for row, operation in zip(rows, history.operations, strict=True) if history.project else ():
            row[0] += f" of {listed(operation.volumes, 1)}"
        table(["OPERATION", "STARTED", "NODE", "STATE", "DETAIL"], rows, below="DETAIL")
    for failover in history.failovers:
        out()
        seen = "acknowledged" if failover.acknowledged else "not acknowledged"
        out(failover.summary if failover.lossless else f"{failover.summary} ({seen})")
    if history.set_aside:
        out()
        rows = [_set_aside_row(copy) for copy in history.set_aside]
        table(["SET ASIDE", "NODE", "BY", "TIME", "KEPT"], rows)
    for copy in history.set_aside:
        if copy.replaced_by == "failover" and not copy.lossless:
            note(f"to inspect the abandoned writes: {copy.open_command}")
    if history.backups:
        lead = "next" if may_restore else "an operator can run"
        at = "TIME" if history.restorable else "BACKUP"
        note(f"{lead}: cube volume restore {reference} --at {at}")
    elif history.repository_failure is None:
        note(f"next: cube volume backup {reference}")


def _remark(backup: BackupView) -> str:
    if backup.foreign:
        return "from an earlier volume with this name, or a different owner"
    spread = format_duration(math.ceil(backup.spread) * 1000)
    return f"not from one instant: up to {spread} apart" if backup.spread else ""


def _operation_row(operation: OperationView) -> list[str]:
    source = source_of(operation)
    target = operation.target
    detail = operation.snapshot and f"from {operation.snapshot[:SNAPSHOT_CHARS]}"
    detail += operation.as_name and f" as {operation.as_name}"
    return [
        operation.kind,
        local_time(operation.started_at),
        source if source == target or operation.kind == "backup" else f"{source} → {target}",
        state_of(operation),
        detail if operation.failure is None else operation.failure.why.splitlines()[0],
    ]


def _set_aside_row(copy: SetAsideView) -> list[str]:
    kept = "until a standby reuses it, or you remove it" if copy.lossless else "until you remove it"
    if copy.expires_at is not None:
        kept = f"for {until(copy.expires_at)}"
    return [copy.reference, copy.node_name, copy.replaced_by, local_time(copy.at), kept]
