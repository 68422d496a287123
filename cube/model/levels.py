"""Which commands, fields and values a cluster may use: what the programs of all its nodes know.

A release that adds to what is in the log or the state, or that changes what apply makes of an entry, raises
LEVEL by one, names what is new in SINCE, and asks `draft.level` before it goes by a new rule. The cluster's
level is in the replicated state. It rises once every node has said that it knows the next one, and never
falls. So no entry is ever in the log that some node cannot apply, or would apply in its own way; and until
the level rises, every node can go back to its old program.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.content import default_of
from cube.model.restarts import AnnounceRestart
from cube.model.units import listed

LEVEL = 4  # what this program knows
# RemoveNode waits for tasks with a lease, and keeps the records of what batch jobs have done there; a node
# that the brake keeps from going down has the time of that.
CAREFUL_REMOVAL = 2
# Volume records outlive their node and their job, and stored values record whether they were set by hand.
KEPT_DATA = 3
# The state machine checks who may use a name: applications, host names of sites, the proxy's job.
OWNERSHIP = 4
# `Struct`, `Struct.field` and `Enumeration.MEMBER` by the level that they came with; absent: 1.
SINCE: dict[str, int] = {
    "ApplyPlan.seen_index": 2,
    "JobVersion.approved": 4,
    "Firewall": 4,
    "Mesh.path": 4,
    "MountSpec.copy_to": 3,
    "PathReport": 4,
    "RelocateVolume": 3,
    "RevokeTokens": 4,
    "RemoveNode.compromised": 4,
    "BeginCaRotation.compromised": 4,
    "CaRotation.compromised": 4,
    "SiteCertificate.thefts": 4,
    "StoredVersion.is_exposed": 4,
    "StoredVersion.origin": 3,
    "Volume.lost_with": 3,
    "App": 4,
    "ChangeApp": 4,
    "Snapshot.apps": 4,
    "CreateToken.app": 4,
    "RejectReason.FORBIDDEN": 4,
    "TokenRecord.app": 4,
}

# What nodes say by themselves. Fields that are new are left out of it until the level has risen: if it were
# refused, no task would be placed, and a node that cannot register would keep the level from rising.
UNASKED = (
    c.RegisterNode, AnnounceRestart, c.ReportTasks, c.NoteExec,
    c.ApplyPlan, c.SetNodeStatus, c.CorrectTime, c.AdvanceCertificate,
)  # fmt: skip

SETTLED_MS = 600_000  # every node has known the next level for so long: nobody goes back any more
NAMES_TOLD_MAX = 5

_fields = functools.cache(msgspec.structs.fields)


def news_in(value: object, since: Mapping[str, int]) -> Iterator[str]:
    """What of `since` is used by the value, or by anything inside it. A field at its default is not."""
    match value:
        case msgspec.Struct():
            kind = type(value)
            if kind.__name__ in since:
                yield kind.__name__
            for field in _fields(kind):
                inner = getattr(value, field.name)
                name = f"{kind.__name__}.{field.name}"
                if name in since and inner != default_of(field):
                    yield name
                yield from news_in(inner, since)
        case enum.Enum():
            name = f"{type(value).__name__}.{value.name}"
            if name in since:
                yield name
        case tuple() | list():
            for inner in value:
                yield from news_in(inner, since)
        case dict():
            for inner in value.values():
                yield from news_in(inner, since)
        case _:
            return


def usable(
    state: ClusterState, body: c.Body, since: Mapping[str, int] | None = None
) -> c.Body | str:
    """The command as the cluster can be given it, or why it cannot yet. `since` is this program's."""
    above = {
        name: level
        for name, level in (SINCE if since is None else since).items()
        if level > state.level
    }
    is_first = isinstance(body, c.InitCluster)  # nobody has an older program to go back to
    if not above or is_first:
        return body
    if isinstance(body, UNASKED):
        body = _without(body, above)
    wanted = max((above[name] for name in news_in(body, above)), default=0)
    return _refusal(state, wanted) if wanted else body


def _without(value: Any, above: Container[str]) -> Any:
    """The value with the fields that are `above` at their defaults."""
    if isinstance(value, tuple):
        return tuple(_without(inner, above) for inner in value)
    if not isinstance(value, msgspec.Struct):
        return value
    changed = {}
    for field in _fields(type(value)):
        inner = getattr(value, field.name)
        is_above = f"{type(value).__name__}.{field.name}" in above
        kept = default_of(field) if is_above else _without(inner, above)
        if kept != inner:
            changed[field.name] = kept
    return msgspec.structs.replace(value, **changed) if changed else value


def _refusal(state: ClusterState, wanted: int) -> str:
    older = behind(state, wanted)
    if older:
        return (
            f"{listed(older, NAMES_TOLD_MAX)} {'runs' if len(older) == 1 else 'run'} an older version of "
            "Cube without this; upgrade all nodes first"
        )
    if state.settings.hold_level:
        return "the cluster uses only what its older version knew, until `cube cluster settings level=auto`"
    return (
        "the nodes were upgraded a few minutes ago, and can still go back to an older version, "
        "without this; try again later"
    )


def behind(state: ClusterState, level: int) -> list[str]:
    """The names of nodes whose program does not know this level: also of those that are down."""
    return sorted(node.name for node in state.nodes.values() if node.facts.level < level)


def too_old(level: int, known: int = LEVEL) -> str:
    """Why this program cannot be part of a cluster of that level."""
    return (
        f"this version of Cube is too old for its cluster, which uses level {level}; this one knows "
        f"{known}"
    )


def versions(of_nodes: Iterable[tuple[str, str]]) -> str:
    """A warning where nodes run different versions, from their names and versions; empty: they do not."""
    by_version: dict[str, list[str]] = {}
    for name, version in of_nodes:
        by_version.setdefault(version, []).append(name)
    if len(by_version) < 2:
        return ""
    told = sorted(by_version.items(), key=lambda item: (-len(item[1]), item[0]))
    runs = ", ".join(
        f"{listed(sorted(names), NAMES_TOLD_MAX)} {'runs' if len(names) == 1 else 'run'} {version}"
        for version, names in told
    )
    return f"nodes run different versions: {runs}"
