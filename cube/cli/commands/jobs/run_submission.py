"""Find out what `cube run` would replace, and ask for confirmation first.

Only the CLI asks for confirmation; the API applies requests as they are sent. The reviewed versions
are sent in `If-Match`, so the confirmation applies only to the state that the user saw.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from cube.cli.confirm import can_ask, confirm
from cube.cli.exits import CONFLICT, CommandError, clean
from cube.cli.files.job_files import FORMATS, JobFiles, ReadJob
from cube.cli.files.origin import directory_of, origin_of
from cube.cli.files.stored_values import PendingValue, compare, overwritten, store
from cube.cli.job_state import spec_of, spelling_of
from cube.cli.output import note, note_each
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.origin import NOTES_MAX, note_id, origins_differ
from cube.model.spelling import Spelling
from cube.model.views.jobs import JobChanged, JobView
from cube.model.views.volumes import TakeoverView

if TYPE_CHECKING:
    from cube.compose.preparation import BundleToSend, ValueToStore
    from cube.model.job import JobSpec
    from cube.model.views.dry_runs import NeededMove, PreparedJob

GROUPS_SHOWN = 3  # maximum number of groups for which `cube update` is suggested
# maximum number of attempts if the job keeps changing between the read and the write
ATTEMPTS_MAX = 10
STORED_NAMED_MAX = 40  # the changed secrets, and then configs, that fit into a request's URL

_FILE = re.compile(r"(?!-)(?=.*[A-Za-z])\S*[./]\S*")


class Submission(NamedTuple):
    """A job that is about to be submitted.

    `format_` and `origin` are passed to `Client.submit`. `words` holds the command-line arguments
    that define the job, excluding its name. For a job read from files, `words` is empty. `is_named`
    is True if the user chose the name. `to_store` holds the secrets and configs that come with the
    job. `is_built` is True if the job's images are rebuilt. `project` is Docker Compose's name.
    """

    data: bytes
    content_type: str
    format_: str
    origin: str
    words: str = ""
    is_named: bool = True
    to_store: tuple[ValueToStore, ...] = ()
    is_built: bool = False
    project: str = ""
    to_send: tuple[BundleToSend, ...] = ()
    deletions: tuple[str, ...] = ()  # see ReadJob
    trust_roles: str = ""
    commit: str = ""
    notes: tuple[str, ...] = ()  # see ReadJob
    has_digests: bool = False  # the images have been built
    pull: bool = False
    open_routes: tuple[str, ...] = ()  # see ReadJob

    def with_digests(self, digests: Mapping[str, str]) -> Submission:
        """Return the submission with the digests of the images that were built for it."""
        from cube.model.checkouts import BUILDS_KEY

        tree = json.loads(self.data)
        if BUILDS_KEY in tree:  # otherwise the agents are too old
            tree[BUILDS_KEY] = digests
        return self._replace(data=json.dumps(tree).encode(), has_digests=True)

    @property
    def note_ids(self) -> list[str]:
        return [note_id(line) for line in self.notes[:NOTES_MAX]]


def submission_of(files: JobFiles, read: ReadJob, *, is_built: bool) -> Submission:
    from cube.cli.files.tracked_files import commit_of

    first = files.names[0]
    origin = origin_of(first, is_compose=files.are_compose)
    return Submission(
        read.data,
        read.content_type,
        read.format_,
        origin,
        to_store=read.to_store,
        is_built=is_built,
        project=read.project,
        to_send=read.to_send,
        deletions=tuple(read.deletions.values()),
        notes=read.notes,
        open_routes=read.open_routes,
        commit="" if first == "-" else commit_of(directory_of(first).resolve() / Path(first).name),
    )


class Loss(NamedTuple):
    """A destructive change that needs confirmation. `instead` lists commands that the user may have
    meant.
    """

    action: str
    sentences: tuple[str, ...]
    instead: tuple[str, ...] = ()


class Review(NamedTuple):
    """The result of comparing a submission with the cluster.

    `version` is the job's current version, 0 if the job does not exist, or -1 if nothing was
    compared.
    """

    version: int
    values: Sequence[PendingValue] = ()
    loss: Loss | None = None
    prepared: PreparedJob | None = None


def review(client: Client, new: Submission) -> Review:
    """Ask the agent what a submission would replace, and add what depends on local files."""
    from cube.cli.files.volumes import copy_conflicts
    from cube.jobfile.losses import is_finished
    from cube.model.exposure import new_routes

    tree = _tree(new)
    values = compare(client, new.to_store)
    changed = [item.value.ref.key for item in values if item.is_changed]
    found = client.prepare_job(
        new.data,
        new.content_type,
        origin=new.origin,
        project=new.project,
        format_=new.format_,
        inputs_changed=new.is_built or bool(changed),
        stored=sorted(changed, reverse=True)[:STORED_NAMED_MAX],
        pull=new.pull,
    )
    job = found.job
    mistaken = found.signs_of_other_job
    local = (*overwritten(str(tree.get("name")), values), *new.deletions)
    # Even if there is no such job, a removed job with this name may have left volumes.
    if (values or new.to_send) and (spec := _spec_of(tree)):
        old = _spec_of(job.spec) if job else None
        local += tuple(copy_conflicts(client, old, spec, values, new.to_send))
    routes: tuple[str, ...] = ()
    if new.open_routes and (spec := _spec_of(tree)):
        routes = tuple(new_routes(_spec_of(job.spec) if job else None, spec, new.open_routes))
    local += routes
    if job is None:
        local = (*found.losses, *local)
        action = (
            f"deploy {Spelling(new.format_).job_noun} {tree.get('name')}"
            if found.losses or routes
            else "replace these values"
        )
        loss = Loss(action, local) if local else None
        return Review(0, values, loss, found)
    if not new.is_named and not is_finished(job) and (program := _other_program(job.spec, tree)):
        mistaken += (f"the existing job runs {program}, and no --name was given",)
    rolled_back = () if new.is_built and not new.has_digests else found.rolled_back
    sentences = (*mistaken, *found.losses, *local, *rolled_back)
    instead = tuple(_alternative_commands(job, new)) if mistaken else ()
    loss = (
        Loss(f"replace {spelling_of(job).job_noun} {job.name}", sentences, instead)
        if sentences
        else None
    )
    return Review(job.version, values, loss, found)


def _other_program(old: Mapping[str, object], new: Mapping[str, object]) -> str:
    """Return the old job's script if the new job runs a different script, or "" otherwise.

    For example, two jobs may both be named python3 although one runs app.py and the other runs
    other.py.
    """
    before, after = _programs(old), _programs(new)
    return ", ".join(sorted(before - after)) if before and after and before != after else ""


def _programs(tree: Mapping[str, object]) -> set[str]:
    """Return, for each group, the first command argument that looks like a file name."""
    programs = set()
    groups = tree.get("groups")
    for group in groups.values() if isinstance(groups, dict) else ():
        argv = group.get("command") if isinstance(group, dict) else None
        words = [str(word) for word in argv[1:]] if isinstance(argv, list) else []
        programs |= set([word for word in words if _FILE.fullmatch(word)][:1])
    return programs


def _tree(new: Submission) -> Mapping[str, object]:
    """Parse the submission into a mapping, which is empty if parsing fails."""
    from cube.model.checkouts import BUILDS_KEY, CHECKOUT_KEY
    from cube.model.errors import BadConfig
    from cube.model.parsing.tree_text import json_tree, toml_tree

    try:
        read = toml_tree if new.content_type == FORMATS["toml"] else json_tree
        tree = read(new.data)
    except BadConfig:
        return {}
    items = tree.items() if isinstance(tree, dict) else ()
    return {key: value for key, value in items if key not in (CHECKOUT_KEY, BUILDS_KEY)}


def _spec_of(tree: Mapping[str, object]) -> JobSpec | None:
    from cube.jobfile.read import parse_tree
    from cube.model.errors import BadConfig

    try:
        return parse_tree(tree)
    except BadConfig:
        return None


def ask(loss: Loss, again: str, notes: Sequence[str] = ()) -> None:
    """Ask the user to confirm a destructive change, and raise CommandError if they decline.

    `again` is the equivalent command that skips the confirmation. `notes` about the file come
    first, because they may explain the change.
    """
    note_each(notes if can_ask() else ())
    hint = "\n".join([*loss.instead, f"{again}    to go ahead"])
    shown = loss.instead if can_ask() else ()
    confirm(loss.action, [*loss.sentences, *shown], yes=False, hint=hint)


def ask_about_unused_data(found: TakeoverView, again: str, *, yes: bool) -> None:
    """Ask before a volume starts empty although an unused volume seems to hold its data."""
    if found.unused_data:
        action = f"start with empty volumes: {', '.join(found.unused_data)}"
        hint = f"{again}    if that data is meant for something else"
        confirm(action, list(found.unused_data.values()), yes=yes, hint=hint)


def ask_about_builds(client: Client, new: Submission, again: str) -> None:
    """Ask before an image that has just been built runs, if it was rolled back before."""
    found = client.prepare_job(new.data, new.content_type, format_=new.format_)
    if found.rolled_back:
        hint = f"change the code, and deploy again\n{again}    to run this build anyway"
        confirm("deploy a build that was rolled back", found.rolled_back, yes=False, hint=hint)


def may_have_data(new: Submission) -> bool:
    """Return True if the job may take data over, or need it moved."""
    tree = _tree(new)
    groups = tree.get("groups")
    tables = [tree, *(groups.values() if isinstance(groups, dict) else ())]
    has_mounts = any(isinstance(table, dict) and table.get("mounts") for table in tables)
    return bool(new.project or has_mounts or tree.get("max_loss"))


def ask_about_moves(new: Submission, moves: Sequence[NeededMove], again: str, *, yes: bool) -> None:
    """Ask before the moves that bring the job's data together restart any task."""
    lines = [clean(move.describe()) for move in moves]
    if any(move.tasks for move in moves):
        why = "a service can mount only volumes that are on its own host"
        if _tree(new).get("max_loss"):
            why = "max_loss copies the project's data at one instant, so it must be on one host"
        confirm(f"move the data to {moves[0].target}", [why, *lines], yes=yes, hint=again)


