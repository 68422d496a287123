"""Take the protection out of a preview's spec. See cube.model.previews."""

from __future__ import annotations

from msgspec.structs import replace

from cube.data.standby_rules import groups_needing_lease
from cube.model.job import STOP_TIMEOUT_MS, GroupSpec, JobSpec, OnPartition, VolumeOptions
from cube.model.security.app_names import PRIORITY_MAX


def as_preview(spec: JobSpec) -> JobSpec:
    """Return the spec without the standbys, leases and priority that it has for production's sake.

    Its tasks also stop promptly, because production may be waiting for their room.
    """
    groups = {
        name: replace(
            group,
            stop_timeout_ms=min(group.stop_timeout_ms, STOP_TIMEOUT_MS),
            shutdown_delay_ms=min(group.shutdown_delay_ms, STOP_TIMEOUT_MS),
        )
        for name, group in spec.groups.items()
    }
    for name in groups_needing_lease(spec):
        if not groups[name].at_most_one:
            lost_after_ms = GroupSpec().lost_after_ms
            groups[name] = replace(
                groups[name], on_partition=OnPartition.KEEP, lost_after_ms=lost_after_ms
            )
    volumes = {
        name: replace(
            options,
            standby_ms=0,
            max_loss_ms=0,
            is_postgres=False,
            failover_after_ms=VolumeOptions().failover_after_ms,
        )
        for name, options in spec.volumes.items()
    }
    priority = min(spec.priority, PRIORITY_MAX)
    return replace(spec, groups=groups, volumes=volumes, priority=priority, max_loss_ms=0)
