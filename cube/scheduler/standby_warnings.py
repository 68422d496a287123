"""Tell the user what a job's standby options will cost, and when they cannot take effect."""

from __future__ import annotations

from collections.abc import Iterator

from cube.data.guests import borrowed_volumes
from cube.data.leases import stopped_within_ms
from cube.data.standby_rules import DeclaredSet, has_two_hosts, standby_sets
from cube.data.volume_claims import NAMES_SHOWN_MAX, records_named
from cube.model.cluster import ClusterState
from cube.model.images.repository import pushed_platforms
from cube.model.job import GroupSpec, JobSpec
from cube.model.spelling import Spelling
from cube.model.units import exact_duration, listed
from cube.scheduler.filters import is_suitable_for


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return `path: message` lines about the job's `standby` and `max_loss` keys."""
    messages = []
    known = state.job_named(spec.name)
    told = _told(state, known.spec) if known else set[str]()
    for declared in standby_sets(spec):
        path = spelling.volume(declared.requested[0], "standby")
        messages += [f"{path}: {line}" for line in _about_standby(state, spec, declared)]
        if automatic := declared.automatic:
            strictest = min(automatic, key=lambda name: automatic[name].max_loss_ms)
            path = spelling.volume(strictest, "max_loss")
            lines = _about_loss(state, spec, declared)
            messages += [f"{path}: {line}" for line in lines if line not in told]
            messages += [
                f"{path}: job {other.name} has no max_loss, so its shared volume must be failed "
                "over manually"
                for other in _other_users(state, spec, declared)
                if not (other.max_loss_ms or _automatic_groups(other, declared))
            ]
    return messages


def _told(state: ClusterState, spec: JobSpec) -> set[str]:
    """Return the warnings about the volumes' `max_loss` that deploying this spec produced."""
    sets = (one for one in standby_sets(spec) if one.automatic)
    return {line for declared in sets for line in _about_loss(state, spec, declared)}


def _about_standby(state: ClusterState, spec: JobSpec, declared: DeclaredSet) -> Iterator[str]:
    needs = [
        (group, pushed_platforms(state.repositories, group.image))
        for group in (spec.groups[name] for name in declared.groups)
    ]
    suitable = (
        node
        for node in state.nodes.values()
        if all(is_suitable_for(group, node, platforms) for group, platforms in needs)
    )
    if not has_two_hosts(suitable):
        groups = listed(declared.groups, NAMES_SHOWN_MAX)
        yield f"no second host can run {groups}, so there is no standby yet"
    if borrowed := borrowed_volumes(state, spec.name, declared.volumes):
        yield f"volume {borrowed[0]} belongs to another application, which controls its standby"


def _about_loss(state: ClusterState, spec: JobSpec, declared: DeclaredSet) -> Iterator[str]:
    max_loss_ms = min(options.max_loss_ms for options in declared.automatic.values())
    groups = [spec.groups[name] for name in declared.groups]
    lost_after = exact_duration(min(group.lost_after_ms for group in groups))
    yield (
        f"tasks of {listed(declared.groups, NAMES_SHOWN_MAX)} stop if their node is unreachable or "
        f"the cluster has no leader for {lost_after} (lost_after)"
    )
    for other in _other_users(state, spec, declared):
        groups += _automatic_groups(other, declared)
    slowest = max(groups, key=stopped_within_ms)
    bound_ms = -(-(max_loss_ms + stopped_within_ms(slowest)) // 1000) * 1000  # rounded up
    terms = {
        "max_loss": max_loss_ms,
        "lost_after": slowest.lost_after_ms,
        "stop_timeout": slowest.stop_timeout_ms,
    }
    terms["margin"] = bound_ms - sum(terms.values())
    yield (
        f"an automatic failover of {listed(list(declared.volumes), NAMES_SHOWN_MAX)} loses at "
        f"most {exact_duration(bound_ms)} of writes "
        f"({' + '.join(f'{key} {exact_duration(ms)}' for key, ms in terms.items())})"
    )
    interval_ms = declared.interval_ms(state.settings.volumes.standby_ms)
    if interval_ms <= max_loss_ms < 2 * interval_ms:
        yield (
            f"with a copy every {exact_duration(interval_ms)}, one slow copy is enough to prevent an "
            f"automatic failover; allow at least {exact_duration(2 * interval_ms)}"
        )


def _automatic_groups(other: JobSpec, declared: DeclaredSet) -> list[GroupSpec]:
    """Return another job's groups that share the set's volumes and give them a `max_loss`."""
    return [
        other.groups[name]
        for one in standby_sets(other)
        if one.automatic and not one.volumes.keys().isdisjoint(declared.volumes)
        for name in one.groups
    ]


def _other_users(state: ClusterState, spec: JobSpec, declared: DeclaredSet) -> list[JobSpec]:
    """Return the other jobs that have a volume with the name of one in the set."""
    ids = {record.job_id for name in declared.volumes for record in records_named(state, name)}
    jobs = (state.jobs[id_] for id_ in sorted(ids) if id_ in state.jobs)
    return [job.spec for job in jobs if job.name != spec.name]