def ask_for_compose_data(found: TakeoverView, again: str, *, yes: bool) -> tuple[str, ...]:
    """Offer the data that Docker Compose has left, and return the volumes to take over."""
    if found.unchecked:
        hint = f"cube node ls    and bring the node back\n{again}    if that node has none of this data"
        confirm(
            f"start with empty volumes: {', '.join(found.unchecked)}",
            found.warnings,
            yes=yes,
            hint=hint,
        )
    if found.volumes:
        hint = (
            f"{again}    to use the data\n"
            "the same command with --project NAME    to start a separate project with empty volumes"
        )
        lines = [*found.sentences, *(f"warning: {one}" for one in found.warnings)]
        confirm("use this data and let Cube manage it from now on", lines, yes=yes, hint=hint)
        for sentence in found.sentences if yes else ():
            note(clean(f"{sentence}; using it in place"))
    return found.volumes


def _alternative_commands(job: JobView, new: Submission) -> list[str]:
    """Return the commands that the user probably meant."""
    words = new.words
    if not words:
        if not origins_differ(job.origin, new.origin):
            return []
        if new.format_ == "compose":
            return ["the same command with --project NAME    to run it as another project"]
        return ['name = "NAME" at the top of the file    to run it as another job']
    driver = "docker" if words.startswith("--image") else "process"
    fitting = [name for name in job.groups if spec_of(job, name).get("driver") == driver]
    only = len(job.groups) == 1
    return [
        *(
            f"cube update {job.name if only else f'{job.name}/{name}'} {words}    to update "
            "the existing job"
            for name in sorted(fitting)[:GROUPS_SHOWN]
        ),
        "the same command with --name NAME    to run it as another job",
    ]


