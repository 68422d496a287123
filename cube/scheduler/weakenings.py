"""Describe the protection that a change would take away, so that the user can be asked first.

Each sentence names what is lost, and how to avoid that.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import immutables
from msgspec.structs import replace

from cube.data.explain.standbys import describe_data
from cube.data.protection.set_plans import (
    has_spare_node,
    has_two_hosts,
    is_single_host,
    protection_of,
    replanned,
)
from cube.data.recovery.standby_backups import has_hourly_backups
from cube.data.recovery.volume_options import DEFAULT_OPTIONS, archives_wal, backup_options
from cube.data.specs.anonymous_volumes import keeps_volume_at
from cube.data.specs.databases import servers_of, stream_obstacle
from cube.data.specs.memory_stores import describe_unsaved, ignored_data, unsaved_groups
from cube.data.specs.plan import (
    Exemption,
    Part,
    asks_for_stream,
    is_joined_volume,
    own_max_loss_ms,
    parts_of,
    plan,
)
from cube.data.volumes.claims import NAMES_SHOWN_MAX, records_named
from cube.data.volumes.data_names import data_names
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_or_alone
from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import JobId, NodeId
from cube.model.job import FailoverMode, GroupSpec, JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.spelling import Spelling
from cube.model.storage.protected_sets import ProtectedSet
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import STREAM_REPLACE_AFTER_MS
from cube.model.storage.volumes import Volume, is_host_directory, volumes_of
from cube.model.units import exact_duration, listed
from cube.scheduler.filters import is_suitable_for
from cube.scheduler.move_targets import best_target, move_obstacles
from cube.scheduler.project_plans import describe_few_nodes, lack_of_hosts, with_spec

_ADD_HOST = "to avoid that, first add a host that can run its services"
_ONLY_COPY = (
    "its data is only on one host; run `cube cluster settings volume_repository=ADDRESS`, or add "
    "hosts with `cube host add`"
)
_NO_REPLAY = "could then be restored only to the times of its backups, instead of to any second"


class _Safeguards(NamedTuple):
    protection: ProtectedSet
    backup_ms: int
    archives_wal: bool
    is_hourly: bool


def of_deploy(
    state: ClusterState, spec: JobSpec, spelling: Spelling, *, is_rollback: bool = False
) -> list[str]:
    """Return what the job, or one whose volumes it mounts, would lose if `spec` were deployed."""
    job = state.job_named(spec.name)
    if job is not None and job.spec == spec:
        return []
    deployed = _as_deployed(state, spec)
    losses = of_guest(state, spec) or sorted(_of_joined_sets(state, deployed, spec))
    if job is not None:
        losses += _of_volumes(state, deployed, job, spelling, is_rollback=is_rollback)
        losses += ignored_data(state, job, spec)
    if job is not None and job.spec.has_max_loss and spec.has_max_loss:
        losses += _of_groups(state, job, spec, spelling)
    return list(dict.fromkeys(losses))


def of_guest(state: ClusterState, spec: JobSpec) -> list[str]:
    """Return the new reasons why `spec` could not follow the failover of another job's volume."""
    job = state.job_named(spec.name)
    accepted = set(_of_other_jobs(state, job.spec)) if job else set[str]()
    return [loss for loss in _of_other_jobs(state, spec) if loss not in accepted]


def _of_volumes(
    state: ClusterState, deployed: ClusterState, job: Job, spelling: Spelling, *, is_rollback: bool
) -> Iterator[str]:
    """Compare the protection of the volumes that both versions mount."""
    spec = deployed.jobs[job.id].spec
    records = [
        record
        for _, record in sorted(state.volumes.get(job.id, {}).items())
        if not record.is_for_all and _user(job.spec, record) and _user(spec, record)
    ]
    before = _safeguards(state, records)
    after = _safeguards(deployed, records)
    names_by_loss: dict[str, list[str]] = {}
    for record, old, new in zip(records, before, after, strict=True):
        losses = []
        effect = _effect_on_failover(record.name, old.protection, new.protection)
        if is_single_host(state):
            effect = _effect_on_backups(old, new)
        if effect:
            losses.append(f"{effect}; {_remedy(deployed, job, record, spelling)}")
        # A file that turns off a volume's own backups has answered the question.
        is_answered = not (is_rollback or spec.volumes.get(record.name, DEFAULT_OPTIONS).backup_ms)
        if old.backup_ms and not (new.backup_ms or is_answered):
            off = spelling.pair("backup", '"off"')
            losses.append(f"would no longer be backed up; to avoid that, deploy without {off}")
        if old.archives_wal and new.backup_ms and not (new.archives_wal or losses):
            losses.append(
                f"{_NO_REPLAY}; to avoid that, let its services mount no other volume, and the "
                "project's files only read-only (:ro)"
            )
        is_daily = new.backup_ms == DEFAULT_OPTIONS.backup_ms and not new.is_hourly
        if old.is_hourly and is_daily and not (new.archives_wal or losses):
            losses.append(
                "would be backed up daily instead of hourly; to avoid that, give the volume "
                + spelling.pair("backup", '"1h"')
            )
        for loss in losses:
            names_by_loss.setdefault(loss, []).append(record.name)
    for loss, names in names_by_loss.items():
        yield f"{data_names(state, job, names)} {loss}"


