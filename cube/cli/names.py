"""Resolve a command-line argument to a job, a task or a group.

A group can be written as `shop/web`, `shop.web`, or as the service name `web.shop`.
"""

import difflib

from cube.cli.exits import NOT_FOUND, USAGE, CommandError
from cube.cli.job_state import spelling_of
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.views.jobs import JobView

GROUPS_SUGGESTED_MAX = 3


def names_group(name: str) -> bool:
    """Return True for names like `shop/web` or `shop.web`, which can only refer to a group."""
    return "/" in name or (name.count(".") == 1 and not name.endswith("."))


def find_group(client: Client, name: str) -> tuple[JobView, str]:
    """Resolve a group name to its job and group. May raise CommandError or ApiProblem."""
    job, separator, group = name.partition("/")
    if not separator:
        job, _, group = name.partition(".")
    try:
        view = client.job(job)
    except ApiProblem as problem:
        if separator or problem.status != 404:
            raise
        try:
            view = client.job(group)
        except ApiProblem:
            raise problem from None
        job, group = group, job
        if group not in view.groups:
            raise problem from None
    group = group_named(view, group)
    if group not in view.groups:
        near = difflib.get_close_matches(group, view.groups, n=1)
        known = f"did you mean {near[0]}?" if near else f"available: {', '.join(view.groups)}"
        raise CommandError(
            NOT_FOUND if group else USAGE,
            f"{view.name} has no {spelling_of(view).group_noun} {group!r}",
            hint=known,
        )
    return view, group


def group_named(job: JobView, name: str) -> str:
    """Return the group that has this name in the job's file, or else `name`."""
    spelling = spelling_of(job)
    return next((group for group in job.groups if spelling.service(group) == name), name)


def job_or_task(client: Client, name: str, instead: str) -> tuple[str, str | None]:
    """Resolve a name as `job_of` does, but raise CommandError if the name refers to a group.

    `instead` is the hint for that error, and may contain the placeholders `{job}` and `{group}`.
    May also raise ApiProblem.
    """
    if not names_group(name):
        return job_of(client, name)
    found, group = find_group(client, name)
    hint = instead.format(job=found.name, group=group)
    spelling = spelling_of(found)
    what = f"{name} is a {spelling.group_noun}, not a {spelling.job_noun} or a task"
    raise CommandError(USAGE, what, hint=hint)


def find_job(client: Client, name: str) -> JobView:
    """Return a job, for a command that also accepts a group. May raise CommandError or ApiProblem."""
    try:
        return client.job(name)
    except ApiProblem as problem:
        if problem.status != 404:
            raise
        raise _with_group_hint(client, name, problem) from None


def _with_group_hint(client: Client, name: str, missing: ApiProblem) -> Exception:
    """Return the error for a missing job. Compose users often name a service without its job."""
    groups = [f"{job.name}/{name}" for job in client.jobs() if name in job.groups]
    if not groups:
        return missing
    hint = f"did you mean {' or '.join(groups[:GROUPS_SUGGESTED_MAX])}?"
    return CommandError(NOT_FOUND, missing.detail, hint=hint)


def job_of(client: Client, name: str) -> tuple[str, str | None]:
    """Return the job that `name` refers to, and the task id if `name` refers to a task."""
    if "." not in name:
        try:
            return client.job(name).name, None
        except ApiProblem as problem:
            if problem.status != 404:
                raise
            missing = problem
        try:
            found = client.task(name)
        except ApiProblem:
            raise _with_group_hint(client, name, missing) from None
        return found.job, found.id
    found = client.task(name)
    return found.job, found.id