def submit(
    client: Client,
    new: Submission,
    expected: int | None,
    consent: Callable[[Loss], None] | None,
    prepare: Callable[[PreparedJob | None], tuple[Submission, Sequence[str]]] | None = None,
) -> tuple[JobChanged, Submission]:
    """Store the submission's secrets and configs, submit the job, and also return what was sent.

    `consent` is called if something would be replaced, and raises CommandError if the user
    declines. It is called again if the job, a secret or a config changes in the meantime. Pass None
    to skip the confirmation. `prepare` is called once, after the confirmation and before the first
    write. It returns the submission with its builds, and the volumes to take over from Compose.
    """
    adopt: Sequence[str] | None = None

    def read_and_write() -> JobChanged:
        nonlocal new, adopt
        reviewed = Review(-1) if consent is None else review(client, new)
        if expected is not None and (new.to_store or may_have_data(new)):
            _check_version(client, new, expected)
        if (
            consent is not None
            and reviewed.loss is not None
            and expected in (None, reviewed.version)
        ):
            consent(reviewed.loss)
        if adopt is None:
            new, adopt = prepare(reviewed.prepared) if prepare else (new, ())
        if new.to_store:
            store(client, str(_tree(new)["name"]), new.to_store, reviewed.values)
        version = reviewed.version if expected is None and reviewed.version >= 0 else expected
        return client.submit(
            new.data,
            new.content_type,
            version,
            new.format_,
            new.origin,
            project=new.project,
            adopt=adopt,
            trust_roles=new.trust_roles,
            commit=new.commit,
            note_ids=new.note_ids,
            pull=new.pull,
        )

    changed = retry_on_conflict(read_and_write, expected)
    return changed, new


def offer_upgrade(
    client: Client,
    new: Submission,
    version: int,
    again: str,
    action: str,
    consequences: Sequence[str],
    *,
    yes: bool,
) -> JobChanged:
    """Ask whether to upgrade the job's database, and submit the job again with that consent."""
    confirm(action, consequences, yes=yes, hint=again)
    for line in consequences if yes else ():
        note(clean(line))
    return client.submit(
        new.data,
        new.content_type,
        version,
        new.format_,
        new.origin,
        project=new.project,
        upgrade=True,
        trust_roles=new.trust_roles,
        commit=new.commit,
        note_ids=new.note_ids,
        pull=new.pull,
    )


def _check_version(client: Client, new: Submission, expected: int) -> None:
    """Raise CommandError unless the job is at the expected version.

    This check runs before any of the job's secrets or configs are replaced, or its volumes move.
    """
    name = str(_tree(new)["name"])
    present = next((job.version for job in client.jobs() if job.name == name), 0)
    if present != expected:
        what = f"job {name} is at version {present}, not {expected}"
        raise CommandError(CONFLICT, what if present else f"there is no job {name}")


def retry_on_conflict(read_and_write: Callable[[], JobChanged], expected: int | None) -> JobChanged:
    """Call `read_and_write` and return its result, retrying on version conflicts.

    If `expected` is not None, the user has requested a specific version, so conflicts are not
    retried.
    """
    for _ in range(ATTEMPTS_MAX - 1 if expected is None else 0):
        try:
            return read_and_write()
        except ApiProblem as problem:
            if problem.code != "conflict":
                raise
    return read_and_write()
