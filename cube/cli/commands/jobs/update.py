"""The `cube update` command, which changes a running job's settings without using a job file."""

import json
import shlex
import time

import click

from cube.cli.commands.jobs.databases import confirm_edit
from cube.cli.commands.jobs.run import files_and_command, follow
from cube.cli.commands.jobs.run_submission import retry_on_conflict
from cube.cli.confirm import yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import NOT_FOUND, USAGE, CommandError
from cube.cli.job_state import spec_of, spelling_of
from cube.cli.names import group_named
from cube.cli.output import note
from cube.client.client import Client
from cube.jobfile.update import GroupUpdate, updated
from cube.model.views.jobs import JobChanged, JobView

EXAMPLES = (
    "cube update shop/web --image nginx:1.28",
    "cube update shop/web --env LOG_LEVEL=debug --env-rm TRACE",
    "cube update shop/web --memory 256MiB",
)


@command("update", waits=True, context_settings={"ignore_unknown_options": False})
@click.argument("words", nargs=-1, metavar="JOB[/GROUP] [-- CMD...]")
@click.option("--image", metavar="IMAGE", help="Run this image.")
@click.option(
    "-e", "--env", "--env-add", multiple=True, metavar="K=V", help="Set an environment variable."
)
@click.option("--env-rm", multiple=True, metavar="K", help="Remove an environment variable.")
@click.option("--memory", metavar="SIZE", help="Memory reserved for each task, e.g. 256MiB.")
@click.option("--memory-max", metavar="SIZE", help="Memory limit of each task.")
@click.option("--cpu", type=float, metavar="CORES", help="Cores reserved for each task, e.g. 0.5.")
@click.option("--cpu-max", type=float, metavar="CORES", help="CPU limit of each task.")
@click.option("--count", "--replicas", type=int, metavar="N", help="Number of tasks.")
@click.option(
    "--min", "min_", type=int, metavar="N", help="Minimum number of tasks, if autoscaled."
)
@click.option(
    "--max", "max_", type=int, metavar="N", help="Maximum number of tasks, if autoscaled."
)
@click.option(
    "--plan", "--dry-run", is_flag=True, help="Show what would change, and change nothing."
)
@click.option("--detach", is_flag=True, help="Return immediately.")
@click.option("--check-version", type=int, metavar="N", help="Fail unless the job is at version N.")
@yes_option
@click.pass_context
def update(
    ctx: click.Context,
    settings: Settings,
    words: tuple[str, ...],
    image: str | None,
    env: tuple[str, ...],
    env_rm: tuple[str, ...],
    memory: str | None,
    memory_max: str | None,
    cpu: float | None,
    cpu_max: float | None,
    count: int | None,
    min_: int | None,
    max_: int | None,
    plan: bool,
    detach: bool,
    check_version: int | None,
    yes: bool,
) -> None:
    """Roll out a change to a running group's image, variables, resources, command or count.

    All other settings stay the same. Your compose file or job file is not modified, so edit it too,
    or the next `cube run FILE` will undo the change.
    """
    names, argv = files_and_command(words)
    resources = {"memory": memory, "memory_max": memory_max, "cpu": cpu, "cpu_max": cpu_max}
    change = GroupUpdate(
        image=image,
        command=argv,
        env=_variables(env),
        env_rm=env_rm,
        count=count,
        autoscale={key: n for key, n in (("min", min_), ("max", max_)) if n is not None},
        resources={key: value for key, value in resources.items() if value is not None},
    )
    if len(names) != 1:
        what = f"expected one job, got {' '.join(names)}" if names else "no job specified"
        raise CommandError(USAGE, what, hint="\n".join(EXAMPLES))
    if not change:
        raise CommandError(USAGE, f"nothing to change in {names[0]}", hint="\n".join(EXAMPLES))
    if plan:
        from cube.cli.commands.jobs.plan import plan_update

        found, group = _target(settings.client, names[0], change)
        tree = json.dumps(updated(found.spec, group, change)).encode()
        again = shlex.join([f"{found.name}/{group}", *_options(change)])
        ctx.exit(plan_update(settings, found, tree, again, change.image or ""))
    started_at = time.monotonic()
    changed = _change(settings.client, names[0], change, check_version, yes=yes)
    follow(settings, settings.client, changed, "submitted", began=started_at, detach=detach)


