"""Find out what `cube run` would replace, and ask before it does.

The command line asks, not the API: a client that sends a job means it. The versions that were looked at are
sent along (`If-Match`), so the user's answer holds only for what they saw.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from cube.cli.confirm import confirm
from cube.cli.exits import CONFLICT, CommandError
from cube.cli.files.compose import words_of
from cube.cli.files.job_files import FORMATS, JobFiles, ReadJob
from cube.cli.files.origin import origin_of
from cube.cli.files.stored_values import PendingValue, compare, overwritten, store
from cube.cli.job_state import spec_of
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.origin import is_elsewhere, told
from cube.model.units import plural
from cube.model.views.jobs import JobChanged, JobView

if TYPE_CHECKING:
    from cube.compose.preparation import ValueToStore
    from cube.model.job import JobSpec

GROUPS_SHOWN = 3  # of those whose image may be meant
LOOKS_MAX = 10  # others change the job each time between the look at it and the write

_FILE = re.compile(r"(?!-)(?=.*[A-Za-z])\S*[./]\S*")


class Submission(NamedTuple):
    """What is about to be sent. `format_`, `origin`: as Client.submit takes them. `words`: of the command
    line that it was made from, without its name; empty: from files. `is_named`: the user chose its name.
    `to_store`: the values that come with it. `is_built`: its images are built anew."""

    data: bytes
    content_type: str
    format_: str
    origin: str
    words: str = ""
    is_named: bool = True
    to_store: tuple[ValueToStore, ...] = ()
    is_built: bool = False


def submission_of(files: JobFiles, read: ReadJob, *, is_built: bool) -> Submission:
    origin = origin_of(files.names[0], is_compose=files.are_compose)
    return Submission(
        read.data,
        read.content_type,
        read.format_,
        origin,
        to_store=read.to_store,
        is_built=is_built,
    )


class Loss(NamedTuple):
    """A change that needs confirmation. `instead` has commands that the user may have meant."""

    action: str
    sentences: tuple[str, ...]
    instead: tuple[str, ...] = ()


class Review(NamedTuple):
    """`version` is the job's present one: 0 if there is no job, -1 if the submission is invalid."""

    version: int
    values: Sequence[PendingValue] = ()
    loss: Loss | None = None


def review(client: Client, new: Submission) -> Review:
    """Compare a submission with what the cluster has. Nothing is changed."""
    from cube.cli.files.volumes import copy_conflicts

    tree = _tree(new)
    name, groups = tree.get("name"), tree.get("groups")
    if not isinstance(name, str) or not isinstance(groups, dict):
        return Review(-1)  # the API says what is wrong with it
    values = compare(client, new.to_store)
    sentences = overwritten(name, values)
    try:
        job = client.job(name)
    except ApiProblem as problem:
        if problem.status != 404:
            raise
        if any(one.stored is not None for one in values) and (spec := _spec_of(tree)):
            sentences += copy_conflicts(client, None, spec, values)  # a removed job's volumes
        loss = Loss("replace these values", tuple(sentences))
        return Review(0, values, loss if sentences else None)
    old, spec = _spec_of(job.spec), _spec_of(tree)
    is_same = spec is not None and spec == old and not any(one.is_changed for one in values)
    mistaken = _other_job(job, new, tree, is_same=is_same and not new.is_built)
    if old is not None and spec is not None:
        sentences += [*_undone_changes(job, old, spec), *copy_conflicts(client, old, spec, values)]
    if not mistaken and not sentences:
        return Review(job.version, values)
    instead = tuple(_instead(job, new)) if mistaken else ()
    return Review(
        job.version, values, Loss(f"replace job {name}", (*mistaken, *sentences), instead)
    )


def _other_job(
    job: JobView, new: Submission, tree: Mapping[str, Any], *, is_same: bool
) -> list[str]:
    """Return the signs that the submission is not a new version of this job, but another job."""
    if is_same or (job.type == "batch" and job.status in ("completed", "failed")):
        return []
    gone = [
        name for name, its in sorted(job.groups.items()) if name not in tree["groups"] and its.count
    ]
    found = []
    if is_elsewhere(job.origin, new.origin):
        found.append(
            f"v{job.version} came from {told(job.origin)}, this run comes from {told(new.origin)}"
        )
    if not new.is_named and not gone and (program := _other_program(job.spec, tree)):
        found.append(f"it runs {program}, and this run has no name of its own")
    if gone:
        each = [
            f"{name} ({plural(running, 'running task')})" if running else name
            for name, running in ((one, job.groups[one].running) for one in gone)
        ]
        found.append(
            f"this run removes {'group' if len(each) == 1 else 'groups'} {', '.join(each)}"
        )
    return found


