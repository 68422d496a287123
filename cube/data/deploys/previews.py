"""Take the protection out of a preview's spec. See cube.model.previews."""

from msgspec.structs import replace

from cube.model.job import STOP_TIMEOUT_MS, FailoverMode, JobSpec
from cube.model.security.app_names import PRIORITY_MAX


def as_preview(spec: JobSpec) -> JobSpec:
    """Return the spec without the standbys and priority that it has for production's sake.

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
    volumes = {name: replace(options, max_loss_ms=None) for name, options in spec.volumes.items()}
    priority = min(spec.priority, PRIORITY_MAX)
    return replace(
        spec,
        groups=groups,
        volumes=volumes,
        priority=priority,
        max_loss_ms=0,
        failover=FailoverMode.AUTOMATIC,
    )
