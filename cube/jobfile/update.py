"""A change of one group of a job, as `cube update` makes it: from the job's tree to another one.
What it does not name stays: secrets, mounts, checks and the words of the compose file."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence

import msgspec

from cube.jobfile.diff import SpecChange, spec_changes
from cube.jobfile.keys import SIZE_KEYS
from cube.model.job import JobSpec
from cube.model.units import exact_size

EDITS_MAX = 32  # paths that a version remembers: more than anybody changes by single commands
EDIT_CHARS_MAX = 200  # of such a path; those of longer variables are not remembered


class GroupUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """None, or empty: as it is. Sizes and cores as a job file has them."""

    image: str | None = None
    command: Sequence[str] = ()
    env: Mapping[str, str] = {}
    env_rm: Sequence[str] = ()
    count: int | None = None
    resources: Mapping[str, str | float] = {}  # by key: cpu, cpu_max, memory, memory_max

    def __bool__(self) -> bool:
        return self != GroupUpdate()


def updated(tree: Mapping[str, object], group: str, update: GroupUpdate) -> dict[str, object]:
    """The job's tree (render.render) with the update; the old one stays as it was. The group exists."""
    changed = copy.deepcopy(dict(tree))
    groups = changed["groups"]
    assert isinstance(groups, dict)
    its = groups[group]
    if update.image is not None:
        its["image"] = update.image
    if update.command:
        its["command"] = list(update.command)
    if update.count is not None:
        its["count"] = update.count
    its["env"] = {
        **{name: value for name, value in its["env"].items() if name not in update.env_rm},
        **update.env,
    }
    its["resources"] = {**its["resources"], **update.resources}
    return changed


def edits_of(known: Sequence[str], old: JobSpec, new: JobSpec) -> tuple[str, ...]:
    """The paths by which a job differs from the file that it was written in, after this change of it."""
    paths = [change.path for change in spec_changes(old, new)]
    short = [path for path in paths if len(path) <= EDIT_CHARS_MAX]
    return tuple(sorted({*known, *short})[:EDITS_MAX])


def taken_back(edits: Sequence[str], old: JobSpec, new: JobSpec) -> list[str]:
    """`path: sentence` for each change by `cube update` that the new spec does not have."""
    if not edits:
        return []
    return [
        f"{change.path}: {_taken_back(change)}"
        for change in spec_changes(old, new)
        if change.path in edits
    ]


def _taken_back(change: SpecChange) -> str:
    """Variables may be anything, and long: their names are enough."""
    if change.old is None:
        return "was removed by cube update; this version has it again"
    if change.new is None:
        return "was set by cube update; this version does not have it"
    old, new = (_value(change.path, value) for value in (change.old, change.new))
    if ".env." in change.path or not old or not new:
        return "was changed by cube update; this version has another value"
    return f"was set to {old} by cube update; this version has {new}"


def _value(path: str, value: object) -> str:
    if isinstance(value, list | dict):
        return ""
    if path.rpartition(".")[2] in SIZE_KEYS and isinstance(value, int):
        return exact_size(value)
    return f"{value:g}" if isinstance(value, float) else str(value)