def _undone_changes(job: JobView, old: JobSpec, new: JobSpec) -> list[str]:
    """Return the changes by `cube update` that would be undone, and storage that would be replaced."""
    from cube.jobfile.update import taken_back
    from cube.model.storage.volumes import storage_changes

    return [*map(words_of(job), taken_back(job.edits, old, new)), *storage_changes(old, new)]


def _other_program(old: Mapping[str, object], new: Mapping[str, object]) -> str:
    """`app.py`, where the new job is called python3 as well and runs other.py."""
    before, after = _programs(old), _programs(new)
    return ", ".join(sorted(before - after)) if before and after and before != after else ""


def _programs(tree: Mapping[str, object]) -> set[str]:
    """The first word of each group's arguments that looks like a file."""
    found = set()
    groups = tree.get("groups")
    for group in groups.values() if isinstance(groups, dict) else ():
        argv = group.get("command") if isinstance(group, dict) else None
        words = [str(word) for word in argv[1:]] if isinstance(argv, list) else []
        found |= set([word for word in words if _FILE.fullmatch(word)][:1])
    return found


def _tree(new: Submission) -> Mapping[str, object]:
    """Empty when it cannot be read."""
    from cube.model.errors import BadConfig
    from cube.model.parsing.tree_text import json_tree, toml_tree

    try:
        read = toml_tree if new.content_type == FORMATS["toml"] else json_tree
        tree = read(new.data)
    except BadConfig:
        return {}
    return tree if isinstance(tree, dict) else {}


def _spec_of(tree: Mapping[str, object]) -> JobSpec | None:
    from cube.jobfile.read import parse_tree
    from cube.model.errors import BadConfig

    try:
        return parse_tree(tree)
    except BadConfig:
        return None


def ask(loss: Loss, again: str) -> None:
    """Return if the user agrees. `again` is the command that does not ask. Raises CommandError."""
    hint = "\n".join([*loss.instead, f"{again}    to replace it"])
    shown = loss.instead if sys.stdin.isatty() else ()
    confirm(loss.action, [*loss.sentences, *shown], yes=False, hint=hint)


def _instead(job: JobView, new: Submission) -> list[str]:
    """Return the commands that the user probably meant."""
    words = new.words
    if not words:
        if not is_elsewhere(job.origin, new.origin):
            return []
        if new.format_ == "compose":
            return ["the same command with --project NAME    to run it as another job"]
        return ['name = "NAME" at the top of the file    to run it as another job']
    driver = "docker" if words.startswith("--image") else "process"
    fitting = [name for name in job.groups if spec_of(job, name).get("driver") == driver]
    only = len(job.groups) == 1
    return [
        *(
            f"cube update {job.name if only else f'{job.name}/{name}'} {words}    to change only that"
            for name in sorted(fitting)[:GROUPS_SHOWN]
        ),
        "the same command with --name NAME    to run it as another job",
    ]


def submit(
    client: Client,
    new: Submission,
    expected: int | None,
    consent: Callable[[Loss], None] | None,
    prepare: Callable[[], None] | None = None,
) -> JobChanged:
    """Store the submission's values and submit it.

    `consent` is called if something would be replaced, and raises CommandError if the user declines; pass
    None not to ask. It is called again if the job or a value changes in the meantime. `prepare` is called
    once, after the consent and before the first write.
    """
    prepare = functools.cache(prepare or (lambda: None))

    def look_and_write() -> JobChanged:
        found = Review(-1) if consent is None else review(client, new)
        if expected is not None and new.to_store:
            _check_version(client, new, expected)
        if consent is not None and found.loss is not None and expected in (None, found.version):
            consent(found.loss)
        prepare()
        if new.to_store:
            store(client, str(_tree(new)["name"]), new.to_store, found.values)
        version = found.version if expected is None and found.version >= 0 else expected
        return client.submit(new.data, new.content_type, version, new.format_, new.origin)

    return for_its_version(look_and_write, expected)


def _check_version(client: Client, new: Submission, expected: int) -> None:
    """Raise CommandError if the job is at another version, before any of its values is replaced."""
    name = str(_tree(new)["name"])
    present = next((job.version for job in client.jobs() if job.name == name), 0)
    if present != expected:
        what = f"job {name} is at version {present}, not {expected}"
        raise CommandError(CONFLICT, what if present else f"there is no job {name}")


def for_its_version(look_and_write: Callable[[], JobChanged], expected: int | None) -> JobChanged:
    """Return what it writes for the version that it saw: again, when somebody else was faster. `expected`:
    the only version that the user wants it for; None: any."""
    for _ in range(LOOKS_MAX - 1 if expected is None else 0):
        try:
            return look_and_write()
        except ApiProblem as problem:
            if problem.code != "conflict":
                raise
    return look_and_write()