def _user(spec: JobSpec, record: Volume) -> str:
    """Return a group that mounts the volume, or ""."""
    if record.is_anonymous:
        group = spec.groups.get(record.group)
        return record.group if group and keeps_volume_at(group, record.target) else ""
    users = (name for name, group in spec.groups.items() if record.name in volumes_of(group))
    return next(users, "")


def _as_deployed(state: ClusterState, spec: JobSpec) -> ClusterState:
    """Return the state with the new spec, and with the volumes that it mounts beside existing data."""
    job = state.job_named(spec.name)
    job_id = job.id if job else JobId("")
    records = state.volumes.get(job_id, immutables.Map())
    for group_name, group in spec.groups.items():
        names = volumes_of(group)
        places = {
            (record.slot, record.node_id)
            for record in records.values()
            if record.group == group_name and (record.is_anonymous or record.name in names)
        }
        elsewhere = [(0, found.node_id) for name in names for found in records_named(state, name)]
        for (slot, node_id), name in itertools.product(places or elsewhere[:1], names):
            added = Volume(
                name=name,
                node_id=node_id,
                job_id=job_id,
                job=spec.name,
                group=group_name,
                slot=slot,
                created_at_ms=state.now_ms + 1,
                is_external=bool(spec.volumes.get(name, DEFAULT_OPTIONS).external),
            )
            records = records.set(added.key, records.get(added.key, added))
    return with_spec(replace(state, volumes=state.volumes.set(job_id, records)), spec)


def _safeguards(state: ClusterState, records: Sequence[Volume]) -> list[_Safeguards]:
    """Return the safeguards of each record's set."""
    has_repository = bool(state.settings.volumes.repository)
    known: dict[tuple[str, str], _Safeguards] = {}
    for record in records:
        if (record.node_id, record.name) not in known:
            volume_set = set_or_alone(state, record.node_id, record.name)
            found = _Safeguards(
                protection_of(state, volume_set),
                backup_options(state, volume_set).backup_ms if has_repository else 0,
                has_repository and archives_wal(state, volume_set),
                has_repository and has_hourly_backups(state, volume_set),
            )
            known |= {(record.node_id, name): found for name in volume_set.names}
    return [known[record.node_id, record.name] for record in records]


def _effect_on_failover(volume: str, old: ProtectedSet, new: ProtectedSet) -> str:
    if not old.standbys:
        return ""
    if not new.standbys:
        return "would no longer fail over if a host died"
    if old.is_automatic and not new.is_automatic:
        return "would no longer fail over without a command"
    if volume in new.streamed:
        return ""
    if volume in old.streamed:
        return f"could lose {exact_duration(new.max_loss_ms)} of commits, instead of none"
    if new.max_loss_ms > old.max_loss_ms:
        limit = exact_duration(old.max_loss_ms)
        return f"could lose {exact_duration(new.max_loss_ms)} of writes, instead of {limit}"
    return ""


def _effect_on_backups(old: _Safeguards, new: _Safeguards) -> str:
    """Say what a volume on a single host loses together with its `max_loss`."""
    if new.protection.members or not new.backup_ms:
        return ""
    if old.archives_wal:
        return _NO_REPLAY
    return "would be backed up daily instead of hourly" if old.is_hourly else ""


def _remedy(deployed: ClusterState, job: Job, record: Volume, spelling: Spelling) -> str:
    """Name the edit that would keep the volume's protection."""
    spec = deployed.jobs[job.id].spec
    if job.spec.max_loss_ms and not 0 < spec.max_loss_ms <= job.spec.max_loss_ms:
        limit = f'"{exact_duration(job.spec.max_loss_ms)}"'
        return f"to avoid that, keep {spelling.pair(spelling.path('max_loss'), limit)}"
    if spec.failover is FailoverMode.MANUAL and job.spec.failover is FailoverMode.AUTOMATIC:
        return f"to avoid that, remove {spelling.path('failover')}"
    if own_max_loss_ms(spec, record.name) != own_max_loss_ms(job.spec, record.name):
        return f"to avoid that, undo the change of {spelling.volume(record.name, 'max_loss')}"
    name = _user(spec, record)
    part = next(part for part in plan(spec) if name in part.groups)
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
    server = min(servers_of(spec, record.name), default=name)
    problem = stream_obstacle(spec, server, record.name)
    if problem and asks_for_stream(job, record.name):
        return f"a streaming standby {problem[0]}; to avoid that, {problem[1]}"
    for other in set_or_alone(deployed, record.node_id, record.name).records:
        if other.job != job.name and _user(spec, other) and not _user(job.spec, other):
            return (
                f"to avoid that, do not mount {other.name}, or protect {other.job} in the same way"
            )
    return "to avoid that, keep the volumes' mount points and max_loss as they are"


