"""The `cube run` command, which submits a job and waits until it is healthy."""

import contextlib
import functools
import json
import shlex
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence

import click
from msgspec.structs import replace

from cube.cli.app_addresses import print_answers
from cube.cli.commands.jobs.databases import check_databases, wait_for_upgrade
from cube.cli.commands.jobs.run_directory import run_here
from cube.cli.commands.jobs.run_submission import (
    Submission,
    ask,
    ask_about_builds,
    ask_about_moves,
    ask_about_unused_data,
    ask_for_compose_data,
    may_have_data,
    offer_upgrade,
    submission_of,
    submit,
)
from cube.cli.context import Settings, command
from cube.cli.exits import INTERRUPTED, USAGE, CommandError, clean
from cube.cli.explanations import print_explanations
from cube.cli.files.job_files import (
    FORMATS,
    JobFiles,
    ReadJob,
    check_local_processes,
    default_compose_command,
    job_files,
    read_job,
    resolve_job_files,
)
from cube.cli.forecasts import note_risks
from cube.cli.job_state import from_cluster, has_volumes, spec_of, spelling_of
from cube.cli.next_runs import next_run, note_schedules
from cube.cli.output import note, note_each, out, raw
from cube.cli.waiting.progress import still
from cube.cli.waiting.rollout import Watch
from cube.cli.waiting.watching import display, retry_during_outages
from cube.client.client import Client
from cube.model.diagnostics.explain import Obstacle
from cube.model.images.repository import short
from cube.model.origin import COMMAND, note_id
from cube.model.views.dry_runs import PreparedJob
from cube.model.views.jobs import JobChanged, JobView


@command("run", waits=True, context_settings={"ignore_unknown_options": False})
@click.argument("words", nargs=-1, metavar="[FILE|-] [-- CMD...]")
@job_files
@click.option(
    "--build",
    "is_built",
    is_flag=True,
    help="First build and push the images of services that have `build`.",
)
@click.option(
    "--pull", is_flag=True, help="Update to the images that the tags have in their registries."
)
@click.option("--image", metavar="IMAGE", help="Run this image, without a file.")
@click.option("--name", metavar="NAME", help="Job name, for use with --image or CMD.")
@click.option("--count", type=int, metavar="N", default=1, help="Number of tasks (default: 1).")
@click.option(
    "-p", "--publish", multiple=True, metavar="HOST:TARGET", help="Publish a port, such as 8080:80."
)
@click.option("-e", "--env", multiple=True, metavar="K=V", help="Set an environment variable.")
@click.option("--memory", metavar="SIZE", help="Memory to reserve; not a limit.")
@click.option("--memory-max", metavar="SIZE", help="Memory limit (default: no limit).")
@click.option("--cpu", metavar="CORES", help="Cores to reserve, such as 0.5.")
@click.option("--detach", is_flag=True, help="Return immediately.")
@click.option("--check-version", type=int, metavar="N", help="Fail unless the job is at version N.")
@click.option(
    "--trust-roles",
    multiple=True,
    metavar="ROLE,...",
    help="Let a PostgreSQL upgrade run these roles' functions as a superuser.",
)
@click.option("-y", "--yes", is_flag=True, help="Replace a job or take over data without asking.")
def run_command(
    settings: Settings,
    words: tuple[str, ...],
    filenames: tuple[str, ...],
    format_: str | None,
    profiles: tuple[str, ...],
    project: str | None,
    is_built: bool,
    pull: bool,
    image: str | None,
    name: str | None,
    count: int,
    publish: tuple[str, ...],
    env: tuple[str, ...],
    memory: str | None,
    memory_max: str | None,
    cpu: str | None,
    detach: bool,
    check_version: int | None,
    trust_roles: tuple[str, ...],
    yes: bool,
) -> None:
    """Deploy a compose file or job file (- for standard input) and wait until it is healthy.

    Without a file, use cube run --image IMAGE [-- CMD...] to run a container, or cube run -- CMD...
    to run a process.
    """
    client = settings.client
    directory = ""
    prepare = None
    trusted = ",".join(trust_roles)
    before, after = files_and_command(words)
    if not before and not filenames:
        _check_no_file(profiles, project, is_built=is_built)
        resources = {"memory": memory, "memory_max": memory_max, "cpu": cpu}
        new, directory = _submission_from_options(
            client, image, after, name, count, publish, env, resources
        )
        new = new._replace(trust_roles=trusted, pull=pull)
        again = "the same command with --yes"
    else:
        _check_file_alone(
            before,
            after,
            image,
            is_given=bool(image or name or publish or env or count != 1),
            has_resources=bool(memory or memory_max or cpu),
        )
        files = resolve_job_files(before, filenames, format_, profiles, "run", project)
        read = read_job(files, client)
        # plain HTTP implies an --insecure agent, which listens only on the loopback interface
        if client.scheme == "http":
            check_local_processes(read)
        if read.content_type == FORMATS["json"] and _is_book_task(read.data) and not is_built:
            _run_book_task(settings, client, read.data)
            return
        new = submission_of(files, read, is_built=is_built)._replace(trust_roles=trusted, pull=pull)
        trust = "".join(f"--trust-roles {shlex.quote(roles)} " for roles in trust_roles)
        images = ("--build " if is_built else "") + ("--pull " if pull else "")
        again = f"cube run --yes {trust}{images}{files.words()}"
        prepare = functools.partial(_prepare, settings, files, read, new, again, yes=yes)
    consent = None if yes else functools.partial(ask, again=again, notes=new.notes)
    with _on_failure(new.notes):
        changed, new = submit(client, new, check_version, consent, prepare)
        offer = functools.partial(offer_upgrade, client, new, changed.version, again, yes=yes)
        changed = wait_for_upgrade(settings, changed, offer)
    if directory:
        note(directory)
    if detach:
        note_risks(client, changed.name)
    follow(
        settings,
        client,
        changed,
        "submitted",
        began=time.monotonic(),
        detach=detach,
        notes=new.notes,
    )


