"""Describe the protection that a change would take away, so that the user can be asked first.

Each sentence names what is lost, and how to avoid that.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from cube.data.data_names import data_names
from cube.data.explain.standbys import describe_data
from cube.data.memory_stores import describe_unsaved, unsaved_groups
from cube.data.projects import Exemption, is_joined_volume, parts_of, streamed_volume
from cube.data.standby_rules import (
    FAILOVER_NODES_MIN,
    DeclaredSet,
    database_problem,
    declared_sets,
    has_two_hosts,
)
from cube.data.volume_claims import records_named
from cube.data.volume_options import DEFAULT_OPTIONS, options_of_set
from cube.data.volume_sets import VolumeSet, jobs_of_set, set_or_alone
from cube.model.cluster import ClusterState, Job, Node
from cube.model.job import JobSpec, VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.spelling import Spelling
from cube.model.storage.anonymous import keeps_volume_at
from cube.model.storage.streams import STREAM_REPLACE_AFTER_MS
from cube.model.storage.volumes import Volume, volumes_of
from cube.model.storage.written_names import written_name
from cube.model.units import exact_duration
from cube.scheduler.filters import is_suitable_for
from cube.scheduler.move_targets import move_obstacles
from cube.scheduler.project_plans import lack_of_hosts, with_spec


def of_deploy(
    state: ClusterState, spec: JobSpec, spelling: Spelling, *, is_rollback: bool = False
) -> list[str]:
    """Return what the job, or one whose volumes it mounts, would lose if `spec` were deployed."""
    job = state.job_named(spec.name)
    if job is not None and job.spec == spec:
        return []
    accepted = set(_of_other_jobs(state, job.spec)) if job else set[str]()
    losses = [loss for loss in _of_other_jobs(state, spec) if loss not in accepted]
    if job is not None:
        losses += _of_volumes(state, job, spec, spelling, is_rollback=is_rollback)
    if job is not None and job.spec.max_loss_ms and spec.max_loss_ms:
        losses += _of_groups(state, job, spec, spelling)
    return list(dict.fromkeys(losses))


def _of_volumes(
    state: ClusterState, job: Job, spec: JobSpec, spelling: Spelling, *, is_rollback: bool
) -> Iterator[str]:
    """Compare the options of the volumes that both versions mount."""
    records = [
        record
        for _, record in sorted(state.volumes.get(job.id, {}).items())
        if not record.is_for_all and _user(job.spec, record) and _user(spec, record)
    ]
    before = _options_of(state, records)
    after = _options_of(with_spec(state, spec), records)
    names_by_loss: dict[str, list[str]] = {}
    for record, old, new in zip(records, before, after, strict=True):
        losses = []
        if job.spec.max_loss_ms and (effect := _effect_on_failover(old, new)):
            losses.append(f"{effect}; {_remedy(job, spec, record, spelling)}")
        # A file that turns off a volume's own backups has answered the question.
        is_answered = not (is_rollback or spec.volumes.get(record.name, DEFAULT_OPTIONS).backup_ms)
        is_backed_up = old.backup_ms and state.settings.volumes.repository
        if is_backed_up and not (new.backup_ms or is_answered):
            off = spelling.pair("backup", '"off"')
            losses.append(f"would no longer be backed up; to avoid that, deploy without {off}")
        for loss in losses:
            names_by_loss.setdefault(loss, []).append(record.name)
    for loss, names in names_by_loss.items():
        yield f"{data_names(state, job, names)} {loss}"


def _user(spec: JobSpec, record: Volume) -> str:
    """Return a group that mounts the volume, or ""."""
    if record.target:
        group = spec.groups.get(record.group)
        return record.group if group and keeps_volume_at(group, record.target) else ""
    users = (name for name, group in spec.groups.items() if record.name in volumes_of(group))
    return next(users, "")


def _options_of(state: ClusterState, records: Sequence[Volume]) -> list[VolumeOptions]:
    """Return the options of each record's set."""
    known: dict[tuple[str, str], VolumeOptions] = {}
    for record in records:
        if (record.node_id, record.name) not in known:
            volume_set = set_or_alone(state, record.node_id, record.name)
            options = options_of_set(state, volume_set)
            known |= {(record.node_id, name): options for name in volume_set.names}
    return [known[record.node_id, record.name] for record in records]


def _effect_on_failover(old: VolumeOptions, new: VolumeOptions) -> str:
    if not old.is_automatic or new.is_postgres:
        return ""
    if not new.is_automatic:
        return "would no longer fail over if a host died"
    if old.is_postgres:
        return f"could lose {exact_duration(new.max_loss_ms)} of commits, instead of none"
    if new.max_loss_ms > old.max_loss_ms:
        limit = exact_duration(old.max_loss_ms)
        return f"could lose {exact_duration(new.max_loss_ms)} of writes, instead of {limit}"
    return ""


