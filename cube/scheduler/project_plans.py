"""Say what a job's `max_loss` needs, and what it leaves out. See cube.data.specs.plan."""

import math
from collections.abc import Iterator

import immutables
from msgspec.structs import replace

from cube.data.protection.leases import stopped_within_ms, with_project_lease
from cube.data.protection.set_plans import (
    FAILOVER_NODES_MIN,
    has_spare_node,
    has_two_hosts,
    is_single_host,
    protecting_jobs,
    replanned,
)
from cube.data.specs.databases import stream_obstacle
from cube.data.specs.memory_stores import (
    cache_groups,
    describe_cache,
    describe_unsaved,
    unsaved_groups,
)
from cube.data.specs.plan import (
    Exemption,
    Part,
    database_of,
    is_copied,
    own_max_loss_ms,
    parts_of,
    plan,
    streamed_volume,
)
from cube.data.specs.project_files import copied_volumes
from cube.data.specs.written_names import is_project_path, written_name
from cube.data.volumes.claims import NAMES_SHOWN_MAX, records_named
from cube.data.volumes.ownership import borrowed_volumes
from cube.data.volumes.sets import jobs_of_set, set_or_alone
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.ids import JobId
from cube.model.job import FailoverMode, JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.spelling import Spelling
from cube.model.units import exact_duration, listed
from cube.scheduler.projects import can_run, storing_groups


def is_newly_protected(state: ClusterState, spec: JobSpec) -> bool:
    """Return True if the spec adds `max_loss` to its job."""
    known = state.job_named(spec.name)
    return bool(spec.max_loss_ms) and not (known and known.spec.max_loss_ms)


def as_submitted(state: ClusterState, spec: JobSpec) -> Job:
    """Return the job with `spec` as its only version. It need not exist yet."""
    if (job := state.job_named(spec.name)) is None:
        return Job(id=JobId(""), name=spec.name, versions=(JobVersion(1, spec, 0),))
    return replace(job, versions=(replace(job.versions[-1], spec=spec),), stopped=False)


def with_spec(state: ClusterState, spec: JobSpec) -> ClusterState:
    """Return the state as if `spec` were its job's newest version. No task or volume changes."""
    job = as_submitted(state, spec)
    return replanned(state, replace(state, jobs=state.jobs.set(job.id, job)), [job.id])


def obstacle(state: ClusterState, spec: JobSpec, spelling: Spelling) -> tuple[str, str] | None:
    """Return why the cluster cannot begin to protect the project, with a hint."""
    known = state.job_named(spec.name)
    is_first = spec.has_max_loss and not (known and known.spec.has_max_loss)
    is_backed_up = is_single_host(state) and bool(state.settings.volumes.repository)
    if (is_first or is_newly_protected(state, spec)) and not is_backed_up:
        return lack_of_hosts(state, spec, spelling)
    return None


def _key(spec: JobSpec, spelling: Spelling) -> str:
    """Return the path of the job's own `max_loss`, or else that of a volume."""
    if spec.max_loss_ms:
        return spelling.path("max_loss")
    volume = min(name for name, options in spec.volumes.items() if options.max_loss_ms)
    return spelling.volume(volume, "max_loss")


def lack_of_hosts(state: ClusterState, spec: JobSpec, spelling: Spelling) -> tuple[str, str] | None:
    """Return why no other host could take over the project's data, with a hint."""
    path = _key(spec, spelling)
    # Only lasting conditions count, so assume that every node is up and empty.
    nodes = [
        replace(node, status=NodeStatus.READY, eligible=True, drain_deadline_ms=None)
        for node in state.nodes.values()
        if node.status is not NodeStatus.LEFT
    ]
    if not has_two_hosts(nodes):
        return (
            f"{path}: needs a backup repository, or a second host that runs Docker",
            "run `cube cluster settings volume_repository=ADDRESS`, or add hosts with `cube host add`",
        )
    job = as_submitted(state, spec)
    empty = replace(state, reserved=immutables.Map(), ports=immutables.Map())
    unplaced = replace(job, id=JobId(""))

    def has_room(groups: list[str]) -> bool:
        return has_two_hosts(node for node in nodes if can_run(empty, unplaced, groups, node))

    joined = storing_groups(state, job)
    named = [name for name, part in parts_of(spec).items() if part.max_loss_ms and part.volumes]
    for name in (*joined, *named):
        if not has_room([name]):
            return (
                f"{path}: cannot protect {name}, because fewer than two hosts can run it",
                f"check its constraints and reservations, or {_opt_out(spec, name, spelling)}",
            )
    if joined and not has_room(joined):
        largest = max(joined, key=lambda name: spec.groups[name].resources.memory_bytes)
        spare = (name for name in joined if has_room([one for one in joined if one != name]))
        name = next(spare, largest)
        return (
            f"{path}: {listed(joined, NAMES_SHOWN_MAX)} must share a host, so that their data is "
            "copied at one instant, but fewer than two hosts can run them all",
            f"check their constraints and reservations, or {_opt_out(spec, name, spelling)}",
        )
    return None


