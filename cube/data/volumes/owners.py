"""Keep a project from using another's volume, unless it declares that volume `external`.

A volume belongs to the job that mounted it first, even after that job has been removed. Only what a
deploy adds is checked, so projects that shared a volume under Cube 0.6 can still be deployed.
"""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

from cube.data.specs.database_servers import are_rivals, servers_in, updates_side_by_side
from cube.data.volumes.claims import records_named
from cube.data.volumes.ownership import is_external
from cube.model.cluster import ClusterState, Job
from cube.model.job import JobSpec, MountType, UpdateOrder
from cube.model.spelling import Spelling
from cube.model.storage.volumes import named_volumes_of


class Refusal(NamedTuple):
    """The reason that a spec is refused, and a hint with one edit per line."""

    why: str
    hint: str


def refusal(state: ClusterState, spec: JobSpec, spelling: Spelling) -> Refusal | None:
    """Return why the spec would endanger data, or None."""
    job = state.job_named(spec.name)
    old = None if job is None else job.spec
    refusals = (
        *_foreign_volumes(state, old, spec, spelling),
        *_second_servers(state, old, spec, spelling),
    )
    return next(iter(refusals), None)


def _declared(spec: JobSpec) -> set[str]:
    """Return the volumes that the spec mounts as its own."""
    return {name for name in named_volumes_of(spec) if not is_external(spec, name)}


def _other_jobs(state: ClusterState, name: str) -> list[Job]:
    others = (job for job in state.jobs.values() if job.listed and job.name != name)
    return sorted(others, key=lambda job: (job.created_at_ms, job.name))


def _foreign_volumes(
    state: ClusterState, old: JobSpec | None, spec: JobSpec, spelling: Spelling
) -> Iterator[Refusal]:
    for name in sorted(_declared(spec) - (_declared(old) if old else set())):
        if owner := _first_user(state, spec.name, name):
            noun = spelling.job_noun
            is_removed = owner not in state.job_names
            whose = f"the removed {noun} {owner}" if is_removed else f"{noun} {owner}"
            share = "add external: true to it"
            if not spelling.is_compose:
                share = f"set {spelling.volume(name, 'external')} = true"
            hints = [
                _own_volume_hint(spec.name, owner, name, spelling),
                f"to use that data, {share}",
            ]
            yield Refusal(f"volume {name} belongs to {whose}", "\n".join(hints))


def _first_user(state: ClusterState, job: str, name: str) -> str:
    """Return the other job that has the volume which a deploy of `job` would get, or ""."""
    others = _other_jobs(state, job)
    guests = {other.name for other in others if is_external(other.spec, name)}
    records = sorted(records_named(state, name), key=lambda one: (one.created_at_ms, one.job))
    if own_nodes := {record.node_id for record in records if record.job == job}:
        # The job has had this volume before, but perhaps only as a guest.
        first = next(
            one.job for one in records if one.node_id in own_nodes and one.job not in guests
        )
        return "" if first == job else first
    declaring = (other.name for other in others if name in _declared(other.spec))
    holders = (one.job for one in records if not (one.is_retired and one.lost_with))
    return next(itertools.chain(declaring, holders), "")


def _own_volume_hint(job: str, owner: str, name: str, spelling: Spelling) -> str:
    """Return an edit that gives `job` its own volume, and keeps the name if `owner` shares the file."""
    goal = f"to give {job} a volume of its own"
    if not spelling.is_compose:
        return f"{goal}, mount another name, such as {job}-{name}"
    if name.startswith((f"{owner}_", f"{owner}-")):
        return f"{goal}, write name: ${{COMPOSE_PROJECT_NAME}}{name.removeprefix(owner)}"
    return (
        f"{goal}, write name: ${{VOLUME_PREFIX:-}}{name}, and deploy {job} with "
        f"VOLUME_PREFIX={job}_"
    )


def _second_servers(
    state: ClusterState, old: JobSpec | None, spec: JobSpec, spelling: Spelling
) -> Iterator[Refusal]:
    """Refuse a second server in a volume. Host paths differ by host, so the scheduler checks those."""
    before = servers_in(old) if old else {}
    mounts = (mount for group in spec.groups.values() for mount in group.mounts)
    shared = {one.source for one in mounts if one.type is MountType.VOLUME or one.is_network}
    for name, server in sorted(servers_in(spec).items()):
        if before.get(name) == server or server.source not in shared or not spec.groups[name].count:
            continue
        for other in (spec, *(job.spec for job in _other_jobs(state, spec.name))):
            for other_name, rival in sorted(servers_in(other).items()):
                is_itself = other is spec and other_name == name
                is_idle = not other.groups[other_name].count
                if is_itself or is_idle or not are_rivals(name, server, other_name, rival):
                    continue
                if other is spec and _are_kept_apart(spec, name, server.source):
                    continue
                yield Refusal(
                    f"{other.name}/{other_name} keeps its database in {server.source}, and a second "
                    "server would corrupt it",
                    f"give {spelling.group(name)} a volume of its own, or connect to the other "
                    "server over the network",
                )


def _are_kept_apart(spec: JobSpec, name: str, source: str) -> bool:
    """Return True if the group may get a volume of this name on a node of its own."""
    mounts = (mount for mount in spec.groups[name].mounts if mount.source == source)
    return not any(mount.shared or mount.is_network for mount in mounts)


def overlap_refusal(state: ClusterState, spec: JobSpec, spelling: Spelling) -> Refusal | None:
    """Refuse a new request for start-first updates of a database, which Cube would not honour."""

    def overlapping(one: JobSpec) -> set[str]:
        orders = {name: one.groups[name].update.order for name in servers_in(one)}
        return {name for name, order in orders.items() if order is UpdateOrder.START_FIRST}

    job = state.job_named(spec.name)
    name = min(overlapping(spec) - (overlapping(job.spec) if job else set()), default="")
    if not name:
        return None
    return Refusal(
        f"{name} is a database, and start-first would run two servers on its data",
        f"remove {spelling.group(name, 'update.order')}, or set it to stop-first",
    )


def overlap_warnings(spec: JobSpec, spelling: Spelling) -> Iterator[str]:
    """Yield a `path: message` line for each group whose database rules out its start-first."""
    for name, group in spec.groups.items():
        is_asked = group.update.order is UpdateOrder.START_FIRST and not group.is_exclusive
        if is_asked and not updates_side_by_side(group):
            yield (
                f"{spelling.group(name, 'update.order')}: updates stop the old task first, because "
                "it writes to a database's directory"
            )
