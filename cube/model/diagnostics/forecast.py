"""The inputs and results of a forecast of hosts' losses. See cube.manager.forecast."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cube.model.cluster import Job
from cube.model.diagnostics.dry_run import JobEffect
from cube.model.ids import NodeId
from cube.model.images.references import digest_in, pinned
from cube.model.job import GroupSpec, MountType
from cube.model.storage.volumes import is_common_host_path
from cube.model.views.forecast import HostForecastView


class Surroundings(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that a forecast needs, but that are not in the replicated state.

    - `voters`: the Raft member names (NodeFacts.member) of the voters.
    - `silent`: those of the voters that are not responding already.
    - `absent`: the images (see image_of) and host paths that each node is known to lack.
    - `sole_copies`: the digests of cluster images, each with a node that alone has a part of it.
    """

    voters: frozenset[str]
    silent: frozenset[str] = frozenset()
    absent: Mapping[NodeId, frozenset[str]] = {}
    sole_copies: frozenset[tuple[str, NodeId]] = frozenset()

    def keeps_quorum(self, lost_member: str) -> bool:
        return len(self.voters - self.silent - {lost_member}) > len(self.voters) // 2


class Forecast(msgspec.Struct, frozen=True):
    """The effects of losing each host in turn.

    `unchecked` names the hosts for which the work limit was reached. `failovers` has the node and
    name of each volume that fails over by itself. `effects` is set only if one host was asked for.
    """

    hosts: tuple[HostForecastView, ...]
    unchecked: tuple[str, ...] = ()
    failovers: frozenset[tuple[NodeId, str]] = frozenset()
    effects: tuple[JobEffect, ...] = ()


def image_of(job: Job, group: GroupSpec) -> str:
    """Return the reference of the group's image, with its digest if that is known."""
    return pinned(group.image, job.versions[-1].digests.get(group.image, ""))


def is_pullable(job: Job, group: GroupSpec) -> bool:
    """Return False if the group can run only on nodes that have its image already.

    An image that was built or loaded on a node has no digest, even after a task has run it.
    """
    has_digest = bool(digest_in(image_of(job, group)))
    return not group.image or (group.docker.pull != "never" and has_digest)


def host_paths(group: GroupSpec) -> list[str]:
    """Return the bind-mounted paths that must exist on a node before the group can run there."""
    binds = (one for one in group.mounts if one.type is MountType.BIND and not one.create)
    return [
        one.source for one in binds if not (one.is_time_zone or is_common_host_path(one.source))
    ]