def _opt_out(spec: JobSpec, group: str, spelling: Spelling) -> str:
    part = parts_of(spec)[group]
    named = [name for name in part.volumes if not is_project_path(spelling, name)]
    if named and len(named) == len(part.volumes):
        keys = [spelling.pair(spelling.volume(name, "max_loss"), '"off"') for name in named]
    else:  # a project's paths and anonymous volumes have no options
        keys = [spelling.setting("disposable", "true", name) for name in part.groups]
        return f"if {group} needs none of its data, set {listed(keys, NAMES_SHOWN_MAX)}"
    return f"leave {group} unprotected with {listed(keys, NAMES_SHOWN_MAX)}"


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return `path: message` warnings about the limits of `max_loss`."""
    if not spec.has_max_loss:
        return []
    job = as_submitted(state, spec)
    lines = [line for part in plan(spec) for line in _about_part(state, job, part, spelling)]
    unsaved = unsaved_groups(state, spec)
    lines += ["; ".join(describe_unsaved(state, spec, name, spelling)) for name in unsaved]
    lines += map(describe_cache, cache_groups(state, spec))
    if spec.failover is FailoverMode.AUTOMATIC:
        if not (has_spare_node(state.nodes) or is_single_host(state)):
            lines.append(describe_few_nodes(spelling))
        lines += _about_other_jobs(state, spec)
    return [f"{_key(spec, spelling)}: {line}" for line in lines]


def describe_few_nodes(spelling: Spelling) -> str:
    manual = spelling.pair(spelling.path("failover"), '"manual"')
    return (
        f"an automatic failover needs {FAILOVER_NODES_MIN} nodes; add a host with `cube host add`, "
        f"or set {manual}"
    )


def _about_other_jobs(state: ClusterState, spec: JobSpec) -> Iterator[str]:
    names = [name for part in plan(spec) if part.max_loss_ms for name in part.volumes]
    for name in borrowed_volumes(state, spec.name, names):
        yield f"volume {name} belongs to another application, which controls its standby"
    after = with_spec(state, spec)
    records = (record for name in names for record in records_named(state, name))
    sets = {set_or_alone(after, record.node_id, record.name) for record in records}
    others = {
        other.name
        for volume_set in sets
        if not protecting_jobs(after, volume_set)
        for other in jobs_of_set(after, volume_set)
        if not other.spec.has_max_loss
    }
    for name in sorted(others):
        yield f"{name} shares a volume but has no max_loss, so the project needs a manual failover"


def cut_off_terms(state: ClusterState, spec: JobSpec) -> str:
    """Say what an automatic failover costs if a host is cut off, or return "" if there is none."""
    job = as_submitted(state, spec)
    parts = [part for part in plan(spec) if is_copied(job, part)]
    leased = {name for part in parts for name in part.groups}
    if not (leased and spec.failover is FailoverMode.AUTOMATIC and has_spare_node(state.nodes)):
        return ""
    groups = [with_project_lease(spec.groups[name]) for name in leased]
    lease = exact_duration(min(group.lost_after_ms for group in groups))
    dead_ms = max(part.max_loss_ms for part in parts)
    # A host that is cut off keeps accepting writes until its leases expire.
    cut_off_s = math.ceil((dead_ms + max(map(stopped_within_ms, groups))) / 1000)
    others = spec.groups.keys() - leased
    but = " other than PostgreSQL" if any(streamed_volume(job, name) for name in others) else ""
    return (
        f"services with data{but} stop after {lease} without a leader; they "
        f"lose at most {exact_duration(dead_ms)} if their host dies, and "
        f"{exact_duration(cut_off_s * 1000)} if it is cut off but still has visitors"
    )


def _about_part(state: ClusterState, job: Job, part: Part, spelling: Spelling) -> Iterator[str]:
    spec = job.spec
    if not part.max_loss_ms:
        if spec.max_loss_ms and part.exemption is Exemption.PEERS:
            yield from _about_peers(state, job, part, spelling)
        return
    groups = listed(part.groups, NAMES_SHOWN_MAX)
    if spec.max_loss_ms and part.exemption is Exemption.OWN_OPTIONS and is_copied(job, part):
        yield f"{groups} has its own max_loss, so it is not copied with the rest of the project"
    for name in part.volumes:
        if own_max_loss_ms(spec, name) == 0:
            volume = written_name(spelling, name)
            yield f"also copies {volume}, because all volumes of {groups} are copied together"
    for name in part.groups:
        if (volume := database_of(job, name)) and (problem := stream_obstacle(spec, name, volume)):
            yield (
                "PostgreSQL may lose commits like the project's other data, because a streaming "
                f"standby {'; '.join(problem)}"
            )
            break


def _about_peers(state: ClusterState, job: Job, part: Part, spelling: Spelling) -> Iterator[str]:
    spec = job.spec
    copied = {name for group in part.groups for name in copied_volumes(spec.groups[group])}
    has_data = bool(set(part.volumes) - copied) or any(
        record.is_anonymous and record.group in part.groups
        for record in state.volumes.get(job.id, {}).values()
    )
    if has_data:
        is_single = not any(spec.groups[name].is_replicated for name in part.groups)
        why = "it seems to be a member of a quorum" if is_single else "its replicas share no volume"
        named = [name for name in part.volumes if not is_project_path(spelling, name)]
        if is_single and named:
            loss = f'"{exact_duration(spec.max_loss_ms)}"'
            keys = [spelling.pair(spelling.volume(name, "max_loss"), loss) for name in named]
            why += f"; if it is not, set {listed(keys, NAMES_SHOWN_MAX)}"
        yield f"does not cover {listed(part.groups, NAMES_SHOWN_MAX)}, because {why}"
