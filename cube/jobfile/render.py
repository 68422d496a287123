"""Render a JobSpec as a job file tree, and compare two such trees.

parse_tree(render(spec)) == spec for every spec that parse_tree returns. Durations are in seconds,
sizes in bytes and CPU in cores. Unset values are null, and keys that do not apply to the driver or
job type are omitted.
"""

from typing import Any

from cube.jobfile.keys import JOB
from cube.jobfile.section import Tree
from cube.model.job import JobSpec

__all__ = ["Tree", "diff", "render"]


def render(spec: JobSpec) -> Tree:
    """Return the job as a tree, with all defaults written out."""
    tree: dict[str, Any] = JOB.render(spec)
    for name, group in spec.groups.items():
        rendered = tree["groups"][name]
        for variable, service in group.env_services.items():
            rendered["env"][variable] = {"service": service}
        if not group.is_leased:
            rendered["lost_after"] = None
    return tree


def diff(old: Tree, new: Tree) -> list[tuple[str, object, object]]:
    """Return (path, old, new) for each difference, sorted by path. Missing values are None.

    Lists are compared as a whole, because an index does not identify an item.
    """
    changes: list[tuple[str, object, object]] = []
    stack: list[tuple[str, object, object]] = [("", old, new)]
    while stack:
        path, before, after = stack.pop()
        if isinstance(before, dict) and isinstance(after, dict):
            for key in {**before, **after}:
                inner = f"{path}.{key}" if path else key
                stack.append((inner, before.get(key), after.get(key)))
        elif before != after:
            changes.append((path, before, after))
    return sorted(changes, key=lambda change: change[0])