def _remedy(job: Job, spec: JobSpec, record: Volume, spelling: Spelling) -> str:
    """Name the edit that would keep the volume's protection."""
    if not 0 < spec.max_loss_ms <= job.spec.max_loss_ms:
        limit = f'"{exact_duration(job.spec.max_loss_ms)}"'
        return f"to avoid that, keep {spelling.pair(spelling.path('max_loss'), limit)}"
    name = _user(spec, record)
    part = parts_of(spec)[name]
    match part.exemption:
        case Exemption.DISPOSABLE:
            return f"to avoid that, remove {spelling.group(name, 'disposable')}"
        case Exemption.EVERYWHERE:
            return f"to avoid that, remove {spelling.everywhere} from {name}"
        case Exemption.PEERS:
            return (
                f"{name} would count as a member of a quorum; if it is not, give it a volume that "
                "has a max_loss of its own"
            )
        case Exemption.OWN_OPTIONS | None:
            pass
    problem = database_problem(spec, part.declared, record.name, partial(written_name, spelling))
    if problem and streamed_volume(job, record.group):
        return f"a streaming standby {problem[0]}; to avoid that, {problem[1]}"
    return "to avoid that, keep the volumes' mount points, standby and max_loss as they are"


def _of_groups(state: ClusterState, job: Job, spec: JobSpec, spelling: Spelling) -> Iterator[str]:
    """Describe the groups that would newly keep the project from surviving the loss of a host."""
    accepted = unsaved_groups(state, job.spec)
    for name in unsaved_groups(state, spec):
        if name not in accepted:
            yield "; ".join(describe_unsaved(spec, name, spelling))
    obstacle = lack_of_hosts(state, spec, spelling)
    if obstacle and not lack_of_hosts(state, job.spec, spelling):
        yield "; ".join(obstacle)


def _of_other_jobs(state: ClusterState, spec: JobSpec) -> Iterator[str]:
    """Describe the groups that mount another project's volume, but could not follow its failover."""
    for declared in declared_sets(spec):
        sets = {
            record.name: set_or_alone(state, record.node_id, record.name)
            for name in declared.volumes
            for record in records_named(state, name)
            if record.job != spec.name and not record.is_retired
        }
        for name, volume_set in sets.items():
            others = (job for job in jobs_of_set(state, volume_set) if job.name != spec.name)
            if not any(job.spec.max_loss_ms for job in others):
                continue
            if why := _hindrance(state, spec, declared, volume_set):
                yield f"volume {name} would no longer fail over, because {why}"


def _hindrance(
    state: ClusterState, spec: JobSpec, declared: DeclaredSet, volume_set: VolumeSet
) -> str:
    """Say why these groups would end the set's automatic failover, and what to change."""
    options = options_of_set(state, volume_set)
    if not options.is_automatic:
        return ""
    guest = declared.groups[0]
    for name in sorted(declared.volumes.keys() - set(volume_set.names)):
        has_unprotected_owner = any(
            record.job != spec.name and not state.jobs[record.job_id].spec.max_loss_ms
            for record in records_named(state, name)
            if record.job_id in state.jobs
        )
        if options.is_postgres or name.startswith("/") or has_unprotected_owner:
            return f"{guest} would tie it to {name}; mount the two in different services"
    groups = [spec.groups[name] for name in declared.groups]
    if any(map(spec.is_everywhere, groups)):
        return f"{guest} would run on every node; give it a volume of its own"
    suitable = (
        node
        for node in state.nodes.values()
        if all(is_suitable_for(group, node, ()) for group in groups)
    )
    if not has_two_hosts(suitable):
        return f"fewer than two hosts can run {guest}; remove its constraints"
    return ""


def of_drain(state: ClusterState, node: Node) -> Iterator[str]:
    """Describe the projects' data that could not fail over while the node is drained."""
    if node.drain_deadline_ms is not None or node.status is not NodeStatus.READY:
        return
    undrain = f"until you run cube node undrain {node.name}"
    for standby in state.storage.standbys:
        if node.id not in (standby.source, standby.target):
            continue
        volume_set = set_or_alone(state, standby.source, standby.names[0])
        has_line = any(job.spec.max_loss_ms for job in jobs_of_set(state, volume_set))
        if not (has_line and options_of_set(state, volume_set).is_automatic):
            continue
        has_third_host = any(
            not move_obstacles(state, volume_set, other, state.now_ms)
            for other in state.nodes.values()
            if other.id not in (standby.source, standby.target)
        )
        loss = f"{describe_data(state, volume_set.names)} could not fail over {undrain}"
        if not has_third_host:
            yield f"{loss}; to avoid that, first add a host that can run its services"
        elif standby.stream:
            wait = exact_duration(STREAM_REPLACE_AFTER_MS)
            yield f"{loss}, or until another host has a standby, which Cube begins after {wait}"


def lasting_gap(state: ClusterState, job: Job) -> str:
    """Say why a job with `max_loss` is unprotected although no standby has a fault, or return ""."""
    if unsaved := unsaved_groups(state, job.spec):
        return "; ".join(describe_unsaved(job.spec, unsaved[0], job.spelling))
    count = sum(node.status is not NodeStatus.LEFT for node in state.nodes.values())
    if count < FAILOVER_NODES_MIN:
        return (
            f"a failover needs {FAILOVER_NODES_MIN} nodes, but the cluster has {count}; add a host "
            "with `cube host add`"
        )
    records = [
        record
        for _, record in sorted(state.volumes.get(job.id, {}).items())
        if is_joined_volume(job, record)
    ]
    options = zip(records, _options_of(state, records), strict=True)
    if names := [record.name for record, found in options if not found.is_automatic]:
        return (
            f"{data_names(state, job, names)} would not fail over, because a service also mounts "
            "a host directory, or a volume of a job without max_loss; cube volume ls lists the users"
        )
    return ""
