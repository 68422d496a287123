"""The `cube plan` command, which previews the effect of a job file, a drain or a node loss."""

import difflib
import json
import os
import re
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import click
from msgspec.structs import replace

from cube.cli.commands.jobs.run_submission import review, submission_of
from cube.cli.commands.nodes.drain_volumes import print_volume_plan
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, NOT_FOUND, OK, UNPLACED, USAGE, CommandError, clean
from cube.cli.explanations import print_explanations
from cube.cli.files.job_files import (
    JobFiles,
    ReadJob,
    default_compose_command,
    job_files,
    read_job,
    resolve_job_files,
)
from cube.cli.files.stored_values import plan_to_store
from cube.cli.forecasts import (
    describe_project,
    plan_any_loss,
    print_host,
    read_projects,
    risk_lines,
)
from cube.cli.job_state import from_cluster, spelling_of
from cube.cli.output import Style, note_each, out, print_json_result, table
from cube.client.base import JSON
from cube.client.client import Client
from cube.model.spelling import JOB_FILE, Spelling
from cube.model.units import exact_duration, exact_size, plural
from cube.model.views.dry_runs import (
    ChangeView,
    GroupEffectView,
    JobPlanView,
    MoveView,
    NodePlanView,
)
from cube.model.views.forecast import STAYS_UP, HostForecastView
from cube.model.views.jobs import JobView

if TYPE_CHECKING:
    from cube.model.job import JobSpec

ROWS_SHOWN = 100  # maximum rows in the table of slots; `-o json` shows them all
VALUE_CHARS_MAX = 60  # longer values are truncated in the list of changes
_DIGEST_TAIL = re.compile(r"(@sha256:[0-9a-f]{12})[0-9a-f]{52}")
_ACTIONS = ("drain", "lose")


@command("plan")
@click.argument("words", nargs=-1, metavar="FILE|- | drain NODE | lose [NODE]")
@job_files
@click.option("--pull", is_flag=True, help="Preview `cube run --pull`.")
@click.option(
    "--deadline", metavar="TIME", default="5m", help="Deadline for the drain, such as 10m."
)
@click.pass_context
def plan(
    ctx: click.Context,
    settings: Settings,
    words: tuple[str, ...],
    filenames: tuple[str, ...],
    format_: str | None,
    profiles: tuple[str, ...],
    project: str | None,
    pull: bool,
    deadline: str,
) -> None:
    """Preview a compose file, a job file, a drain or the loss of a node. Nothing is changed.

    For a file, show what would change and where the tasks would run. The exit code is 1 if
    there are changes, and 0 otherwise.

    For lose, show which jobs would stay up, come back or stay down if any one host died. The exit
    code is 1 if a job would stay down.

    With a node, also show which tasks would move. The exit code is then 3 if some would not fit on
    other nodes, and 1 if the quorum would be lost.
    """
    if words == ("lose",) and not filenames:
        ctx.exit(plan_any_loss(settings))
    if len(words) == 2 and words[0] in _ACTIONS and not filenames:
        ctx.exit(_plan_node(settings, words[0], words[1], deadline))
    if words == ("drain",) and not filenames:
        raise CommandError(USAGE, "missing NODE", hint="cube plan drain NODE\ncube node ls")
    if (not words and not filenames) or (len(words) > 1 and words[0] in _ACTIONS):
        message = (
            f"cannot plan {' '.join(words)!r}"
            if words
            else "nothing to plan: specify a compose file or job file"
        )
        raise CommandError(
            USAGE,
            message,
            hint=f"{default_compose_command('plan') or 'cube plan FILE'}\n"
            "cube plan drain NODE\ncube plan lose [NODE]",
        )
    if words and words[0].isalpha() and not filenames and not os.path.exists(words[0]):
        _reject_mistyped_action(words)
    files = resolve_job_files(words, filenames, format_, profiles, "plan", project)
    ctx.exit(_plan_job(settings, files, pull=pull))


