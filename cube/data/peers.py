"""Infer which services are *peers*, like the members of a quorum.

No key marks a quorum. Services that run the same image, in any version, form a *family*, and those
in a family that keep data of their own are peers. So are the replicas of one such service. Both the
conversion of compose files and the scheduler describe their services as candidates, and ask here.

One image may serve several quorums, as with Redis and Sentinel or the shards of MongoDB; `quorums`
tells them apart by their names. Unrelated services may also share an image, so only
`evident_quorums` are said to have a majority.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from cube.data.project_files import copied_volumes
from cube.model.derived import once_per_object
from cube.model.images.references import canonical, repository
from cube.model.job import GroupSpec, JobSpec, JobType
from cube.model.storage.volumes import plain_path, shared_by, written_by

QUORUM_MIN = 3  # fewer members cannot lose one and keep a majority
REPLICAS_MAX = 64  # a larger group is not a quorum
_WORD = re.compile(r"[\w-]+")
_REPLICATION = re.compile(
    r"cassandra|cluster|cockroach|consul|erlang.cookie|etcd|galera|keeper|patroni|quorum|\braft"
    r"|replica.?set|replset|scylla|sentinel|wsrep|\{\d+\.\.\.\d+\}",  # the last is MinIO's range
    re.IGNORECASE,
)
_NUMBERING = re.compile(r"(\d+|(?<=[\d_-])[a-z])$")

# For each service, the storage that its tasks have to themselves.
Family = dict[str, frozenset[str]]


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A service that may have peers."""

    image: str
    build: str = ""  # identifies an image that has no name yet
    count: int = 1
    written: frozenset[str]  # the volumes and paths that it may write to
    shared: frozenset[str]  # the storage that exists only once, however many tasks mount it


def families(candidates: Mapping[str, Candidate]) -> list[Family]:
    """Return a family for each image that runs in more than one task."""
    by_image: dict[str, dict[str, Candidate]] = {}
    for name, candidate in candidates.items():
        image = candidate.build or repository(canonical(candidate.image))
        by_image.setdefault(image, {})[name] = candidate
    return [
        _own_storage(members)
        for members in by_image.values()
        if sum(member.count for member in members.values()) > 1
    ]


def _own_storage(members: Mapping[str, Candidate]) -> Family:
    sharers = Counter(source for member in members.values() for source in member.shared)

    def is_own(member: Candidate, source: str) -> bool:
        if source in member.shared:
            return sharers[source] == 1 and member.count == 1
        return source not in sharers

    return {
        name: frozenset(source for source in member.written if is_own(member, source))
        for name, member in members.items()
    }


def unnumbered(name: str) -> str:
    """Return a name such as etcd1, shard1a or node-b without its last number or letter."""
    return _NUMBERING.sub("", name)


def numbered_alike(names: Iterable[str]) -> list[list[str]]:
    """Split names into the series that differ only in their numbering."""
    by_stem: dict[str, list[str]] = {}
    for name in names:
        by_stem.setdefault(unnumbered(name), []).append(name)
    return list(by_stem.values())


class GroupFamily(msgspec.Struct, frozen=True):
    """The groups that run one image, and those of them that mount storage of their own.

    `seeded` has the group and name of each volume with a project's files, which are data only once
    they have been changed.
    """

    names: tuple[str, ...]
    declared: frozenset[str]
    seeded: frozenset[tuple[str, str]]


@once_per_object
def families_of(spec: JobSpec) -> dict[str, GroupFamily]:
    """Return the family of each group, unless its image runs in only one task."""
    candidates: dict[str, Candidate] = {}
    for name, group in sorted(spec.groups.items()) if spec.type is JobType.SERVICE else ():
        is_lasting = not (group.one_shot or group.everywhere or group.disposable)
        is_apart = not group.shares_volumes
        if group.image and is_lasting and is_apart and 0 < group.count <= REPLICAS_MAX:
            candidates[name] = _candidate(group)
    by_group: dict[str, GroupFamily] = {}
    for own in families(candidates):
        declared = frozenset(name for name in own if own[name] - copied_volumes(spec.groups[name]))
        seeded = frozenset((name, volume) for name in own.keys() - declared for volume in own[name])
        by_group |= dict.fromkeys(own, GroupFamily(tuple(own), declared, seeded))
    return by_group


def _candidate(group: GroupSpec) -> Candidate:
    on_network = {plain_path(mount.source) for mount in group.mounts if mount.is_network}
    written = frozenset(written_by(group)) - on_network
    shared = frozenset(shared_by(group))
    return Candidate(image=group.image, count=group.count, written=written, shared=shared)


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
        found += [quorum] if is_alike else _acquainted(spec, quorum)
    return [one for one in found if len(members_of(spec, one)) >= QUORUM_MIN]


@once_per_object
def replicating_groups(spec: JobSpec) -> frozenset[str]:
    """Return the groups for which there is good evidence that they copy each other's data.

    Names alone do not show that: db1, db2 and db3 may be unrelated servers.
    """
    candidates: list[list[str]] = []
    for family in set(families_of(spec).values()):
        candidates += evident_quorums(spec, sorted(family.declared))
        # Groups that declare no storage may keep data in the image's VOLUME, but they could also be
        # an application's workers. They count only if they form a numbered series.
        alike = numbered_alike(sorted(set(family.names) - family.declared))
        candidates += [series for series in alike if len(series) >= QUORUM_MIN]
    members: set[str] = set()
    for names in candidates:
        is_configured = all(_mentions_replication(spec.groups[name]) for name in names)
        if is_configured or len(_acquainted(spec, names)) == 1:
            members.update(names)
    return frozenset(members)


def _mentions_replication(group: GroupSpec) -> bool:
    program = repository(canonical(group.image)).rpartition("/")[2]
    return any(map(_REPLICATION.search, (program, *group.entrypoint, *group.command, *group.env)))


def _acquainted(spec: JobSpec, names: Sequence[str]) -> list[list[str]]:
    """Split groups into sets that refer to each other in their commands and variables.

    An application's worker and scheduler may both refer to its web server without being its peers.
    A one-way reference therefore counts only if it comes from several similar members, such as the
    replicas of a master.
    """
    texts: dict[str, list[str]] = {}
    for name in names:
        group = spec.groups[name]
        values = (value for _, value in sorted(group.env.items()) if isinstance(value, str))
        texts[name] = [*group.entrypoint, *group.command, *values]
    named = {name: set(_WORD.findall(" ".join(texts[name]))) - {name} for name in names}
    sets = {name: {name} for name in names}
    for name in names:
        alike = [n for n in names if unnumbered(n) == unnumbered(name) or texts[n] == texts[name]]
        for other in named[name].intersection(names):
            followers = members_of(spec, (one for one in alike if other in named[one]))
            if name in named[other] or len(followers) > 1:
                joined = sets[name] | sets[other]
                sets |= dict.fromkeys(joined, joined)
    return [sorted(one) for name, one in sets.items() if name == min(one)]
