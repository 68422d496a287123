"""Apply a `cube update` change to one group in a job's tree.

Everything that the update does not mention is preserved, including secrets, mounts, checks and
settings from a Compose file.
"""

import copy
from collections.abc import Mapping, Sequence

import msgspec

from cube.jobfile.diff import SpecChange, spec_changes
from cube.jobfile.keys import SIZE_KEYS
from cube.model.job import JobSpec
from cube.model.spelling import Spelling
from cube.model.units import exact_size

EDITS_MAX = 32  # maximum number of edited paths recorded per job version; ample for manual updates
EDIT_CHARS_MAX = 200  # longer paths, such as those of very long variable names, are not recorded


class GroupUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """The changes to apply to a group.

    Fields that are None or empty change nothing. Sizes and CPU use job file syntax.
    """

    image: str | None = None
    command: Sequence[str] = ()
    env: Mapping[str, str] = {}
    env_rm: Sequence[str] = ()
    count: int | None = None
    autoscale: Mapping[str, int] = {}  # keys are min and max
    resources: Mapping[str, str | float] = {}  # keys are cpu, cpu_max, memory and memory_max

    def __bool__(self) -> bool:
        return self != GroupUpdate()


def updated(tree: Mapping[str, object], group: str, update: GroupUpdate) -> dict[str, object]:
    """Return a copy of a rendered job tree with the update applied. The group must exist."""
    changed = copy.deepcopy(dict(tree))
    groups = changed["groups"]
    assert isinstance(groups, dict)
    group_tree = groups[group]
    if update.image is not None:
        group_tree["image"] = update.image
    if update.command:
        group_tree["command"] = list(update.command)
    if update.count is not None:
        group_tree["count"] = update.count
    if update.autoscale:
        group_tree["autoscale"] = {**group_tree["autoscale"], **update.autoscale}
    group_tree["env"] = {
        **{name: value for name, value in group_tree["env"].items() if name not in update.env_rm},
        **update.env,
    }
    group_tree["resources"] = {**group_tree["resources"], **update.resources}
    return changed


def edits_of(known: Sequence[str], old: JobSpec, new: JobSpec) -> tuple[str, ...]:
    """Return the paths of the keys that will differ from the job file after this update.

    `known` holds the paths that earlier updates changed.
    """
    paths = [change.path for change in spec_changes(old, new)]
    short = [path for path in paths if len(path) <= EDIT_CHARS_MAX]
    return tuple(sorted({*known, *short})[:EDITS_MAX])


def reverted_edits(
    edits: Sequence[str], old: JobSpec, new: JobSpec, spelling: Spelling
) -> list[str]:
    """Return a `path: message` line for each `cube update` edit that the new spec reverts."""
    if not edits:
        return []
    return [
        f"{spelling.path(change.path)}: {_describe_revert(change)}"
        for change in spec_changes(old, new)
        if change.path in edits
    ]


def _describe_revert(change: SpecChange) -> str:
    """Describe a reverted edit, omitting variable values because they may be long or sensitive."""
    if change.old is None:
        return "was removed by cube update; this version restores it"
    if change.new is None:
        return "was set by cube update; this version removes it"
    old, new = (_value(change.path, value) for value in (change.old, change.new))
    if ".env." in change.path or not old or not new:
        return "was changed by cube update; this version sets a different value"
    return f"was set to {old} by cube update; this version sets it to {new}"


def _value(path: str, value: object) -> str:
    if isinstance(value, list | dict):
        return ""
    if path.rpartition(".")[2] in SIZE_KEYS and isinstance(value, int):
        return exact_size(value)
    return f"{value:g}" if isinstance(value, float) else str(value)
