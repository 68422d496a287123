"""Find the default of each job file key by parsing sample jobs that omit the key.

This keeps the reference documentation consistent with the parser.
"""

from __future__ import annotations

from typing import Any

from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.jobfile.toml import toml_value
from cube.model.errors import BadConfig
from cube.model.job import MountType

Tree = dict[str, Any]

REQUIRED = "required"


def default_of(section: str, key: str) -> str:
    """Return a key's default as TOML, or "" if the default is missing or empty."""
    for tree in jobs_with(section):
        table_at(tree, section).pop(key, None)
        try:
            value = table_at(render(parse_tree(tree)), section).get(key)
        except BadConfig as bad:
            if any(error.problem.startswith("is required") for error in bad.errors):
                return REQUIRED
            continue
        if value not in (None, [], {}, ""):
            return toml_value(key, value)
    return ""


def jobs_with(section: str) -> list[Tree]:
    """Return sample jobs that contain the table, one per variant, since keys differ by variant."""
    group: Tree = {"image": "nginx", "ports": {"http": {"target": 80}}}
    job: Tree = {"name": "shop", "type": "service", "groups": {"web": group}}
    if section == "cron":
        return [job | {"type": "cron", "cron": {"schedule": "0 0 * * *"}}]
    if section == "groups.X.checks[]":
        kinds: list[Tree] = [{"type": "http", "port": "http"}, {"type": "exec", "command": ["x"]}]
        return [job | {"groups": {"web": group | {"checks": [kind]}}} for kind in kinds]
    if section == "groups.X.mounts[]":
        sources = {MountType.TMPFS: {}, MountType.BIND: {"source": "/data"}}
        kinds = [
            {"type": kind.value, "target": "/data", **sources.get(kind, {"source": "data"})}
            for kind in MountType
        ]
        return [job | {"groups": {"web": group | {"mounts": [kind]}}} for kind in kinds]
    if section == "groups.X.placement.affinities[]":
        affinity = {"attribute": "node.name", "value": "n1"}
        return [job | {"groups": {"web": group | {"placement": {"affinities": [affinity]}}}}]
    return [job]


def sample_path(section: str) -> str:
    """Return the section's path in a sample job with a group "web" and a port "http"."""
    return section.replace("groups.X", "groups.web").replace("ports.X", "ports.http")


def table_at(tree: Tree, section: str) -> Tree:
    """Return the table at the section's path, creating it if it is missing."""
    table: Any = tree
    for part in sample_path(section).split(".") if section else ():
        table = table.setdefault(part.removesuffix("[]"), {})
        table = table[0] if part.endswith("[]") else table
    assert isinstance(table, dict)
    return table
