"""The `cube deployment`, `cube rollback` and `cube restart` commands."""

import time

import click

from cube.cli.commands.jobs.run import follow
from cube.cli.commands.tasks.task import restart_task
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import FAILED, TIMED_OUT, CommandError, clean
from cube.cli.job_state import version_number
from cube.cli.names import find_group, job_of, names_group
from cube.cli.output import Style, age, listing, note, out, print_json_result, raw, table
from cube.cli.waiting.failures import failure_hints, last_output, note_data_advice, why_failed
from cube.cli.waiting.progress import Display
from cube.cli.waiting.rollout import POLL_S
from cube.cli.waiting.unhealthy import UnhealthyTasks, outlook_of
from cube.cli.waiting.watching import retry_during_outages
from cube.model.views.jobs import DeploymentView, JobVersionView

FINAL_STATUSES = ("successful", "failed", "rolled_back")


@command("restart", waits=True)
@click.argument("name", metavar="JOB|JOB/GROUP|TASK")
@click.option("--detach", is_flag=True, help="Return immediately.")
def restart(settings: Settings, name: str, detach: bool) -> None:
    """Replace all tasks of a job, following its update policy.

    The spec and the images are unchanged. A batch job runs again. JOB/GROUP replaces only that
    group's tasks. A single TASK is restarted in place.
    """
    client = settings.client
    started_at = time.monotonic()
    if names_group(name):
        job, group_name = find_group(client, name)
        changed = client.restart_job(job.name, group_name)
        follow(settings, client, changed, f"restarts {group_name}", began=started_at, detach=detach)
        return
    job_name, task_id = job_of(client, name)
    if task_id is not None:
        restarted = restart_task(settings, task_id)
        settings.report.change(restarted)
        settings.report.done(f"restarting {restarted.name}", "detached")
        return
    changed = client.restart_job(job_name)
    follow(settings, client, changed, "is restarting", began=started_at, detach=detach)


@command("rollback", waits=True)
@click.argument("job_name", metavar="JOB")
@click.argument("version", required=False, metavar="[VERSION]")
@click.option("--detach", is_flag=True, help="Return immediately.")
@yes_option
def rollback(
    settings: Settings, job_name: str, version: str | None, detach: bool, yes: bool
) -> None:
    """Roll a job back to VERSION, or to its last healthy version.

    The old spec is deployed as a new version. The data stays as it is. If a migration may have
    changed it, Cube also offers a restore, and shows what that would lose.
    """
    number = None if version is None else version_number(version, job_name)
    client = settings.client
    if not yes and (warnings := _rollback_warnings(client.versions(job_name), number)):
        confirm(f"roll back {job_name}{settings.at_cluster}", warnings, yes=yes)
    started_at = time.monotonic()
    changed = client.roll_back(job_name, number)
    note_data_advice(changed)
    verb = "is a copy of " + ("an older version" if number is None else f"v{number}")
    follow(settings, client, changed, verb, began=started_at, detach=detach)


def _rollback_warnings(versions: list[JobVersionView], number: int | None) -> tuple[str, ...]:
    """Return the agent's warnings about a rollback to version `number`, or to the default one."""
    default = next((entry.version for entry in versions if entry.rollback_target), None)
    return next((entry.reverts for entry in versions if entry.version == (number or default)), ())


@group("deployment")
def deployment() -> None:
    """Manage deployments, which roll out job versions.

    ID is JOB.vN, or just JOB for the job's newest deployment.
    """


@command("ls")
@click.argument("job", required=False, metavar="[JOB]")
def deployment_ls(settings: Settings, job: str | None) -> None:
    """List each job's deployments, oldest first."""
    client = settings.client

    def read() -> list[DeploymentView]:
        if job:
            client.job(job)  # raises an exception if the job does not exist
        return client.deployments(job or "")

    found = listing(settings, client, "/v1/deployments", read, "id", job=job or "")
    if found:
        print_deployments(settings, found)
    elif found is not None:
        note("no deployments yet: services and system jobs have one for each version")


def print_deployments(settings: Settings, found: list[DeploymentView]) -> None:
    """Print a table with one row per deployment."""
    style = Style(settings)
    rows = [
        [
            item.id,
            f"v{item.from_version}" if item.from_version else "–",
            style.state(item.status),
            _progress(item),
            age(item.created_at),
            clean(_status_message(item)),
        ]
        for item in found
    ]
    table(["DEPLOYMENT", "FROM", "STATUS", "TASKS", "AGE", "MESSAGE"], rows, below="MESSAGE")


def _progress(deployment: DeploymentView) -> str:
    groups = deployment.groups.values()
    return f"{sum(g.healthy for g in groups)}/{sum(g.desired for g in groups)}"


def _status_message(deployment: DeploymentView) -> str:
    if deployment.awaits_promotion:
        return "canaries are healthy, waiting for cube deployment promote"
    return deployment.message