def _reject_mistyped_action(words: Sequence[str]) -> None:
    if near := difflib.get_close_matches(words[0], _ACTIONS, n=1, cutoff=0.7):
        hint = f"cube plan {shlex.join([*near, *words[1:]])}"
        raise CommandError(NOT_FOUND, f"no such file: {words[0]}", hint=hint)


class FilePlan(NamedTuple):
    """The plan for a job's files, with all notes and warnings about them."""

    read: ReadJob
    view: JobPlanView
    notes: list[str]
    needs_consent: bool


def plan_files(client: Client, files: JobFiles, *, pull: bool = False) -> FilePlan:
    read = read_job(files, client)
    # The plan reports Docker Compose's data itself, even if it cannot be taken over.
    new = submission_of(files, read, is_built=bool(read.builds))._replace(project="", pull=pull)
    _, values, loss, _ = review(client, new)
    view = client.plan_job(
        read.data, read.content_type, plan_to_store(values), project=read.project, pull=pull
    )
    warnings = (*view.warnings, *(loss.sentences if loss else ()))
    notes = [*read.notes, *(clean(f"warning: {warning}") for warning in warnings)]
    return FilePlan(read, view, notes, bool(loss or view.adopts))


def _plan_job(settings: Settings, files: JobFiles, *, pull: bool) -> int:
    read, view, notes, needs_consent = plan_files(settings.client, files, pull=pull)
    if read.builds:
        services = ", ".join(name for item in read.builds for name in item.services)
        built = f"cube run --build also replaces {services} if the build produces a different image"
        notes = [f"not in this plan: {built}", *notes] if view.version else notes
    options = "--yes " if needs_consent else ""
    options += "--build " if read.builds else ""
    options += "--pull " if pull else ""
    apply_command = f"cube run {options}--check-version {view.version} {files.words()}"
    spelling = read.spec.spelling(read.format_) if read.spec else JOB_FILE
    code = _show(settings, view, apply_command, spelling, read.spec)
    note_each(notes)
    return code


def plan_update(settings: Settings, job: JobView, data: bytes, words: str, image: str = "") -> int:
    """Print what `cube update WORDS` would do to the job, and return the exit code.

    `data` is the complete new spec, and `image` is the image named in the arguments, if any.
    """
    found = settings.client.plan_job(data, JSON, is_update=True, image=image)
    apply_command = f"cube update --check-version {found.version} {words}"
    code = _show(settings, found, apply_command, spelling_of(job))
    note_each(f"warning: {warning}" for warning in found.warnings)
    return code


def _show(
    settings: Settings,
    found: JobPlanView,
    again: str,
    spelling: Spelling,
    spec: JobSpec | None = None,
) -> int:
    """Print a job plan and return the exit code. `again` is the command that applies the plan."""
    print_json_result(settings, replace(found, changes=_public(found.changes)))
    groups = [group for group in found.groups.values() if _has_changes(group)]
    code = FAILED if found.changed or groups else OK
    if settings.output == "json":
        return code
    style = Style(settings)
    _print_title(found, spelling)
    if spelling.is_compose and settings.output != "wide":
        _print_services(style, found, spelling, spec)
    else:
        _print_details(style, found, spelling, spec)
    if found.explanations:
        out()
        print_explanations(found.explanations, out)
    if found.cut:
        out(f"note: {found.cut}")
    if found.fails:
        out(f"the rollout would fail: {clean(found.fails)}")
    for line in risk_lines(found.risks if code != OK else (), found.projects):
        out(line)
    for other in found.others:
        out()
        out(f"also changed: {other.job}")
        _print_moves(style, other.moves, f"{other.job}.")
        print_explanations(other.explanations, out)
    if code == OK:
        out(f"next: cube status {found.name}")
        return code
    out()
    out(f"to apply exactly this plan (exits with 5 if {found.name} has changed since):")
    out(f"  {again}")
    return code


