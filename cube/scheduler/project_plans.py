"""Say what a job's own `max_loss` needs, and what it leaves out. See cube.data.projects."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import immutables
from msgspec.structs import replace

from cube.data.data_names import data_names
from cube.data.guests import protecting_jobs
from cube.data.leases import project_loss_ms, with_project_lease
from cube.data.memory_stores import describe_unsaved, unsaved_groups
from cube.data.projects import (
    Exemption,
    Part,
    distinct_parts,
    is_joined,
    parts_of,
    streamed_volume,
)
from cube.data.standby_rules import FAILOVER_NODES_MIN, database_problem, has_two_hosts
from cube.data.volume_claims import NAMES_SHOWN_MAX, volume_reference
from cube.data.volume_sets import jobs_of_set, tasks_of_set
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.ids import JobId
from cube.model.job import JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.spelling import Spelling
from cube.model.storage.copies import copied_volumes
from cube.model.storage.written_names import is_project_path, written_name
from cube.model.units import exact_duration, listed
from cube.model.views.dry_runs import NeededMove
from cube.scheduler.projects import best_host, can_run, joined_sets, storing_groups


def is_newly_protected(state: ClusterState, spec: JobSpec) -> bool:
    """Return True if the spec adds `max_loss` to its job.

    Only such a deploy can be blocked by the requirements of `max_loss`.
    """
    known = state.job_named(spec.name)
    return bool(spec.max_loss_ms) and not (known and known.spec.max_loss_ms)


def _as_submitted(state: ClusterState, spec: JobSpec) -> Job:
    if (job := state.job_named(spec.name)) is None:
        return Job(id=JobId(""), name=spec.name, versions=(JobVersion(1, spec, 0),))
    return replace(job, versions=(replace(job.versions[-1], spec=spec),), stopped=False)


def with_spec(state: ClusterState, spec: JobSpec) -> ClusterState:
    """Return the state as if `spec` were its job's newest version. No task or volume changes."""
    job = _as_submitted(state, spec)
    return replace(state, jobs=state.jobs.set(job.id, job))


def obstacle(state: ClusterState, spec: JobSpec, spelling: Spelling) -> tuple[str, str] | None:
    """Return why the cluster cannot begin to protect the project, with a hint."""
    return lack_of_hosts(state, spec, spelling) if is_newly_protected(state, spec) else None


def lack_of_hosts(state: ClusterState, spec: JobSpec, spelling: Spelling) -> tuple[str, str] | None:
    """Return why no other host could take over the project's data, with a hint."""
    path = spelling.path("max_loss")
    # Only lasting conditions count, so assume that every node is up and empty.
    nodes = [
        replace(node, status=NodeStatus.READY, eligible=True, drain_deadline_ms=None)
        for node in state.nodes.values()
        if node.status is not NodeStatus.LEFT
    ]
    if len(nodes) < FAILOVER_NODES_MIN:
        return (
            f"{path}: needs {FAILOVER_NODES_MIN} nodes, so that a quorum survives the loss of one, "
            f"but the cluster has {len(nodes)}",
            "add hosts with `cube host add`, or remove max_loss",
        )
    job = _as_submitted(state, spec)
    empty = replace(state, reserved=immutables.Map(), ports=immutables.Map())
    unplaced = replace(job, id=JobId(""))

    def has_room(groups: list[str]) -> bool:
        return has_two_hosts(node for node in nodes if can_run(empty, unplaced, groups, node))

    joined = storing_groups(state, job)
    for name in (*joined, *(name for name in spec.groups if streamed_volume(job, name))):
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
    declared = parts_of(spec)[group].declared
    named = [name for name in declared.volumes if not is_project_path(spelling, name)]
    if named and len(named) == len(declared.volumes):
        keys = [spelling.pair(spelling.volume(name, "standby"), '"off"') for name in named]
    else:  # a project's paths and anonymous volumes have no options
        keys = [spelling.setting("disposable", "true", name) for name in declared.groups]
        return f"if {group} needs none of its data, set {listed(keys, NAMES_SHOWN_MAX)}"
    return f"leave {group} unprotected with {listed(keys, NAMES_SHOWN_MAX)}"


def needed_moves(state: ClusterState, spec: JobSpec) -> tuple[NeededMove, ...]:
    """Return the moves that would bring the project's data to one host, if one has room."""
    job = _as_submitted(state, spec)
    sets = joined_sets(state, job)
    if len({one.node_id for one in sets}) < 2 or (host := best_host(state, job, sets)) is None:
        return ()
    return tuple(
        NeededMove(
            reference=volume_reference(state, one.node_id, one.names[-1]),
            data=data_names(state, job, one.named_volumes),
            source=state.name_of_node(one.node_id),
            target=host.name,
            tasks=tuple(sorted(task.name for task in tasks_of_set(state, one) if task.live)),
        )
        for one in sets
        if one.node_id != host.id
    )