@command("show")
@click.argument("name", metavar="ID|JOB")
def deployment_show(settings: Settings, name: str) -> None:
    """Show a deployment's groups and the last output of its failed task, if any."""
    client = settings.client
    view = client.deployment(name)
    if settings.output == "json":
        raw(client.read_raw(f"/v1/deployments/{view.id}"))
        return
    _print_details(settings, view)
    note_data_advice(view)
    if view.status in ("failed", "rolled_back"):
        tasks = client.tasks(view.job)
        if output := last_output(client, tasks, view.version):
            out(f"\n{output}")
        note(f"next: {'   '.join(failure_hints(view.job, view.version, tasks))}")
    else:
        _print_next_steps(view)


def _print_details(settings: Settings, found: DeploymentView) -> None:
    print_deployments(settings, [found])
    out()
    rows = [
        [
            name,
            str(item.desired),
            str(item.placed),
            str(item.healthy),
            str(item.unhealthy),
            "–" if not item.canaries else f"{item.canaries}{'' if item.promoted else ' waiting'}",
        ]
        for name, item in sorted(found.groups.items())
    ]
    table(["GROUP", "DESIRED", "PLACED", "RUNNING", "UNHEALTHY", "CANARIES"], rows)


def _print_next_steps(found: DeploymentView) -> None:
    if found.awaits_promotion:
        note(f"next: cube deployment promote {found.id}   cube deployment fail {found.id}")
    elif found.status == "paused":
        note(f"next: cube deployment resume {found.id}   cube deployment fail {found.id}")
    elif found.status == "running":
        note(f"next: cube deployment watch {found.id}   cube deployment pause {found.id}")
    else:
        note(f"next: cube status {found.job}")


@command("watch")
@click.argument("name", metavar="ID|JOB")
def deployment_watch(settings: Settings, name: str) -> None:
    """Follow a deployment until it ends.

    The exit code is 0 if it succeeds, and 1 if it fails or is rolled back.
    """
    client = settings.client
    view = client.deployment(name)
    retry_during_outages(settings, client)
    unhealthy = UnhealthyTasks(Display())
    last_line = ""
    started_at = time.monotonic()
    while True:
        line = f"{view.id} {view.status.replace('_', ' ')}, {_progress(view)} tasks"
        if _status_message(view):
            line += f": {clean(_status_message(view))}"
        if line != last_line:
            note(line)
            last_line = line
        if view.status in FINAL_STATUSES:
            break
        is_waiting = any(group.healthy < group.placed for group in view.groups.values())
        tasks = client.tasks(view.job) if is_waiting and view.status == "running" else []
        unhealthy.report(tasks, view.version, outlook_of(view))
        if settings.timeout_s is not None and time.monotonic() - started_at > settings.timeout_s:
            raise CommandError(TIMED_OUT, f"timed out: {view.id} is still {view.status}")
        time.sleep(POLL_S)
        view = client.deployment(view.id)
    if settings.output == "json":
        raw(client.read_raw(f"/v1/deployments/{view.id}"))
    note_data_advice(view)
    if view.status != "successful":
        tasks = client.tasks(view.job)
        why = why_failed(client, view, tasks)
        hint = "\n".join(failure_hints(view.job, view.version, tasks))
        raise CommandError(FAILED, f"{view.id} {view.status.replace('_', ' ')}", why, hint)


def _action_command(action: str, help_text: str, done: str) -> click.Command:
    @command(action)
    @click.argument("name", metavar="ID|JOB")
    def steer(settings: Settings, name: str) -> None:
        found = settings.client.steer(name, action)
        print_json_result(settings, found)
        note(f"{done} {found.id}")
        _print_next_steps(found)

    steer.help = help_text
    return steer


@command("fail")
@click.argument("name", metavar="ID|JOB")
def deployment_fail(settings: Settings, name: str) -> None:
    """Abandon this version and return to the previous one."""
    found = settings.client.steer(name, "fail")
    print_json_result(settings, found)
    newest = settings.client.deployment(found.job)
    if newest.rolls_back == found.version:
        note(f"abandoned {found.id}; rolling back to v{found.from_version}")
        note_data_advice(found)
        note(f"next: cube deployment watch {newest.id}")
        return
    note(f"abandoned {found.id}; nothing is rolled back, so its tasks stay as they are")
    stop = "" if found.from_version else f"   cube stop {found.job}"
    note(f"next: cube why {found.job}{stop}")


for item in (
    deployment_ls,
    deployment_show,
    deployment_watch,
    _action_command("promote", "Accept the canaries and continue.", "promoted"),
    _action_command("pause", "Pause a deployment until it is resumed.", "paused"),
    _action_command("resume", "Resume a paused deployment.", "resumed"),
    deployment_fail,
):
    deployment.add_command(item)