def _print_services(
    style: Style, found: JobPlanView, spelling: Spelling, spec: JobSpec | None
) -> None:
    """Print a line for each service, and then the keys that change in those that remain."""
    from cube.cli.commands.jobs.plan_compose import compose_changes, service_effects

    for line in service_effects(found, spelling) if found.changed or found.moves else ():
        out(f"  {line}")
    if found.version:
        _print_changes(style, _public(compose_changes(found.changes, spec, is_brief=True)))


def _print_details(
    style: Style, found: JobPlanView, spelling: Spelling, spec: JobSpec | None
) -> None:
    changes: Sequence[ChangeView] = found.changes
    if spelling.is_compose:
        from cube.cli.commands.jobs.plan_compose import compose_changes

        changes = compose_changes(changes, spec)
    _print_changes(style, _public(changes))
    if found.cluster_images:
        out(from_cluster(found.cluster_images))
    if any(_has_changes(group) or group.unplaced for group in found.groups.values()):
        out()
        _print_groups(style, found.groups, spelling.group_noun.upper())
    _print_moves(style, found.moves, "")
    if found.cut_off_terms:
        out(found.cut_off_terms)


def _public(changes: Sequence[ChangeView]) -> tuple[ChangeView, ...]:
    """Return the changes without the job's list of values to hide."""
    return tuple(change for change in changes if change.path != "confidential")


def _plan_node(settings: Settings, action: str, name: str, deadline: str) -> int:
    found = settings.client.plan_node(name, action, deadline)
    print_json_result(settings, found)
    host = found.forecast
    has_quorum = host is None or host.keeps_quorum
    if settings.output != "json":
        if has_quorum:
            _print_node_plan(settings, found)
        has_sites = host is not None and any(job.sites for job in host.jobs)
        if host is not None and (found.jobs or has_sites or not has_quorum or _stays_down(host)):
            if has_quorum:
                out()
            affected = {job.job for job in host.jobs if job.outcome != STAYS_UP}
            projects = read_projects(settings.client, affected)
            print_host(Style(settings), host, projects)
            for project in projects:
                out(describe_project(project))
    if has_quorum and not found.fits:
        return UNPLACED
    is_cut = action == "lose" and bool(found.cut)
    return FAILED if is_cut or not has_quorum or (host and _stays_down(host)) else OK


def _stays_down(host: HostForecastView) -> bool:
    return not all(job.survives for job in host.jobs)


def _print_node_plan(settings: Settings, found: NodePlanView) -> None:
    style = Style(settings)
    verb = "draining" if found.action == "drain" else "losing"
    if not found.jobs:
        moves_data = any(one.target for one in found.volumes)
        out(f"{verb} {found.node} would {'not move any tasks' if moves_data else 'change nothing'}")
    else:
        out(f"{verb} {found.node} would change {plural(len(found.jobs), 'job')}:")
        moves = [(job, move) for job in found.jobs for move in job.moves]
        _print_rows(style, [(f"{job.job}.{move.group}.{move.slot}", move) for job, move in moves])
    print_volume_plan(settings.client, found)
    jobs_with_unplaced = [job for job in found.jobs if job.displaced]
    if jobs_with_unplaced:
        count = sum(job.displaced for job in jobs_with_unplaced)
        out()
        out(f"{plural(count, 'task')} could not be placed:")
        print_explanations([item for job in jobs_with_unplaced for item in job.explanations], out)
    elif found.jobs and not (found.forecast and _stays_down(found.forecast)):
        out("all affected tasks fit on other nodes")
    for warning in (*found.warnings, *found.losses):
        out(f"warning: {clean(warning)}")
    if found.cut:
        out(f"note: {found.cut}")
    if found.action == "drain":
        out(f"next: cube node drain {found.node}")


def _has_changes(group: GroupEffectView) -> bool:
    return bool(group.create or group.stop or group.update_in_place or group.replace)


def _print_title(found: JobPlanView, spelling: Spelling) -> None:
    name = f"{spelling.job_noun} {found.name}"
    if found.version == 0:
        out(f"{name} is new:")
    elif not found.changed:
        out(f"{name} v{found.version} already matches the file")
    elif not found.changes:
        out(f"{name} v{found.version} would be started again")
    else:
        out(f"{name} v{found.version} → v{found.version + 1}:")