@contextlib.contextmanager
def _on_failure(notes: Iterable[str]) -> Iterator[None]:
    """Print the notes if the block fails, because even an old one may explain why."""
    try:
        yield
    except BaseException:
        note_each(notes)
        raise


def _prepare(
    settings: Settings,
    files: JobFiles,
    read: ReadJob,
    new: Submission,
    again: str,
    found: PreparedJob | None,
    *,
    yes: bool,
) -> tuple[Submission, tuple[str, ...]]:
    """Send a job's images and gather its data.

    Return the submission with its builds, and the volumes to take over from Compose. `found` is
    None if the agent has not been asked yet.
    """
    if found is not None:
        ask_about_unused_data(found.takeover, again, yes=yes)
    elif may_have_data(new):
        found = settings.client.prepare_job(new.data, new.content_type, project=new.project)
    else:
        found = PreparedJob()
    adopt = ask_for_compose_data(found.takeover, again, yes=yes) if new.project else ()
    ask_about_moves(new, found.moves, again, yes=yes)
    if read.builds or new.is_built:
        from cube.cli.images.build import ensure_images

        digests = ensure_images(settings, files, read.builds, read.spec, is_built=new.is_built)
        new = new.with_digests(digests) if digests else new
    if new.is_built and found.job is not None and not yes:
        ask_about_builds(settings.client, new, again)
    if read.to_send:
        from cube.cli.images.bundles import send_bundles

        with still("sending files"):
            send_bundles(settings.client, read.to_send)
    for move in found.moves:
        from cube.cli.commands.volumes.progress import wait_for

        note(f"moving {clean(move.data)} from {move.source} to {move.target}")
        wait_for(settings, settings.client.move_volume(move.reference, move.target), move.tasks)
    return new, adopt


WITHOUT_FILE = ("cube run --image IMAGE", "cube run -- CMD...", "cube job init > job.toml")


