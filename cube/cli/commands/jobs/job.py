"""The `cube job` commands, plus `cube scale`, `stop`, `start` and `rm`."""

import json
import re
import time
from collections.abc import Mapping, Sequence

import click

from cube.cli.commands.jobs.databases import confirm_edit
from cube.cli.commands.jobs.job_init import job_init
from cube.cli.commands.jobs.job_runs import job_runs, job_trigger
from cube.cli.commands.jobs.purge import belongings_of, kept_lines, purge
from cube.cli.commands.jobs.run import follow
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import TIMED_OUT, USAGE, CommandError, clean
from cube.cli.files.job_files import JobFiles, job_files, read_spec, resolve_job_files
from cube.cli.job_state import spelling_of, stop_s
from cube.cli.names import find_group, find_job, job_or_task, names_group
from cube.cli.output import (
    Style,
    actor_name,
    age,
    listing,
    note,
    note_each,
    out,
    print_json_result,
    raw,
    table,
    until,
)
from cube.cli.waiting.rollout import lost_tasks, tasks_gone, wait_until
from cube.cli.waiting.watching import retry_during_outages
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.jobfile.update import GroupUpdate, updated
from cube.model.spelling import COMPOSE_FILE, JOB_FILE
from cube.model.storage.copy_names import is_test_copy
from cube.model.units import listed, plural, whole_number
from cube.model.views.jobs import JobVersionView, JobView
from cube.model.views.nodes import DriverView

VALIDATE_TIMEOUT_S = 10.0

QUIET_S = 2.0  # print a message if a wait takes longer than this
QUIET_POLL_S = 0.03  # most tasks stop within half a second, so poll often at first
LOST_NAMED_MAX = 3
# extra time added to stop_timeout, to allow for Docker Engine delays and unresponsive nodes
STOP_WAIT_S = 60.0


@command("scale", waits=True)
@click.argument("targets", nargs=-1, required=True, metavar="JOB/GROUP=N...")
@click.option("--detach", is_flag=True, help="Return immediately.")
@yes_option
def scale(settings: Settings, targets: tuple[str, ...], detach: bool, yes: bool) -> None:
    """Set the number of tasks in a group."""
    client = settings.client
    wanted = [_target(client, name, number) for name, number in read_targets(targets)]
    for job, group_name, count in wanted:
        confirm_edit(client, job, updated(job.spec, group_name, GroupUpdate(count=count)), yes=yes)
    for job, group_name, count in wanted:
        started_at = time.monotonic()
        changed = client.scale(job.name, group_name, count)
        verb = f"scales {group_name} to {count}"
        follow(settings, client, changed, verb, began=started_at, detach=detach)


def read_targets(arguments: Sequence[str]) -> list[tuple[str, int]]:
    """Parse scale arguments such as `shop/web=5` into (name, count) pairs.

    The forms `shop/web 5` and `shop/web = 5` are accepted too. Raise CommandError on invalid input.
    """
    targets = []
    rest = re.sub(r"\s*=\s*", "=", " ".join(arguments)).split()
    while rest:
        name, equals, number = rest.pop(0).partition("=")
        if not equals and rest and rest[0].isdecimal():
            number = rest.pop(0)
        count = whole_number(number)  # the agent checks that the count does not exceed the maximum
        if not name or count is None:
            given = f"{name}{equals}{number}"
            raise CommandError(
                USAGE,
                f"expected JOB=N or JOB/GROUP=N, got {given!r}",
                hint=f"cube scale {'shop/web' if not name or name.isdecimal() else name}=5",
            )
        targets.append((name, count))
    return targets


def _target(client: Client, name: str, count: int) -> tuple[JobView, str, int]:
    if names_group(name):
        found, group = find_group(client, name)
        return found, group, count
    found = find_job(client, name)
    groups = sorted(found.groups)
    if len(groups) != 1:
        raise CommandError(
            USAGE,
            f"{name} has {len(groups)} {spelling_of(found).group_noun}s; choose one",
            hint="\n".join(f"cube scale {name}/{g}={count}" for g in groups),
        )
    return found, groups[0], count


@command("stop")
@click.argument("name", metavar="JOB|TASK")
@click.option("--detach", is_flag=True, help="Return immediately.")
def stop(settings: Settings, name: str, detach: bool) -> None:
    """Stop a job or a single task.

    A stopped job keeps its spec and can be started again. If you stop one task of a service, a
    replacement is started.
    """
    client = settings.client
    hint = "cube scale {job}/{group}=0    to stop this group\ncube stop {job}"
    job, task_id = job_or_task(client, name, hint)
    if task_id is not None:
        stopped = client.stop_task(task_id)
        print_json_result(settings, stopped)
        note(f"{stopped.name} is stopping. next: cube ps {job}")
        return
    changed = client.stop_job(job)
    print_json_result(settings, changed)
    note(f"{job} is stopping" if changed.changed else f"{job} is already stopped")
    if not detach:
        _wait_until_stopped(settings, client.job(job))
    note(f"next: cube start {job}   cube rm {job}")