def _print_changes(style: Style, changes: Sequence[ChangeView]) -> None:
    changes = [part for change in changes for part in _split_by_mount(change)]
    paths = [change.compose_key or change.path for change in changes]
    width = max(map(len, paths), default=0)
    for change, label in zip(changes, paths, strict=True):
        path = f"{label:<{width}}"
        old, new = (_format_value(change.path, value) for value in (change.old, change.new))
        if change.old is None:
            out(style.paint(f"  + {path}  {new}", "green"))
        elif change.new is None:
            out(style.paint(f"  - {path}  {old}", "red"))
        else:
            out(style.paint(f"  ~ {path}  {old} → {new}", "yellow"))


def _split_by_mount(change: ChangeView) -> list[ChangeView]:
    """Split a change that affects a group's mounts into one change per mount.

    This keeps the output lines short.
    """
    if not change.path.endswith(".mounts"):
        return [change]
    old, new = (value if isinstance(value, list) else [] for value in (change.old, change.new))

    def shown(mount: dict[str, object]) -> str:
        is_read_only = mount.get("read_only") and not mount.get("copy_to")
        source = str(mount.get("source", ""))
        if mount.get("type") == "files":
            source = source.rpartition(":")[2][:12]
        what = f"{mount.get('type')} {source}".rstrip()
        what += ", shared" if mount.get("shared") else ""
        return f"{mount.get('target')}: {what}{', read-only' if is_read_only else ''}"

    path = change.path
    key = change.compose_key
    removed = [ChangeView(path, shown(item), None, key) for item in old if item not in new]
    added = [ChangeView(path, None, shown(item), key) for item in new if item not in old]
    return [*removed, *added] or [change]


def _format_value(path: str, value: object) -> str:
    """Format a value on one line, in the notation of a job file."""
    # imported lazily because the import is slow
    from cube.jobfile.keys import DURATION_KEYS, SIZE_KEYS

    key = path.rpartition(".")[2]
    if isinstance(value, str):
        text = value
    elif isinstance(value, (int, float)) and not isinstance(value, bool) and ".env." not in path:
        if key in SIZE_KEYS:
            text = exact_size(int(value))
        elif key in DURATION_KEYS:
            text = exact_duration(round(value * 1000))
        else:
            text = f"{value:.15g}"
    else:
        text = json.dumps(value)
    text = _DIGEST_TAIL.sub(r"\1", clean(text.replace("\n", " ")))
    return text if len(text) <= VALUE_CHARS_MAX else text[: VALUE_CHARS_MAX - 1] + "…"


def _print_groups(style: Style, groups: dict[str, GroupEffectView], heading: str) -> None:
    table(
        [heading, "CREATE", "REPLACE", "IN PLACE", "STOP", "UNPLACED"],
        [
            [
                name,
                *(
                    str(number) if number else "–"
                    for number in (item.create, item.replace, item.update_in_place, item.stop)
                ),
                style.paint(str(item.unplaced), "red") if item.unplaced else "–",
            ]
            for name, item in groups.items()
        ],
    )


def _print_moves(style: Style, moves: Sequence[MoveView], prefix: str) -> None:
    _print_rows(style, [(f"{prefix}{move.group}.{move.slot}", move) for move in moves])


def _print_rows(style: Style, rows: Sequence[tuple[str, MoveView]]) -> None:
    """Print the current and the planned node of each slot.

    Skip slots that have neither, because they are listed separately as unplaced.
    """
    rows = [(name, move) for name, move in rows if move.came_from or move.node]
    if not rows:
        return
    out()
    table(
        ["TASK", "FROM", "TO"],
        [
            [name, move.came_from or "–", move.node or style.paint("–", "red")]
            for name, move in rows[:ROWS_SHOWN]
        ],
    )
    if len(rows) > ROWS_SHOWN:
        out(f"… and {plural(len(rows) - ROWS_SHOWN, 'more task')}; use -o json to see them all")
