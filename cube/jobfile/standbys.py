"""Check a job's `max_loss` against its groups."""

from collections.abc import Mapping

from msgspec.structs import replace

from cube.data.specs.plan import MAX_LOSS_MS_MAX, Exemption, own_max_loss_ms, parts_of
from cube.model.job import TIME_ZONE_PATH, FailoverMode, GroupSpec, JobSpec, JobType, OnPartition
from cube.model.parsing.tree_reader import Errors, Table, join
from cube.model.spelling import COMPOSE_FILE
from cube.model.storage.volumes import plain_path, volumes_of, written_by
from cube.model.units import format_duration


def with_leases(job: JobSpec, tables: Mapping[str, Table], errors: Errors) -> JobSpec:
    """Return the job with a lease of its own for each protected group that sets `lost_after`.

    `tables` holds the table of each group. Errors are recorded in `errors`.
    """
    groups = dict(job.groups)
    for name, part in parts_of(job).items():
        if part.max_loss_ms and job.failover is FailoverMode.AUTOMATIC:
            groups[name] = _in_project(groups[name], tables[name])
    for name, table in tables.items():
        if table.has("lost_after") and not groups[name].is_leased and table.ok("on_partition"):
            stop = errors.spelling.setting("on_partition", '"stop"')
            table.error("lost_after", f"requires {stop}", "set on_partition, or remove lost_after")
    return replace(job, groups=groups)


def _in_project(group: GroupSpec, table: Table) -> GroupSpec:
    """Apply the explicit keys of a group whose data may fail over automatically."""
    if not table.has("on_partition"):
        return replace(group, on_partition=OnPartition.STOP) if table.has("lost_after") else group
    # Only compose files are checked: other input may come from render(), which writes the default.
    if table.spelling is COMPOSE_FILE and table.ok("on_partition") and not group.is_leased:
        table.error(
            "on_partition",
            "conflicts with max_loss, which must stop the services with data on an "
            "unreachable node before another node takes over",
            "remove it; services without data keep running anyway",
        )
    return group


def check_project(job: JobSpec, root: Table) -> None:
    """Record an error for everything that `max_loss` could not protect."""
    if job.failover is FailoverMode.MANUAL and not job.has_max_loss and root.ok("max_loss"):
        root.error("failover", "has no effect without max_loss", "set max_loss, or remove failover")
    if job.max_loss_ms > MAX_LOSS_MS_MAX:
        root.error("max_loss", f"must be at most {format_duration(MAX_LOSS_MS_MAX)}")
    if job.max_loss_ms and job.type is JobType.SYSTEM:
        root.error("max_loss", "has no effect, because everything runs on every node", "remove it")
        return
    if job.max_loss_ms and job.type is not JobType.SERVICE:
        root.error("max_loss", "applies only to service jobs", "set it for each volume instead")
        return
    for name, part in parts_of(job).items():
        group = job.groups[name]
        has_replicas = part.exemption is Exemption.PEERS and group.is_replicated
        is_covered = part.max_loss_ms or (job.max_loss_ms and has_replicas)
        if not is_covered or (tie := _tie_to_host(job, group)) is None:
            continue
        why, hint = tie
        path = "max_loss"
        if own := [volume for volume in part.volumes if own_max_loss_ms(job, volume)]:
            path = join(join("volumes", own[0]), "max_loss")
        elif not group.everywhere and len(part.groups) == 1:
            disposable = root.spelling.setting("disposable", "true")
            hint += f"; if {name} needs none of its data, give it {disposable}"
        root.errors.add(path, f"cannot protect {name}, which {why}", hint)


def _tie_to_host(job: JobSpec, group: GroupSpec) -> tuple[str, str] | None:
    """Return why another host could not take over from the group's tasks, with a hint."""
    if job.is_everywhere(group):
        return "runs on every node", "give it its own volumes and network, without max_loss"
    remote = {plain_path(mount.source) for mount in group.mounts if mount.is_network}
    for path in (*volumes_of(group), *written_by(group)):
        if path.startswith("/") and path not in remote and not TIME_ZONE_PATH.fullmatch(path):
            return (
                f"keeps {path} on its host",
                "copy the data into a named volume with `cube volume import` and mount that "
                "instead, or mount it read-only if every host has it",
            )
    if any(mount.source.endswith("/docker.sock") for mount in group.mounts):
        return "controls its host's containers through Docker's socket", "remove that mount"
    return None
