"""Tell from their names and settings which peers form a quorum, and copy each other's data.

One image may serve several quorums, as with Redis and Sentinel or the shards of MongoDB. Unrelated
services may also share an image. There are therefore three answers, each of which needs more evidence:

- `quorums` splits peers by their names. A wrong guess only spreads tasks needlessly.
- `evident_quorums` are those that are said to have a majority.
- `replicating_groups` are trusted to protect their own data, and get no standby.
"""

import re
from collections.abc import Iterable, Sequence

from cube.data.specs.peers import families_of
from cube.model.derived import once_per_object
from cube.model.images.references import canonical, repository
from cube.model.job import GroupSpec, JobSpec

QUORUM_MIN = 3  # fewer members cannot lose one and keep a majority
_WORD = re.compile(r"[\w-]+")
_REPLICATION = re.compile(
    r"cassandra|cluster|cockroach|consul|erlang.cookie|etcd|galera|keeper|patroni|quorum|\braft"
    r"|replica.?set|replset|scylla|sentinel|wsrep|\{\d+\.\.\.\d+\}",  # the last is MinIO's range
    re.IGNORECASE,
)
_NUMBERING = re.compile(r"(\d+|(?<=[\d_-])[a-z])$")


def unnumbered(name: str) -> str:
    """Return a name such as etcd1, shard1a or node-b without its last number or letter."""
    return _NUMBERING.sub("", name)


def numbered_alike(names: Iterable[str]) -> list[list[str]]:
    """Split names into the series that differ only in their numbering."""
    by_stem: dict[str, list[str]] = {}
    for name in names:
        by_stem.setdefault(unnumbered(name), []).append(name)
    return list(by_stem.values())


def members_of(spec: JobSpec, names: Iterable[str]) -> list[tuple[str, int]]:
    return [(name, slot) for name in names for slot in range(spec.groups[name].count)]


def quorums(spec: JobSpec, names: Iterable[str]) -> list[list[str]]:
    """Split peers into quorums by name.

    Each numbered series, such as db1, db2 and db3, is a quorum if it has at least QUORUM_MIN
    members. The remaining peers form one more quorum.
    """
    alike = numbered_alike(names)
    large = [series for series in alike if len(members_of(spec, series)) >= QUORUM_MIN]
    rest = [name for series in alike if series not in large for name in series]
    return [*large, rest] if rest else large


def evident_quorums(spec: JobSpec, names: Iterable[str]) -> list[list[str]]:
    """Return the sets of peers that are numbered alike, are replicas, or name each other."""
    found: list[list[str]] = []
    for quorum in quorums(spec, names):
        is_alike = len(numbered_alike(quorum)) == 1
        found += [quorum] if is_alike else _split_by_mentions(spec, quorum)
    return [one for one in found if len(members_of(spec, one)) >= QUORUM_MIN]


@once_per_object
def replicating_groups(spec: JobSpec) -> frozenset[str]:
    """Return the groups for which there is good evidence that they copy each other's data.

    Names alone do not show that: db1, db2 and db3 may be unrelated servers.
    """
    candidates: list[list[str]] = []
    for family in set(families_of(spec).values()):
        candidates += evident_quorums(spec, sorted(family.with_own_data))
        # Groups that declare no storage may keep data in the image's VOLUME, but they could also be
        # an application's workers. They count only if they form a numbered series.
        alike = numbered_alike(sorted(set(family.names) - family.with_own_data))
        candidates += [series for series in alike if len(series) >= QUORUM_MIN]
    members: set[str] = set()
    for names in candidates:
        is_configured = all(_mentions_replication(spec.groups[name]) for name in names)
        are_all_linked = len(_split_by_mentions(spec, names)) == 1
        if is_configured or are_all_linked:
            members.update(names)
    return frozenset(members)


def _mentions_replication(group: GroupSpec) -> bool:
    program = repository(canonical(group.image)).rpartition("/")[2]
    return any(map(_REPLICATION.search, (program, *group.entrypoint, *group.command, *group.env)))


def _split_by_mentions(spec: JobSpec, names: Sequence[str]) -> list[list[str]]:
    """Split groups into sets that refer to each other in their commands and variables.

    An application's worker and scheduler may both refer to its web server without being its peers.
    A one-way reference therefore counts only if it comes from several similar members, such as the
    replicas of a master.
    """
    settings = {name: _settings(spec.groups[name]) for name in names}
    mentioned = {name: set(_WORD.findall(" ".join(settings[name]))) - {name} for name in names}

    def mention_counts(name: str, other: str) -> bool:
        similar = (
            one
            for one in names
            if unnumbered(one) == unnumbered(name) or settings[one] == settings[name]
        )
        followers = members_of(spec, (one for one in similar if other in mentioned[one]))
        return name in mentioned[other] or len(followers) > 1

    circles = {name: {name} for name in names}
    for name in names:
        for other in mentioned[name].intersection(names):
            if mention_counts(name, other):
                joined = circles[name] | circles[other]
                circles |= dict.fromkeys(joined, joined)
    return [sorted(circle) for name, circle in circles.items() if name == min(circle)]


def _settings(group: GroupSpec) -> list[str]:
    """Return the words of the group's command, and the values of its variables."""
    values = (value for _, value in sorted(group.env.items()) if isinstance(value, str))
    return [*group.entrypoint, *group.command, *values]
