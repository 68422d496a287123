"""The `cube task run` command, which runs a one-off command in a new task."""

import contextlib
import shlex

import click

from cube.cli.commands.tasks.exec import converse, order_for, session_options
from cube.cli.confirm import yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import NOT_FOUND, USAGE, CommandError
from cube.cli.files.job_files import default_compose_files, job_files, resolve_job_files
from cube.cli.job_state import spelling_of
from cube.cli.names import find_group, find_job, names_group
from cube.cli.output import note, out, print_json_result
from cube.client.client import Client
from cube.client.errors import ClientError
from cube.model.spelling import COMPOSE


@command("run")
@click.option("-d", "--detach", is_flag=True, help="Run in the background, and keep the output.")
@click.option(
    "--entrypoint", metavar="COMMAND", help="Replace the entrypoint, or remove it with ''."
)
@click.option(
    "--slot", type=click.IntRange(0), default=0, metavar="N", help="Use the volumes of this slot."
)
@click.option("--time-limit", metavar="TIME", help="Stop the command after this time, such as 10m.")
@click.option("--rm", is_flag=True, hidden=True, expose_value=False, help="Always in effect.")
@yes_option
@session_options
@job_files
@click.argument("name", metavar="JOB/GROUP")
@click.argument("argv", metavar="[-- COMMAND...]", nargs=-1, type=click.UNPROCESSED)
def task_run(
    settings: Settings,
    detach: bool,
    entrypoint: str | None,
    slot: int,
    time_limit: str | None,
    yes: bool,
    is_terminal: bool | None,
    no_stdin: bool,
    filenames: tuple[str, ...],
    format_: str | None,
    profiles: tuple[str, ...],
    project: str | None,
    name: str,
    argv: tuple[str, ...],
) -> int:
    """Run a one-off command in a new task, like `docker compose run --rm`.

    The task has the group's image, environment, secrets, volumes and networks, but receives no
    traffic. Standard input and the exit code are passed through, and the task is removed when the
    command exits or you disconnect. Without a command, the group's own command runs. If the command is
    interrupted, the exit code is never 0.

    A service whose profile is not deployed is read from the compose file in this directory, or
    from those that you name with -f.
    """
    if detach and is_terminal:
        raise CommandError(USAGE, "--tty cannot be used with --detach", hint="omit --tty")
    order = order_for(argv, is_terminal, no_stdin, attach=True)
    client = settings.client
    tool = None
    try:
        job, group = _group_of(client, name)
    except CommandError as error:
        job, separator, service = name.partition("/")
        names = filenames or default_compose_files()
        if error.code != NOT_FOUND or not separator or (view := client.job(job)).format != COMPOSE:
            raise
        if names:
            from cube.cli.commands.tasks.tools import prepare_tool

            files = resolve_job_files((), names, format_, profiles, "task run", project)
            tool = prepare_tool(settings, view, service, files, is_chosen=bool(filenames), yes=yes)
        if tool is None:
            if not names:
                error.hint += f"\ncube task run -f FILE {name}    if it is behind a profile"
            raise
        group = tool[0]
    # The command of an attached task travels only in its session, so its arguments are not stored.
    task = client.start_one_off(
        job,
        group,
        argv if detach else (),
        _split(entrypoint),
        slot=slot,
        attach=not detach,
        time_limit=time_limit,
        tool=tool and tool[1],
    )
    if detach:
        print_json_result(settings, task)
        if settings.output != "json":
            out(task.name)
        note(f"next: cube logs -f {task.name}, or cube task stop {task.name}")
        return 0
    try:
        session = client.exec(task.id, order)
    except ClientError:
        with contextlib.suppress(ClientError):  # otherwise, the task gives up after 30 seconds
            client.stop_task(task.id)
        raise
    return converse(session, order, no_stdin)


def _group_of(client: Client, name: str) -> tuple[str, str]:
    """Resolve `JOB/GROUP`, or the name of a job that has only one group."""
    if names_group(name):
        view, group = find_group(client, name)
        return view.name, group
    view = find_job(client, name)
    first, *others = view.groups
    if others:
        hint = f"cube task run {name}/{first} -- COMMAND"
        raise CommandError(
            USAGE,
            f"{name} has several {spelling_of(view).group_noun}s",
            ", ".join(view.groups),
            hint,
        )
    return view.name, first


def _split(entrypoint: str | None) -> tuple[str, ...]:
    try:
        return () if entrypoint is None else tuple(shlex.split(entrypoint)) or ("",)
    except ValueError as error:
        raise CommandError(USAGE, f"invalid --entrypoint: {str(error).lower()}") from None
