"""Reject jobs and settings whose standby options the cluster cannot honour."""

from __future__ import annotations

from cube.data.standby_rules import (
    FAILOVER_NODES_MIN,
    groups_needing_lease,
    has_two_hosts,
    standby_sets,
    unmet_max_loss,
)
from cube.model.cluster import ClusterState, Job
from cube.model.job import JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Rejected, RejectReason
from cube.model.spelling import Spelling
from cube.model.units import exact_duration
from cube.statemachine.draft import Draft

_ONE_HOST = "needs a second host that runs Docker; add one with `cube host add`"


def job_refusal(
    draft: Draft, job: Job | None, spec: JobSpec, spelling: Spelling
) -> Rejected | None:
    """Return why `spec` cannot become the newest version of `job`, or None if it can.

    Only a new request for a standby needs a second host, so that the job can still be updated after
    that host is lost.
    """
    for name in sorted(groups_needing_lease(spec)):
        if not spec.groups[name].is_leased:
            path = spelling.group(name, "on_partition")
            problem = f'{path}: must be "stop", because a volume has max_loss'
            return Rejected(RejectReason.INVALID, problem)
    if unmet := unmet_max_loss(spec, draft.settings.volumes.standby_ms):
        name, interval_ms = unmet
        example = spelling.pair("standby", '"10s"')
        problem = (
            f"is below the standby's interval of {exact_duration(interval_ms)}; raise it, or "
            "shorten the standby interval"
            if interval_ms
            else f"needs a standby; add {example} to the volume, or set volume_standby for the cluster"
        )
        return Rejected(RejectReason.REFUSED, f"{spelling.volume(name, 'max_loss')}: {problem}")
    databases = _databases(spec) - (set() if job is None else _databases(job.spec))
    nodes = (
        sum(node.status is not NodeStatus.LEFT for node in draft.every_node()) if databases else 0
    )
    if databases and nodes < FAILOVER_NODES_MIN:
        return Rejected(
            RejectReason.REFUSED,
            f"{spelling.volume(min(databases), 'standby')}: postgres needs {FAILOVER_NODES_MIN} "
            f"nodes, so that a quorum survives the loss of one, but the cluster has {nodes}; "
            "add a host with `cube host add`",
        )
    added = _requested(spec) - (set() if job is None else _requested(job.spec))
    if added and not has_two_hosts(draft.every_node()):
        return Rejected(
            RejectReason.REFUSED, f"{spelling.volume(min(added), 'standby')}: {_ONE_HOST}"
        )
    return None


def setting_refusal(state: ClusterState, standby_ms: int) -> Rejected | None:
    """Return why `volume_standby` cannot become `standby_ms`, or None if it can."""
    current_ms = state.settings.volumes.standby_ms
    if standby_ms == current_ms:
        return None
    if not current_ms and not has_two_hosts(state.nodes.values()):
        return Rejected(RejectReason.REFUSED, f"volume_standby: {_ONE_HOST}")
    for job in sorted(state.jobs.values(), key=lambda job: job.name):
        if job.listed and (unmet := unmet_max_loss(job.spec, standby_ms)):
            name = unmet[0]
            max_loss = exact_duration(job.spec.volumes[name].max_loss_ms)
            return Rejected(
                RejectReason.REFUSED,
                f"volume_standby: volume {name} of job {job.name} has max_loss set, so it needs a "
                f"standby interval of {max_loss} or less; set standby on that volume first, or "
                "remove its max_loss",
            )
    return None


def _databases(spec: JobSpec) -> set[str]:
    return {name for name, options in spec.volumes.items() if options.is_postgres}


def _requested(spec: JobSpec) -> set[str]:
    return {name for declared in standby_sets(spec) for name in declared.requested}