def _change(
    client: Client, name: str, change: GroupUpdate, check_version: int | None, *, yes: bool
) -> JobChanged:
    """Apply the change to the job.

    Concurrent updates do not overwrite each other, because the later update is retried on top of
    the earlier update.
    """

    def read_and_write() -> JobChanged:
        found, group = _target(client, name, change)
        tree = updated(found.spec, group, change)
        confirm_edit(client, found, tree, image=change.image or "", yes=yes)
        version = found.version if check_version is None else check_version
        changed = client.update(tree, version, change.image or "")
        _warn_about_surprises(found, group, change)
        return changed

    return retry_on_conflict(read_and_write, check_version)


def _warn_about_surprises(found: JobView, group: str, change: GroupUpdate) -> None:
    if found.status in ("stopping", "stopped"):
        note(f"{found.name} was stopped; this update starts it again")
    known = spec_of(found, group)["env"]
    for name in change.env_rm:
        if name not in known:
            note(f"warning: {found.name}/{group} has no variable {name}")


def _target(client: Client, text: str, change: GroupUpdate) -> tuple[JobView, str]:
    """Resolve `JOB[/GROUP]` to a job and a group name, or raise CommandError."""
    name, slash, group = text.partition("/")
    if "." in name and not slash:  # the argument is a group name such as `shop.web`, or a task name
        job, rest = name.split(".", 1)
        what = f"{text} is not a job"
        corrected = shlex.join([f"{job}/{rest.partition('.')[0]}", *_options(change)])
        raise CommandError(USAGE, what, hint=f"cube update {corrected}")
    view = client.job(name)
    groups = sorted(view.groups)
    group = group_named(view, group)
    if not group and len(groups) == 1:
        group = groups[0]
    if group not in groups:
        spelling = spelling_of(view)
        noun = spelling.group_noun
        fault = f"no {noun} {group}" if group else f"{len(groups)} {noun}s; choose one"
        what = f"{spelling.job_noun} {name} has {fault}"
        each = [shlex.join([f"{name}/{group_name}", *_options(change)]) for group_name in groups]
        hint = "\n".join(f"cube update {words}" for words in each)
        raise CommandError(NOT_FOUND if group else USAGE, what, hint=hint)
    if change.image is not None and spec_of(view, group).get("driver") == "process":
        what = f"{name}/{group} runs a process, which has no image"
        raise CommandError(USAGE, what, hint=f"cube update {name}/{group} -- CMD...")
    if change.autoscale and "autoscale" not in spec_of(view, group):
        hint = (
            "add x-cube: {autoscale: {min: 2, max: 10, cpu: 0.7}} to the service"
            if view.format == "compose"
            else "add autoscale = { min = 2, max = 10, cpu = 0.7 } to the group"
        )
        raise CommandError(USAGE, f"{name}/{group} is not autoscaled", hint=hint)
    if change.count is not None and "autoscale" in spec_of(view, group):
        hint = f"cube update {name}/{group} --min {max(1, change.count)}"
        raise CommandError(
            USAGE, f"{name}/{group} is autoscaled, so it has no fixed count", hint=hint
        )
    return view, group


def _options(change: GroupUpdate) -> list[str]:
    """Return the command-line options that describe `change`.

    The options are rebuilt rather than copied from `sys.argv`, which may contain a token.
    """
    options = [] if change.image is None else ["--image", change.image]
    for name, value in change.env.items():
        options += ["--env", f"{name}={value}"]
    for name in change.env_rm:
        options += ["--env-rm", name]
    for key, amount in change.resources.items():
        options += [f"--{key.replace('_', '-')}", str(amount)]
    for key, limit in change.autoscale.items():
        options += [f"--{key}", str(limit)]
    if change.count is not None:
        options += ["--count", str(change.count)]
    return [*options, "--", *change.command] if change.command else options


def _variables(pairs: tuple[str, ...]) -> dict[str, str]:
    variables = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name:
            hint = f"--env {name or 'NAME'}=VALUE\n--env-rm {name or 'NAME'}"
            raise CommandError(USAGE, f"expected NAME=VALUE, got {pair!r}", hint=hint)
        variables[name] = value
    return variables