def _of_groups(state: ClusterState, job: Job, spec: JobSpec, spelling: Spelling) -> Iterator[str]:
    """Describe the groups that would newly keep the project from surviving the loss of a host."""
    accepted = unsaved_groups(state, job.spec)
    for name in unsaved_groups(state, spec):
        if name not in accepted:
            yield "; ".join(describe_unsaved(state, spec, name, spelling))
    obstacle = lack_of_hosts(state, spec, spelling)
    if obstacle and not lack_of_hosts(state, job.spec, spelling):
        yield "; ".join(obstacle)
    elif pinned := _pinned_groups(state, spec) - _pinned_groups(state, job.spec):
        yield _describe_pinned(min(pinned), spelling)


def _pinned_groups(state: ClusterState, spec: JobSpec) -> set[str]:
    if is_single_host(state):
        return set()
    protected = (name for name, part in parts_of(spec).items() if part.max_loss_ms)
    return {name for name in protected if not _has_two_hosts(state, [spec.groups[name]])}


def _describe_pinned(group: str, spelling: Spelling) -> str:
    disposable = spelling.setting("disposable", "true", group)
    return (
        f"{group} would stay down if its host died, because fewer than two hosts can run it; "
        f"remove its constraints, or if it keeps no data, set {disposable}"
    )


def _has_two_hosts(state: ClusterState, groups: Sequence[GroupSpec]) -> bool:
    nodes = state.nodes.values()
    return has_two_hosts(
        node for node in nodes if all(is_suitable_for(group, node, ()) for group in groups)
    )


def _of_joined_sets(state: ClusterState, deployed: ClusterState, spec: JobSpec) -> Iterator[str]:
    """Describe the other projects' volumes that would be less protected."""
    for old in set(state.storage.protected) - set(deployed.storage.protected):
        for record in set_or_alone(state, old.primary, old.members[0]).records:
            new = protection_of(deployed, set_or_alone(deployed, old.primary, record.name))
            effect = _effect_on_failover(record.name, old, new)
            if effect and record.job != spec.name and not record.is_external:
                yield (
                    f"volume {record.name} {effect}; to avoid that, give all projects that share "
                    "volumes with it the same max_loss and failover"
                )


def _of_other_jobs(state: ClusterState, spec: JobSpec) -> Iterator[str]:
    """Describe the groups that mount another project's volume, but could not follow its failover."""
    for part in plan(spec):
        sets = {
            record.name: set_or_alone(state, record.node_id, record.name)
            for name in part.volumes
            for record in records_named(state, name)
            if record.job != spec.name and not record.is_retired
        }
        for name, volume_set in sets.items():
            others = (job for job in jobs_of_set(state, volume_set) if job.name != spec.name)
            if not any(job.spec.has_max_loss for job in others):
                continue
            if why := _hindrance(state, spec, part, volume_set):
                yield f"volume {name} would no longer fail over, because {why}"
            is_archived = state.settings.volumes.repository and archives_wal(state, volume_set)
            if is_archived and len(part.volumes) > 1:
                yield f"volume {name} {_NO_REPLAY}; mount no other volume in {part.groups[0]}"


def _hindrance(state: ClusterState, spec: JobSpec, part: Part, volume_set: VolumeSet) -> str:
    """Say why these groups would end the set's automatic failover, and what to change."""
    if is_single_host(state) or not protection_of(state, volume_set).standbys:
        return ""
    guest = part.groups[0]
    for name in sorted(set(part.volumes) - set(volume_set.names)):
        has_unprotected_owner = any(
            record.job != spec.name and not state.jobs[record.job_id].spec.has_max_loss
            for record in records_named(state, name)
            if record.job_id in state.jobs
        )
        if is_host_directory(name) or has_unprotected_owner:
            return f"{guest} would tie it to {name}; mount the two in different services"
    groups = [spec.groups[name] for name in part.groups]
    if any(map(spec.is_everywhere, groups)):
        return f"{guest} would run on every node; give it a volume of its own"
    if not _has_two_hosts(state, groups):
        return f"fewer than two hosts can run {guest}; remove its constraints"
    return ""


