"""Infer which services are *peers*, like the members of a quorum.

No key marks a quorum. Services that run the same image, in any version, form a *family*, and those
in a family that keep data of their own are peers. So are the replicas of one such service. Both the
conversion of compose files and the scheduler describe their services as candidates, and ask here.
For the quorums among peers, see quorums.py.
"""

from collections import Counter
from collections.abc import Mapping

import msgspec

from cube.data.specs.project_files import copied_volumes
from cube.model.derived import once_per_object
from cube.model.images.references import canonical, repository
from cube.model.job import GroupSpec, JobSpec, JobType
from cube.model.storage.volumes import plain_path, shared_by, written_by

REPLICAS_MAX = 64  # a larger group is not a quorum

# For each service, the storage that its tasks have to themselves.
OwnStorage = dict[str, frozenset[str]]


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A service that may have peers."""

    image: str
    build: str = ""  # identifies an image that has no name yet
    count: int = 1
    written: frozenset[str]  # the volumes and paths that it may write to
    shared: frozenset[str]  # the storage that exists only once, however many tasks mount it


def families(candidates: Mapping[str, Candidate]) -> list[OwnStorage]:
    """Return the own storage of each family, if its image runs in more than one task."""
    by_image: dict[str, dict[str, Candidate]] = {}
    for name, candidate in candidates.items():
        image = candidate.build or repository(canonical(candidate.image))
        by_image.setdefault(image, {})[name] = candidate
    return [
        _own_storage(members)
        for members in by_image.values()
        if sum(member.count for member in members.values()) > 1
    ]


def _own_storage(members: Mapping[str, Candidate]) -> OwnStorage:
    sharers = Counter(source for member in members.values() for source in member.shared)

    def is_own(member: Candidate, source: str) -> bool:
        if source in member.shared:
            return sharers[source] == 1 and member.count == 1
        return source not in sharers

    return {
        name: frozenset(source for source in member.written if is_own(member, source))
        for name, member in members.items()
    }


class GroupFamily(msgspec.Struct, frozen=True):
    """The groups that run one image, and those of them that mount storage of their own.

    `seeded` has the group and name of each volume with a project's files, which are data only once
    they have been changed.
    """

    names: tuple[str, ...]
    with_own_data: frozenset[str]
    seeded: frozenset[tuple[str, str]]


@once_per_object
def families_of(spec: JobSpec) -> dict[str, GroupFamily]:
    """Return the family of each group, unless its image runs in only one task."""
    if spec.type is not JobType.SERVICE:
        return {}
    candidates: dict[str, Candidate] = {}
    for name, group in sorted(spec.groups.items()):
        is_lasting = not (group.one_shot or group.everywhere or group.disposable)
        is_apart = not group.shares_volumes
        if group.image and is_lasting and is_apart and 0 < group.count <= REPLICAS_MAX:
            candidates[name] = _candidate(group)
    by_group: dict[str, GroupFamily] = {}
    for own in families(candidates):
        with_own_data = frozenset(
            name for name in own if own[name] - copied_volumes(spec.groups[name])
        )
        seeded = frozenset(
            (name, volume) for name in own.keys() - with_own_data for volume in own[name]
        )
        by_group |= dict.fromkeys(own, GroupFamily(tuple(own), with_own_data, seeded))
    return by_group


def _candidate(group: GroupSpec) -> Candidate:
    on_network = {plain_path(mount.source) for mount in group.mounts if mount.is_network}
    written = frozenset(written_by(group)) - on_network
    shared = frozenset(shared_by(group))
    return Candidate(image=group.image, count=group.count, written=written, shared=shared)
