"""Infer which services are *peers*, like the members of a quorum.

No key marks a quorum. Services that run the same image, in any version, form a *family*, and those
in a family that keep data of their own are peers. So are the replicas of one such service. Both the
conversion of compose files and the scheduler describe their services as candidates, and ask here.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec

from cube.model.images.references import canonical, repository

QUORUM_MIN = 3  # fewer members cannot lose one and keep a majority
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
