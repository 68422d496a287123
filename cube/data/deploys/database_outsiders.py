"""Decide whether a database has *outsiders*, which are other jobs that can reach its server.

Any service of the database's job might relay connections, as a pooler or a TCP proxy does, so it is
enough to reach one of them. Sites do not count, because they carry only HTTP.

Loading a dump runs its functions as a superuser, and they could undo a SET ROLE. A major upgrade
therefore needs an operator's trust in the roles that an outsider could have used. What it has
created outlives it, so Volume.had_guests keeps the answer when a job changes or is removed.
"""

from typing import NamedTuple

from cube.data.volumes.claims import records_named
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_object
from cube.model.exposure import Way, is_on_host, loopback_openings, openings
from cube.model.job import GroupSpec, JobSpec, MountType
from cube.model.network.ingress import INGRESS_JOB
from cube.model.storage.volumes import Volume, plain_path, written_by

Route = tuple[str, str]  # a kind and a name
_PUBLIC_PORT = ("port", "public")
_HOST = ("mode", "host")
_SHARABLE = (MountType.VOLUME, MountType.BIND)


class Routes(NamedTuple):
    """The routes on which a job's tasks can connect, and those that lead to them."""

    outbound: set[Route]
    inbound: set[Route]


@once_per_object
def routes_of(spec: JobSpec) -> Routes:
    routes = Routes({_PUBLIC_PORT}, set())
    for group in spec.groups.values():
        routes.outbound.update(_networks(spec, group))
        mounts = (mount for mount in group.mounts if mount.type in _SHARABLE)
        routes.outbound.update(("mount", plain_path(mount.source)) for mount in mounts)
        routes.inbound.update(_inbound(spec, group))
    return routes


def _networks(spec: JobSpec, group: GroupSpec) -> set[Route]:
    mode = "host" if is_on_host(group) else group.docker.network_mode
    if group.partner or mode == "none":
        return set()
    if mode:
        return {("mode", "bridge" if mode == "default" else mode)}
    return {("network", name) for name in group.networks or (spec.name,)}


def _inbound(spec: JobSpec, group: GroupSpec) -> set[Route]:
    routes = _networks(spec, group)
    routes.update(("mount", source) for source in written_by(group))  # may hold a socket
    if is_on_host(group) or any(opening.way is not Way.SITE for opening in openings(group)):
        routes.add(_PUBLIC_PORT)
    if loopback_openings(group):
        routes.add(_HOST)
    return routes


def is_outsider(other: Job, job: Job) -> bool:
    """Return True if `other`, even if it is stopped, can reach a task of `job`."""
    inbound = routes_of(job.spec).inbound
    is_foreign = other.name not in (job.name, INGRESS_JOB)
    return is_foreign and not inbound.isdisjoint(routes_of(other.spec).outbound)


def has_had_outsiders(state: ClusterState, record: Volume) -> bool:
    """Return True if another job can reach the database in a volume, or ever could."""
    if any(known.had_guests for known in records_named(state, record.name)):
        return True
    job = state.jobs.get(record.job_id)
    others = (other for other in state.jobs.values() if other.listed)
    return job is not None and any(is_outsider(other, job) for other in others)