def files_and_command(words: tuple[str, ...]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split the positional arguments into file names and the command after `--`.

    click removes the `--`, so its position is taken from `sys.argv`.
    """
    arguments = sys.argv[1:]
    after = arguments[arguments.index("--") + 1 :] if "--" in arguments else []
    return words[: len(words) - len(after)], tuple(after)


def _check_no_file(profiles: Sequence[str], project: str | None, *, is_built: bool) -> None:
    """Raise CommandError if an option that requires a compose file was passed without one."""
    if profiles:
        raise CommandError(USAGE, "--profile requires a compose file")
    if project is not None:
        raise CommandError(USAGE, "--project requires a compose file", hint="--name NAME")
    if is_built:
        hint = default_compose_command("run --build") or "cube run --build compose.yaml"
        raise CommandError(USAGE, "--build requires a compose file", hint=hint)


def _check_file_alone(
    files: Sequence[str],
    words: Sequence[str],
    image: str | None,
    *,
    is_given: bool,
    has_resources: bool,
) -> None:
    """Raise CommandError if a job file is combined with a command or with inline job options."""
    if words:
        what = "a command cannot be combined with a file"
        raise CommandError(USAGE, what, hint=f"cube run -- {shlex.join(words)}")
    if is_given:  # The user may have typed `--image IMAGE CMD`, as with `docker run`.
        hint = f"cube run --image {image} -- {shlex.join(files)}" if image and files else ""
        what = "--image, --name, --count, -p and -e cannot be combined with a file"
        raise CommandError(USAGE, what, hint=hint)
    if has_resources:
        raise CommandError(
            USAGE,
            "--memory, --memory-max and --cpu cannot be combined with a file",
            hint="set them in the file: deploy.resources in a compose file, or resources in a job file",
        )


def _submission_from_options(
    client: Client,
    image: str | None,
    words: tuple[str, ...],
    name: str | None,
    count: int,
    publish: tuple[str, ...],
    env: tuple[str, ...],
    resources: Mapping[str, str | None],
) -> tuple[Submission, str]:
    """Build a job from the command-line options.

    Return the submission and a message about its working directory. The message may be empty.
    """
    if not words and not image:
        hint = "\n".join([default_compose_command("run") or "cube run FILE", *WITHOUT_FILE])
        raise CommandError(
            USAGE,
            "nothing to run: specify a compose file, a job file, --image or a command",
            hint=hint,
        )
    data, directory = run_here(
        client, _job_from_options(image, words, name, count, publish, env, resources)
    )
    line = shlex.join([*(["--image", image] if image else []), *(["--", *words] if words else [])])
    return Submission(data, FORMATS["json"], "", COMMAND, line, is_named=bool(name)), directory


def _job_from_options(
    image: str | None,
    words: tuple[str, ...],
    name: str | None,
    count: int,
    publish: tuple[str, ...],
    env: tuple[str, ...],
    resources: Mapping[str, str | None],
) -> bytes:
    from cube.jobfile.one_task import simple_job
    from cube.jobfile.render import render
    from cube.model.errors import BadConfig

    try:
        spec = simple_job(
            image=image or "",
            command=words,
            name=name or "",
            count=count,
            publish=publish,
            env=env,
            resources=resources,
        )
    except BadConfig as bad:
        raise CommandError(
            USAGE,
            "invalid job",
            "\n".join(str(error) for error in bad.errors),
            "cube run --help",
        ) from None
    return json.dumps(render(spec)).encode()


def follow(
    settings: Settings,
    client: Client,
    changed: JobChanged,
    verb: str,
    *,
    began: float,
    detach: bool,
    is_new: bool = True,
    notes: Sequence[str] = (),
) -> None:
    """Show progress until the deployment succeeds or the batch job completes.

    `is_new` is False if the version existed before. `notes` and the agent's warnings come last,
    unless the previous deploy has given them. Raise CommandError if the deployment or job fails.
    """
    lines = {note_id(line): line for line in notes}
    lines |= {note_id(text): f"warning: {text}" for text in changed.warnings}
    news = [line for id_, line in lines.items() if id_ not in changed.known_notes]
    with _on_failure(lines.values()):
        commands = _watch(settings, client, changed, verb, began, detach=detach, is_new=is_new)
    note_each(news)
    if commands:
        note(f"next: {commands}")


def _watch(
    settings: Settings,
    client: Client,
    changed: JobChanged,
    verb: str,
    began: float,
    *,
    detach: bool,
    is_new: bool,
) -> str:
    """Show the progress and the result of a change, and return the commands to suggest."""
    changed = wait_for_upgrade(settings, changed)
    settings.report.change(changed)
    view = client.job(changed.name)
    spelling = spelling_of(view)
    if not changed.changed:
        note(f"{changed.name} v{changed.version} is unchanged")
    else:
        how = (
            "" if detach else f"; Ctrl-C stops watching but leaves the {spelling.job_noun} running"
        )
        note(f"{changed.name} v{changed.version} {verb}{how}")
        if view.cluster_images and (view.version == 1 or not spelling.is_compose):
            note(from_cluster(view.cluster_images))
        for image, was in view.replaced_digests.items() if is_new else ():
            note(clean(f"image {image}: {short(was) or 'unknown'} → {short(view.digests[image])}"))
    if view.type == "cron" and (changed.changed or not detach):
        # A cron job runs on its schedule, so there is nothing to wait for.
        _print_result(settings, client, view, next_run(view))
        return ""
    if detach:
        _print_result(settings, client, view, "", "detached")
        return f"cube status {changed.name}"
    shown = display(settings, spelling)
    retry_during_outages(settings, client, shown.pause)
    watch = Watch(
        client=client,
        job=changed.name,
        version=changed.version,
        timeout_s=settings.timeout_s,
        deployment=changed.deployment_id,
        is_new=is_new and changed.changed,
        shown=shown,
    )
    try:
        job = watch.until_done()
    except KeyboardInterrupt:
        shown.interrupted()
        note(f"stopped watching; {changed.name} keeps running. next: cube status {changed.name}")
        raise click.exceptions.Exit(INTERRUPTED) from None
    elapsed_s = time.monotonic() - began
    if watch.awaits_promotion:
        message = f"canaries of {job.name} v{job.version} are healthy; promote them to continue"
        _print_result(settings, client, job, message, "waiting")
        name = changed.deployment_id
        return f"cube deployment promote {name}   cube deployment fail {name}"
    if job.type == "batch":
        message = f"{job.name} v{job.version} completed in {elapsed_s:.1f}s"
    elif job.schedules.keys() == job.groups.keys():
        message = f"{job.name} v{job.version} is scheduled"
    else:
        is_active = any(group.running or group.pending for group in job.groups.values())
        state = "running" if is_active else "done"
        message = f"{job.name} v{job.version} is {state}: {watch.summary} ({elapsed_s:.1f}s)"
    _conclude(settings, client, job, message, is_submitted=verb == "submitted")
    return f"cube ps {job.name}   cube logs {job.name}   cube status {job.name}"


def _conclude(
    settings: Settings, client: Client, job: JobView, message: str, *, is_submitted: bool
) -> None:
    with still("checking the databases"):
        databases = check_databases(client, job) if is_submitted else []
    _print_result(settings, client, job, message)
    note_schedules(job)
    _note_kept_data(client, job)
    _offer_volume_moves(client, job)
    for line in databases:
        note(line)
    if is_submitted:
        note_risks(client, job.name)


def _note_kept_data(client: Client, job: JobView) -> None:
    """Name the groups that have begun to keep data in volumes which their file does not name."""
    if not any(spec_of(job, name).get("image") for name in job.groups):
        return
    volumes = [one for one in client.volumes() if one.job == job.name and one.target and one.tasks]
    versions = client.versions(job.name) if volumes else ()
    # A node may notice the data only after the deploy that created it has ended.
    since = min((version.created_at or "" for version in versions[-2:]), default="")
    new = (volume for volume in volumes if (volume.created_at or "") >= since)
    service = spelling_of(job).service
    if kept := sorted({f"{service(volume.group)} ({volume.target})" for volume in new}):
        key = "x-cube: {disposable: true}" if job.format == "compose" else "disposable = true"
        note(f"note: Cube keeps the data of {', '.join(kept)} in volumes; for a cache, set {key}")


def _offer_volume_moves(client: Client, job: JobView) -> None:
    """Suggest `cube volume move` for tasks whose volumes tie them to an unsuitable node."""
    specs = [spec_of(job, name) for name in job.groups]
    if has_volumes(job) and any(one.get("placement") for one in specs):
        offers = [
            explanation
            for explanation in client.why(job.name).explanations
            if explanation.suggestions
            if any(reason.code == Obstacle.CONSTRAINT for reason in explanation.reasons)
        ]
        print_explanations(offers, note)


def _print_result(
    settings: Settings, client: Client, job: JobView, message: str, result: str = "done"
) -> None:
    """Print the result and the addresses at which the job can be reached."""
    name = job.name
    services = client.services(name) if settings.output != "name" else []
    if settings.output == "json":
        urls = [endpoint.url for service in services for endpoint in service.answers]
        sites = [f"https://{site.name}" for service in services for site in service.sites]
        settings.report.done(message or f"did not wait for {name}", result, [*sites, *urls])
        return
    if message:
        note(message)
    if settings.output == "name":
        out(name)
    else:
        written = spelling_of(job).service
        services = [replace(service, group=written(service.group)) for service in services]
        print_answers(services, note, f"cube service ls {name}")


def _is_book_task(data: bytes) -> bool:
    try:
        tree = json.loads(data)
    except ValueError:
        return False
    return isinstance(tree, dict) and "Task" in tree and "groups" not in tree


def _run_book_task(settings: Settings, client: Client, data: bytes) -> None:
    answer = client.submit_book_task(data)
    if settings.output == "json":
        raw(answer)
    note("created a job for the task. next: cube ps")
