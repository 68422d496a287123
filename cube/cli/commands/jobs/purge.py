"""List what a removed job leaves behind, and remove it for `cube rm --purge`."""

import json
from collections.abc import Callable, Sequence

import msgspec

from cube.cli.confirm import confirm
from cube.cli.context import Settings
from cube.cli.exits import FAILED, CommandError, clean
from cube.cli.job_state import spelling_of
from cube.cli.output import note, raw
from cube.cli.waiting.rollout import wait_until
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.units import plural
from cube.model.views.belongings import BelongingsView, BelongingView
from cube.model.views.jobs import JobView

RELEASE_WAIT_S = 20.0  # how long a node may take to remove the containers of ended tasks
_NOT_FOUND = "it does not exist, or this cluster did not create it"
_NODE_SILENT = ("node_unreachable", "outcome_unknown")


class _Result(msgspec.Struct, frozen=True):
    why_kept: str = ""  # empty if the volume has been deleted
    is_failure: bool = False


_DEFERRED = _Result("its node is away")


def belongings_of(client: Client, job: str) -> Sequence[BelongingView]:
    """Return the job's belongings, or nothing if the job is unknown."""
    found = _find(client, job)
    return () if found is None else found.items


def _find(client: Client, job: str) -> BelongingsView | None:
    try:
        return client.belongings(job)
    except ApiProblem as problem:
        if problem.status != 404:
            raise
        return None


def kept_lines(items: Sequence[BelongingView]) -> list[str]:
    lines = [f"  {item.label}{f': {item.kept}' if item.kept else ''}" for item in items]
    return [clean(line) for line in ("the following will be kept:", *lines)] if lines else []


def purge(settings: Settings, name: str, wait: Callable[[JobView | None], None], yes: bool) -> None:
    """Ask, then remove the job and what only it uses. `wait` returns when the tasks have stopped."""
    client = settings.client
    found = client.belongings(name)
    job = client.job(name) if found.version else None
    doomed = [item for item in found.items if not item.kept]
    kept = [item for item in found.items if item.kept]
    if job is not None or doomed:
        lines = [f"  {item.label}{item.note and f': {item.note}'}" for item in doomed]
        if job is not None:
            running = plural(sum(group.running for group in job.groups.values()), "running task")
            lines.insert(0, f"  {spelling_of(job).job_noun} {name} and its {running}")
        consequences = ["the following will be permanently deleted:", *lines, *kept_lines(kept)]
        confirm(f"purge {name}{settings.at_cluster}", consequences, yes=yes)
    removed, failed = _remove(client, name, found.version, doomed, kept, lambda: wait(job))
    for line in kept_lines(kept):
        note(line)
    if settings.output == "json":
        result = {"name": name, "removed": removed, "kept": kept}
        raw(json.dumps(msgspec.to_builtins(result)).encode())
    if failed:
        what = f"{plural(failed, 'volume')} could not be deleted"
        raise CommandError(FAILED, what, hint=f"cube rm {name} --purge")
    note("next: cube job ls")


def _remove(
    client: Client,
    name: str,
    version: int,
    doomed: Sequence[BelongingView],
    kept: list[BelongingView],
    wait: Callable[[], None],
) -> tuple[list[BelongingView], int]:
    """Remove the job and `doomed`. Return what was removed, and the number of failures.

    Whatever turns out to stay is added to `kept`.
    """
    removed: list[BelongingView] = []

    def record(item: BelongingView, why_kept: str) -> None:
        if why_kept:
            kept.append(msgspec.structs.replace(item, kept=why_kept))
        else:
            removed.append(item)
            note(clean(f"deleted {item.label}"))

    if not (version or doomed):
        return removed, 0
    purged = client.purge_job(name, version, [item.key for item in doomed])
    if version:
        note(f"removed {name}")
    for item in doomed:
        if item.kind != "volume":
            record(item, "something else now uses it" if item.key in purged.kept else "")
    wait()
    failed = 0
    for item in (item for item in doomed if item.kind == "volume"):
        result = _DEFERRED if item.node in purged.deferred else _delete_volume(client, name, item)
        failed += result.is_failure
        if result == _DEFERRED:
            removed.append(item)
            note(clean(f"{item.label} will be deleted when {item.node} is back"))
        else:
            record(item, result.why_kept)
    return removed, failed


def _delete_volume(client: Client, job: str, item: BelongingView) -> _Result:
    result = _Result()

    def attempt() -> bool:
        nonlocal result
        result = _Result(_new_obstacle(client, job, item))
        if result.why_kept:
            return True
        try:
            client.remove_volume(item.node, item.name)
        except ApiProblem as problem:
            result = _Result(_NOT_FOUND) if problem.status == 404 else _Result(problem.detail, True)
            if problem.code not in _NODE_SILENT:
                return problem.code != "refused"
            # The node has failed since the purge began. The cluster will notice that shortly.
            if item.node not in client.purge_job(job, 0, [item.key]).deferred:
                return False
            result = _DEFERRED
        return True

    wait_until(attempt, RELEASE_WAIT_S)
    return result


def _new_obstacle(client: Client, job: str, item: BelongingView) -> str:
    """Return why a volume must stay after all, or "".

    The node refuses only if a slot has claimed the volume, not if a job merely mounts it.
    """
    now = _find(client, job)
    if now is None:
        return ""
    if now.version:
        return f"a new job named {job} exists"
    return next((one.kept for one in now.items if one.label == item.label), "")
