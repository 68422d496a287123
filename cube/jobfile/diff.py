"""Compare two job specs, reporting the differences with the job file's keys and units."""

from collections.abc import Iterator

import msgspec

from cube.jobfile.render import Tree, diff, render
from cube.model.job import GroupSpec, JobSpec, UpdatePolicy
from cube.model.resources import ASSUMED

_ALWAYS_SHOWN = frozenset({"name", "type", "count", "driver", "image", "command"})


class SpecChange(msgspec.Struct, frozen=True):
    """A change to one field of a job spec. `old` or `new` is None if the field is absent."""

    path: str
    old: object
    new: object


def spec_changes(old: JobSpec | None, new: JobSpec) -> tuple[SpecChange, ...]:
    """Return the differences between two specs, sorted by path.

    When a whole job or group is added or removed, only its identifying fields and non-default
    values are listed. Listing every default would obscure the important values.
    """
    if old is None:
        return tuple(sorted(_added(_job_summary(new)), key=_path))
    before, after = render(old), render(new)
    groups_before = before.pop("groups")
    groups_after = after.pop("groups")
    assert isinstance(groups_before, dict)
    assert isinstance(groups_after, dict)
    changes = _leaves(diff(before, after))
    for name in sorted({**groups_before, **groups_after}):
        path = f"groups.{name}"
        if name not in groups_before:
            changes.extend(_added(_group_summary(new, name), path))
        elif name not in groups_after:
            gone = _added(_group_summary(old, name), path)
            changes.extend(SpecChange(change.path, change.new, None) for change in gone)
        else:
            differing = diff(groups_before[name], groups_after[name])
            changes.extend(
                SpecChange(f"{path}.{change.path}", change.old, change.new)
                for change in _leaves(differing)
            )
    return tuple(sorted(changes, key=_path))


def _path(change: SpecChange) -> str:
    return change.path


def _leaves(differing: list[tuple[str, object, object]]) -> list[SpecChange]:
    """Convert differences to changes, expanding added or removed tables into their fields."""
    changes: list[SpecChange] = []
    for path, old, new in differing:
        if isinstance(new, dict) and new and old is None:
            changes.extend(_added(new, path))
        elif isinstance(old, dict) and old and new is None:
            changes.extend(
                SpecChange(change.path, change.new, None) for change in _added(old, path)
            )
        else:
            changes.append(SpecChange(path, old, new))
    return changes


def _added(tree: Tree, path: str = "") -> Iterator[SpecChange]:
    for key, value in tree.items():
        inner = f"{path}.{key}" if path else key
        if isinstance(value, dict):
            yield from _added(value, inner)
        elif value not in (None, [], ""):
            yield SpecChange(inner, None, value)


def _job_summary(spec: JobSpec) -> Tree:
    groups: Tree = {name: _group_summary(spec, name) for name in spec.groups}
    plain = render(JobSpec(name=spec.name, type=spec.type, groups={}))
    return {**_without_defaults(render(spec), plain), "groups": groups}


def _group_summary(spec: JobSpec, name: str) -> Tree:
    group = spec.groups[name]
    plain = GroupSpec(driver=group.driver, resources=ASSUMED, update=UpdatePolicy(is_adaptive=True))
    own, default = (
        render(JobSpec(name=spec.name, type=spec.type, groups={name: variant}))["groups"]
        for variant in (group, plain)
    )
    assert isinstance(own, dict)
    assert isinstance(default, dict)
    return _without_defaults(own[name], default[name])


def _without_defaults(tree: Tree, default: Tree) -> Tree:
    """Return the entries of `tree` that differ from `default`, plus the identifying fields."""
    pruned: Tree = {}
    for key, value in tree.items():
        other = default.get(key)
        if isinstance(value, dict) and isinstance(other, dict):
            inner = _without_defaults(value, other)
            if inner:
                pruned[key] = inner
        elif value != other or key in _ALWAYS_SHOWN:
            pruned[key] = value
    return pruned
