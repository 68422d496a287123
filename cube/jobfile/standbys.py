"""Check a job's standby options against its groups, and add the leases that `max_loss` implies."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from cube.data.projects import Exemption, parts_of
from cube.data.standby_rules import MAX_LOSS_MS_MAX, DeclaredSet, database_problem, standby_sets
from cube.model.job import TIME_ZONE_PATH, GroupSpec, JobSpec, JobType, MountType, OnPartition
from cube.model.parsing.tree_reader import Errors, Table, join
from cube.model.spelling import COMPOSE_FILE
from cube.model.storage.standbys import INTERVAL_MS_MIN
from cube.model.storage.volumes import plain_path, volumes_of, written_by
from cube.model.units import exact_duration, format_duration

# The range of the default lease. A shorter one would stop the database during a slow election, and
# a longer one would add too much to the loss.
LOST_AFTER_MS_LOW = 10_000
LOST_AFTER_MS_HIGH = 30_000


def with_leases(job: JobSpec, tables: Mapping[str, Table], errors: Errors) -> JobSpec:
    """Return the job with a lease for each group in a set that has `max_loss`.

    `tables` holds the table of each group. Errors are recorded in `errors`.
    """
    groups = dict(job.groups)
    for declared in standby_sets(job):
        _check_coverage(job, declared, errors)
        _check_interval(declared, errors)
        if declared.databases and (why := database_problem(job, declared, declared.databases[0])):
            errors.add(_path(declared.databases[0], "standby"), *why)
        for name in declared.groups if declared.automatic else ():
            groups[name] = _leased(groups[name], tables[name], declared)
    for name, part in parts_of(job).items():
        if not part.exemption:
            groups[name] = _in_project(groups[name], tables[name])
    for name, table in tables.items():
        if table.has("lost_after") and not groups[name].is_leased and table.ok("on_partition"):
            stop = errors.spelling.setting("on_partition", '"stop"')
            table.error("lost_after", f"requires {stop}", "set on_partition, or remove lost_after")
    return replace(job, groups=groups)


def _in_project(group: GroupSpec, table: Table) -> GroupSpec:
    """Apply the explicit keys of a group that the job's own `max_loss` covers."""
    if not table.has("on_partition"):
        return replace(group, on_partition=OnPartition.STOP) if table.has("lost_after") else group
    # Only compose files are checked: other input may come from render(), which writes the default.
    if table.spelling is COMPOSE_FILE and table.ok("on_partition") and not group.is_leased:
        table.error(
            "on_partition",
            "conflicts with the project's max_loss, which must stop the services with data on an "
            "unreachable node before another node takes over",
            "remove it; services without data keep running anyway",
        )
    return group


def _leased(group: GroupSpec, table: Table, declared: DeclaredSet) -> GroupSpec:
    if table.has("on_partition") and table.ok("on_partition") and not group.is_leased:
        table.error(
            "on_partition",
            f'conflicts with max_loss of volume {min(declared.automatic)}, which requires "stop": '
            "a task that keeps running on an unreachable node could keep writing to the volume",
            "remove it",
        )
    if not table.has("lost_after"):
        after_ms = max(options.failover_after_ms for options in declared.automatic.values())
        lost_after_ms = max(LOST_AFTER_MS_LOW, after_ms - group.stop_timeout_ms)
        group = replace(group, lost_after_ms=min(lost_after_ms, LOST_AFTER_MS_HIGH))
    return replace(group, on_partition=OnPartition.STOP)


def _check_coverage(job: JobSpec, declared: DeclaredSet, errors: Errors) -> None:
    """Record an error if another node could not take over the whole set."""
    name = declared.requested[0]
    path = _path(name, "standby" if declared.volumes[name].standby_ms else "max_loss")
    for group_name in declared.groups:
        group = job.groups[group_name]
        if job.is_everywhere(group):
            problem = (
                f"cannot protect group {group_name}, which has a task and a volume on every node"
            )
            errors.add(path, problem, "remove it")
        for mount in group.mounts:
            if mount.is_sticky and mount.type is not MountType.VOLUME:
                problem = (
                    f"cannot protect {mount.source}, which group {group_name} stores on its host"
                )
                hint = "copy it into a named volume with `cube volume import`, and mount that"
                errors.add(path, problem, hint)


def check_project(job: JobSpec, root: Table) -> None:
    """Record an error for everything that the job's own `max_loss` could not protect."""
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
        is_replicated = part.exemption is Exemption.PEERS and group.is_replicated
        if (is_replicated or not part.exemption) and (tie := _tie_to_host(job, group)):
            hint = tie[1]
            if not group.everywhere and len(part.declared.groups) == 1:
                disposable = root.spelling.setting("disposable", "true")
                hint += f"; if {name} needs none of its data, give it {disposable}"
            root.error("max_loss", f"cannot protect {name}, which {tie[0]}", hint)


def _tie_to_host(job: JobSpec, group: GroupSpec) -> tuple[str, str] | None:
    """Return why another host could not take over from the group's tasks, with a hint."""
    if job.is_everywhere(group):
        return "runs on every node, but shares a volume or network", "give it a volume of its own"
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


def _check_interval(declared: DeclaredSet, errors: Errors) -> None:
    """Record an error for each `max_loss` that no `volume_standby` setting could satisfy."""
    interval_ms = declared.interval_ms(INTERVAL_MS_MIN)
    for name, options in declared.automatic.items():
        if options.standby_ms == 0:
            off = errors.spelling.pair("standby", '"off"')
            errors.add(_path(name, "max_loss"), f"conflicts with {off}", "remove one of them")
        elif options.max_loss_ms < (own_ms := options.standby_ms or interval_ms):
            problem = f"must be at least the standby's interval, {exact_duration(own_ms)}"
            errors.add(
                _path(name, "max_loss"),
                problem,
                "increase max_loss, or shorten the standby interval",
            )


def _path(volume: str, key: str) -> str:
    return join(join("volumes", volume), key)