def gathering_fix(state: ClusterState, spec: JobSpec) -> str:
    """Say how to bring the project's data to one host, or return "" if it is there."""
    if moves := needed_moves(state, spec):
        commands = " && ".join(f"cube volume move {one.reference} {one.target}" for one in moves)
        return f"to gather it, which restarts its services, run: {commands}"
    job = _as_submitted(state, spec)
    if len({one.node_id for one in joined_sets(state, job)}) < 2:
        return ""
    return f"make room for {listed(storing_groups(state, job), NAMES_SHOWN_MAX)} on one of them"


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return `path: message` warnings about the limits of `max_loss`, and its cost if changed."""
    if not spec.max_loss_ms:
        return []
    job = _as_submitted(state, spec)
    parts = distinct_parts(spec)
    lines = [line for part in parts for line in _about_part(state, job, part, spelling)]
    unsaved = unsaved_groups(state, spec)
    lines += ["; ".join(describe_unsaved(spec, name, spelling)) for name in unsaved]
    known = state.job_named(spec.name)
    if known is None or known.spec.max_loss_ms != spec.max_loss_ms:
        lines += _about_leases(job)
    after = with_spec(state, spec)
    sets = [found for found in joined_sets(state, job) if not protecting_jobs(after, found)]
    others = {other.name: other for found in sets for other in jobs_of_set(state, found)}
    lines += [
        f"job {name} shares a volume but has no max_loss, so the project needs a manual failover"
        for name, other in sorted(others.items())
        if name != spec.name and not other.spec.fails_over
    ]
    return [f"{spelling.path('max_loss')}: {line}" for line in lines]


def _about_leases(job: Job) -> Iterator[str]:
    groups = [group for name, group in job.spec.groups.items() if is_joined(job, name)]
    if not groups:
        return
    lease = exact_duration(min(with_project_lease(group).lost_after_ms for group in groups))
    dead, cut_off = map(exact_duration, project_loss_ms(job.spec))
    but = " other than PostgreSQL" * any(streamed_volume(job, name) for name in job.spec.groups)
    yield (
        f"to rule out two writers, services with data{but} stop after {lease} without a leader; they "
        f"lose at most {dead} if their host dies, and {cut_off} if it is cut off but still has visitors"
    )


def _about_part(state: ClusterState, job: Job, part: Part, spelling: Spelling) -> Iterator[str]:
    spec = job.spec
    declared = part.declared
    groups = listed(declared.groups, NAMES_SHOWN_MAX)
    copied = {name for group in declared.groups for name in copied_volumes(spec.groups[group])}
    if part.exemption is Exemption.OWN_OPTIONS and declared.requested and not declared.databases:
        path = spelling.volume(declared.requested[0], "").rstrip(".")
        yield (
            f"{groups} keeps its own options, so it is not copied with the rest of the project; to "
            f"include it, remove standby and max_loss from {path}"
        )
    has_data = bool(declared.volumes.keys() - copied) or any(
        record.target and record.group in declared.groups
        for record in state.volumes.get(job.id, {}).values()
    )
    if part.exemption is Exemption.PEERS and has_data and not declared.requested:
        is_single = not any(spec.groups[name].is_replicated for name in declared.groups)
        why = "it seems to be a member of a quorum" if is_single else "its replicas share no volume"
        named = [name for name in declared.volumes if not is_project_path(spelling, name)]
        if is_single and named:
            loss = f'"{exact_duration(spec.max_loss_ms)}"'
            keys = [spelling.pair(spelling.volume(name, "max_loss"), loss) for name in named]
            why += f"; if it is not, set {listed(keys, NAMES_SHOWN_MAX)}"
        yield f"does not cover {groups}, because {why}"
    if part.exemption:
        return
    if off := [name for name, options in declared.volumes.items() if options.standby_ms == 0]:
        name = written_name(spelling, off[0])
        yield f"also copies {name}, because all volumes of {groups} are copied together"
    found = (job.databases[name].volume for name in declared.groups if name in job.databases)
    database = next(found, part.database)
    problem = database_problem(spec, declared, database, partial(written_name, spelling))
    if database and problem and not declared.requested:
        why, remedy = problem
        yield (
            "PostgreSQL may lose commits like the project's other data, because a streaming standby "
            f"{why}; {remedy}"
        )
