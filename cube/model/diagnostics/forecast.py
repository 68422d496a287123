"""The inputs and results of a forecast of hosts' losses. See cube.manager.forecast."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.dry_run import JobEffect
from cube.model.ids import NodeId
from cube.model.images.references import digest_in, pinned
from cube.model.job import GroupSpec, MountType
from cube.model.security.apps import NODE_IMAGES, NameKind, owner_of
from cube.model.storage.volumes import is_common_host_path
from cube.model.views.forecast import HostForecastView, ProjectView

REGISTRY_WAIT_S = 1.0  # how long a node waits for registries before it uses their earlier answers
FRESH_REGISTRY_WAIT_S = 12.0  # a driver gives up on a silent registry after 10 s


class ExternalImage(NamedTuple):
    """An image that nodes pull from a registry outside the cluster, with a group's credentials."""

    reference: str  # see image_of
    secret: str = ""
    is_anonymous: bool = False


class Surroundings(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that a forecast needs, but that are not in the replicated state.

    - `voters`: the Raft member names (NodeFacts.member) of the voters.
    - `silent`: those of the voters that are not responding already.
    - `absent`: the images (see image_of) and host paths that each node is known to lack. An
      external image counts only if its registry does not offer it to that node.
    - `sole_copies`: the digests of cluster images, each with a node that alone has a part of it.
    - `is_repository_mounted`: True if the backups are in a directory that is on a file server.
    """

    voters: frozenset[str]
    silent: frozenset[str] = frozenset()
    absent: Mapping[NodeId, frozenset[str]] = {}
    sole_copies: frozenset[tuple[str, NodeId]] = frozenset()
    is_repository_mounted: bool = False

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
    projects: tuple[ProjectView, ...] = ()


def image_of(job: Job, group: GroupSpec) -> str:
    """Return the reference of the group's image, with its digest if that is known."""
    return pinned(group.image, job.versions[-1].digests.get(group.image, ""))


def is_pulled_from_cluster(state: ClusterState, job: Job, group: GroupSpec) -> bool:
    """Return True if a node that lacks the group's image gets it from the cluster's own store."""
    is_stored = state.repository_of(group.image, digest_in(image_of(job, group)))
    return bool(is_stored) and group.docker.pull != "never"


def external_image(state: ClusterState, job: Job, group: GroupSpec) -> ExternalImage | None:
    """Return what a node that lacks the group's image asks a registry for, if anything.

    A digest proves nothing: containerd's store gives one to an image that was built on a node.
    """
    if not group.image or group.docker.pull == "never" or is_pulled_from_cluster(state, job, group):
        return None
    app = owner_of(state.apps, NameKind.JOB.of(job.name))
    secret = group.docker.registry_secret
    may_use_host_login = not app or state.apps[app].may_use(NODE_IMAGES)
    is_anonymous = not (secret or may_use_host_login)
    return ExternalImage(image_of(job, group), secret, is_anonymous)


def registry_wait_s(is_fresh: bool) -> float:
    return FRESH_REGISTRY_WAIT_S if is_fresh else REGISTRY_WAIT_S


def host_paths(group: GroupSpec) -> list[str]:
    """Return the bind-mounted paths that must exist on a node before the group can run there."""
    binds = (one for one in group.mounts if one.type is MountType.BIND and not one.create)
    return [
        one.source for one in binds if not (one.is_time_zone or is_common_host_path(one.source))
    ]