def _wait_until_stopped(
    settings: Settings, job: JobView, desired: str = "", *, only_ready_nodes: bool = False
) -> None:
    """Wait until the job's tasks have stopped.

    If `desired` is given, wait only for the tasks with that desired state (see `tasks_gone`).
    """

    def away() -> set[str]:
        nodes = settings.client.nodes() if only_ready_nodes else ()
        return {node.id for node in nodes if node.status != "ready"}

    def are_gone() -> bool:
        return tasks_gone(settings.client, job.name, desired, away())

    retry_during_outages(settings, settings.client)
    timeout_s = settings.timeout_s or STOP_WAIT_S + stop_s(job)
    is_quick = wait_until(are_gone, min(QUIET_S, timeout_s), QUIET_POLL_S)
    if not is_quick:
        note("waiting for tasks to stop; any that ignore the stop signal are killed after")
        note("stop_timeout (default 10s). Ctrl-C stops waiting")
    if not is_quick and not wait_until(are_gone, timeout_s):
        raise CommandError(
            TIMED_OUT,
            f"timed out: some tasks of {job.name} have not stopped",
            hint=f"cube ps {job.name}",
        )
    if lost := lost_tasks(settings.client, job.name, desired, away()):
        names = listed([f"{task.name} on {task.node_name}" for task in lost], LOST_NAMED_MAX)
        note(f"{names} may still be running; lost tasks are stopped when their node reconnects")
    else:
        note(f"all tasks of {job.name} have stopped")


@command("start", waits=True)
@click.argument("job_name", metavar="JOB")
@click.option("--detach", is_flag=True, help="Return immediately.")
def start(settings: Settings, job_name: str, detach: bool) -> None:
    """Start a stopped job again."""
    client = settings.client
    started_at = time.monotonic()
    changed = client.start_job(job_name)
    follow(settings, client, changed, "started", began=started_at, detach=detach, is_new=False)


@command("rm")
@click.argument("job_name", metavar="JOB")
@click.option(
    "--purge",
    "is_purge",
    is_flag=True,
    help="Also delete the volumes, secrets, configs and images that nothing else uses.",
)
@yes_option
@click.option("--detach", is_flag=True, help="Return immediately.")
def rm(settings: Settings, job_name: str, is_purge: bool, yes: bool, detach: bool) -> None:
    """Remove a job with its versions and history, and wait until its tasks have stopped.

    Its volumes, secrets, configs and images are kept unless you pass --purge, which lists them and
    asks for confirmation. An interrupted purge can be run again.
    """
    if is_purge and detach:
        raise CommandError(
            USAGE,
            "--purge cannot be combined with --detach",
            "volumes can be deleted only after the tasks have stopped",
            f"cube rm {job_name} --purge",
        )
    is_temporary = is_test_copy(job_name)  # its node deletes its volumes
    if is_purge and not is_temporary:
        purge(settings, job_name, lambda job: _wait_for_purge(settings, job), yes)
        return
    client = settings.client
    view = client.job(job_name)
    running = plural(sum(group.running for group in view.groups.values()), "running task")
    what = f"{spelling_of(view).job_noun} {job_name}"
    confirm(f"remove {what}{settings.at_cluster} and stop its {running}", yes=yes)
    left = () if is_temporary else belongings_of(client, job_name)
    print_json_result(settings, client.delete_job(job_name))
    note(f"removed {what}")
    for line in kept_lines(left):
        note(line)
    if not detach:
        _wait_until_stopped(settings, view, desired="remove")
    is_purgeable = any(not item.kept for item in left)
    note(f"next: cube rm {job_name} --purge" if is_purgeable else "next: cube job ls")


def _wait_for_purge(settings: Settings, job: JobView | None) -> None:
    if job is not None:
        _wait_until_stopped(settings, job, desired="remove", only_ready_nodes=True)


@group("job")
def job() -> None:
    """Manage jobs and their versions."""


@command("ls")
@click.option(
    "--type",
    "type_",
    metavar="TYPE",
    default="",
    help="Filter by type: service, batch, system or cron.",
)
@click.option(
    "--status",
    metavar="STATUS",
    default="",
    help="Filter by status, such as running, degraded or stopped.",
)
def job_ls(settings: Settings, type_: str, status: str) -> None:
    """List jobs."""
    client = settings.client
    jobs = listing(
        settings, client, "/v1/jobs", lambda: client.jobs(type_, status), type=type_, status=status
    )
    if jobs is None:
        return
    print_jobs(settings, jobs)
    if not jobs:
        first = first_job([node.drivers for node in settings.client.nodes()])
        note(f"no jobs yet. next: {first} && cube run job.toml")


def first_job(drivers: Sequence[Mapping[str, DriverView]]) -> str:
    """Return a command that creates a job file suitable for the cluster's nodes.

    `drivers` holds the drivers of each node. Nodes installed as a system service do not run process
    tasks by default.
    """
    working = {
        name for node_drivers in drivers for name, driver in node_drivers.items() if driver.healthy
    }
    return f"cube job init{' --driver docker' if working == {'docker'} else ''} > job.toml"