def of_drain(state: ClusterState, node: Node) -> Iterator[str]:
    """Describe the data that could not fail over while the node is drained."""
    if node.drain_deadline_ms is not None or node.status is not NodeStatus.READY:
        return
    for standby, volume_set in _protected_sets(state):
        if node.id not in (standby.source, standby.target):
            continue
        data = describe_data(state, volume_set.names)
        loss = f"{data} could not fail over until you run cube node undrain {node.name}"
        if not _has_target(state, volume_set, standby.target):
            yield f"{loss}; {_ADD_HOST}"
        elif standby.stream:
            wait = exact_duration(STREAM_REPLACE_AFTER_MS)
            yield f"{loss}, or until another host has a standby, which Cube begins after {wait}"


def of_node_change(state: ClusterState, changed: Node) -> Iterator[str]:
    """Describe the data that no host could take over after a cordon, or a change of labels."""
    after = replace(state, nodes=state.nodes.set(changed.id, changed))
    for standby, volume_set in _protected_sets(state):
        if not move_obstacles(after, volume_set, after.nodes[standby.target], state.now_ms):
            continue
        if _has_target(state, volume_set) and not _has_target(after, volume_set):
            yield f"{describe_data(state, volume_set.names)} could not fail over; {_ADD_HOST}"


def of_removal(state: ClusterState, node: Node) -> Iterator[str]:
    """Describe the data on other nodes that would be less protected without this one."""
    after = replanned(state, replace(state, nodes=state.nodes.delete(node.id)))
    for standby, volume_set in _protected_sets(state):
        if standby.source == node.id:
            continue
        data = describe_data(state, volume_set.names)
        if standby.target == node.id and not _has_target(after, volume_set):
            yield f"{data} would have no standby; {_ADD_HOST}"
            continue
        old, new = protection_of(state, volume_set), protection_of(after, volume_set)
        if effect := _effect_on_failover(standby.volume, old, new):
            yield f"{data} {effect}; {_ADD_HOST}"


def of_settings(state: ClusterState) -> dict[str, str]:
    """Map each setting that protects data now to what would be lost if it were turned off."""
    sets = [set_or_alone(state, one.primary, one.members[0]) for one in state.storage.protected]
    streamed = [standby.volume for standby in state.storage.standbys if standby.stream]
    backed_up = [
        name for found in sets if backup_options(state, found).backup_ms for name in found.names
    ]
    losses = {}
    if streamed and state.settings.network.enabled:
        names = listed(sorted(streamed), NAMES_SHOWN_MAX)
        losses["network"] = f"{names} could no longer be streamed, and would not fail over"
    if backed_up and state.settings.volumes.makes_backups:
        loss = f"{listed(sorted(backed_up), NAMES_SHOWN_MAX)} would no longer be backed up"
        losses |= {"volume_repository": loss, "volume_backups": loss}
    return losses


def _protected_sets(state: ClusterState) -> Iterator[tuple[Standby, VolumeSet]]:
    """Yield each set that has a standby and still needs it, with its first standby."""
    for protected in state.storage.protected:
        if standby := state.storage.standbys_of(protected.primary, protected.members).leader:
            yield standby, set_or_alone(state, protected.primary, protected.members[0])


def _has_target(state: ClusterState, volume_set: VolumeSet, *excluded: NodeId) -> bool:
    return best_target(state, volume_set, state.now_ms, excluded=excluded) is not None


def lasting_gap(state: ClusterState, job: Job) -> str:
    """Say why a job with `max_loss` is unprotected although no standby has a fault, or return ""."""
    if unsaved := unsaved_groups(state, job.spec):
        return "; ".join(describe_unsaved(state, job.spec, unsaved[0], job.spelling))
    if is_single_host(state):
        is_off = not state.settings.volumes.repository
        return _ONLY_COPY if is_off else ""
    if job.spec.failover is FailoverMode.MANUAL:
        return ""
    if not has_spare_node(state.nodes):
        return describe_few_nodes(job.spelling)
    if pinned := _pinned_groups(state, job.spec):
        return _describe_pinned(min(pinned), job.spelling)
    records = [
        record
        for _, record in sorted(state.volumes.get(job.id, {}).items())
        if is_joined_volume(job, record)
    ]
    names = [
        record.name
        for record, (protection, *_) in zip(records, _safeguards(state, records), strict=True)
        if not protection.is_automatic or protection.max_loss_ms > job.spec.max_loss_ms
    ]
    if names:
        return (
            f"{data_names(state, job, names)} would not fail over within max_loss, because a service "
            "also mounts a host directory, or a less protected job's volume; cube volume ls lists "
            "the users"
        )
    return ""