def print_jobs(settings: Settings, jobs: list[JobView]) -> None:
    """Print a table with one row per job."""
    style = Style(settings)
    rows = []
    for found in jobs:
        groups = found.groups.values()
        count = sum(group.count for group in groups)
        healthy = sum(group.healthy for group in groups)
        done = sum(group.completed for group in groups)
        is_up = found.status == "running"  # its completed tasks were then meant to end
        progress = f"{healthy + done if is_up else healthy}/{count}"
        if found.type == "batch":
            progress = f"{done}/{count} complete"
        if found.type == "cron":
            progress = f"next in {until(found.next_run_at)}" if found.next_run_at else "–"
        rows.append(
            [
                found.name,
                found.type,
                f"v{found.version}",
                style.state(found.status),
                progress,
                age(found.created_at),
            ]
        )
    if rows:
        table(["JOB", "TYPE", "VERSION", "STATUS", "TASKS", "AGE"], rows)


@command("show")
@click.argument("job_name", metavar="JOB")
def job_show(settings: Settings, job_name: str) -> None:
    """Show a job with its spec, as JSON."""
    body = settings.client.read_raw(f"/v1/jobs/{job_name}")
    raw(body)
    if json.loads(body).get("format") == "compose":
        note("this job was converted from a compose file; its spec uses the keys of a job file")


@command("versions")
@click.argument("job_name", metavar="JOB")
def job_versions(settings: Settings, job_name: str) -> None:
    """List a job's recent versions, newest first."""
    if settings.output == "json":
        raw(settings.client.read_raw(f"/v1/jobs/{job_name}/versions"))
        return
    versions = settings.client.versions(job_name)
    rows = [
        [
            f"v{item.version}",
            age(item.created_at),
            "yes" if item.stable else "–",
            item.commit or "–",
            clean(item.change) or "–",
            _author(item),
        ]
        for item in versions
    ]
    table(
        ["VERSION", "AGE", "WAS HEALTHY", "COMMIT", "CHANGE", "BY"],
        sorted(rows, key=lambda row: -int(row[0][1:])),
        idle={"COMMIT": "–"},
    )
    note(f"next: cube rollback {job_name} [VERSION]")


def _author(version: JobVersionView) -> str:
    """Return the author of a job version, followed by the reason for the change, if any."""
    actor = actor_name(version.by, version.actor)
    return f"{actor}: {version.reason}" if version.reason else actor


@command("validate")
@click.argument("words", nargs=-1, metavar="FILE|-")
@job_files
def job_validate(
    settings: Settings,
    words: tuple[str, ...],
    filenames: tuple[str, ...],
    format_: str | None,
    profiles: tuple[str, ...],
    project: str | None,
) -> None:
    """Check a compose file or job file and report all errors.

    If the cluster responds, also give the warnings that cube plan would.
    """
    files = resolve_job_files(words, filenames, format_, profiles, "job validate", project)
    spec, notes = read_spec(files)
    note_each([*notes, *_cluster_warnings(settings, files)])
    if settings.output == "json":
        raw(json.dumps({"valid": True, "name": spec.name, "groups": sorted(spec.groups)}).encode())
    spelling = COMPOSE_FILE if files.are_compose else JOB_FILE
    groups = plural(len(spec.groups), spelling.group_noun)
    file_names = " with ".join(files.names)
    verb = "is" if len(files.names) == 1 else "are"
    what = f"{spelling.job_noun} {spec.name}, {groups}"
    note(f"{file_names} {verb} valid: {what}. next: cube plan {files.words()}")


def _cluster_warnings(settings: Settings, files: JobFiles) -> list[str]:
    from cube.cli.commands.jobs.plan import plan_files

    if "-" not in files.names:  # standard input cannot be read again
        try:
            with settings.another_client(VALIDATE_TIMEOUT_S) as client:
                return plan_files(client, files).notes
        except ApiProblem as problem:
            return [f"warning: the cluster would refuse it: {clean(problem.detail)}"]
        except ClientError, CommandError:
            pass
    return ["note: not checked against a cluster, which may find more"]


@command("convert")
@click.argument("words", nargs=-1, metavar="FILE|-")
@job_files
def job_convert(
    settings: Settings,
    words: tuple[str, ...],
    filenames: tuple[str, ...],
    format_: str | None,
    profiles: tuple[str, ...],
    project: str | None,
) -> None:
    """Convert compose files or a JSON job to a job file. Works without an agent."""
    files = resolve_job_files(words, filenames, format_, profiles, "job convert", project)
    spec, notes = read_spec(files, show_all_notes=True)
    note_each(notes)
    if settings.output == "json":
        from cube.jobfile.render import render

        raw(json.dumps(render(spec)).encode())
        return
    from cube.jobfile.toml import job_toml

    out(job_toml(spec).rstrip("\n"))


for item in (
    job_ls,
    job_show,
    job_runs,
    job_trigger,
    job_versions,
    job_validate,
    job_convert,
    job_init,
):
    job.add_command(item)
