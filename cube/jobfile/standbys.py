"""Check a job's standby options against its groups, and add the leases that `max_loss` implies."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from cube.model.job import DriverName, GroupSpec, JobSpec, JobType, MountType, OnPartition
from cube.model.parsing.tree_reader import Errors, Table, join
from cube.model.standby_rules import DeclaredSet, standby_sets
from cube.model.storage.standbys import INTERVAL_MS_MIN
from cube.model.units import exact_duration

# The range of the default lease. A shorter one would stop the database during a slow election, and
# a longer one would add too much to the loss.
LOST_AFTER_MS_LOW = 10_000
LOST_AFTER_MS_HIGH = 30_000
# The server is asked for its settings too. This only lets `cube run` refuse the obvious cases.
_UNSAFE_OPTION = re.compile(
    r"\b(?:(?:fsync|synchronous[_-]commit)=(?:off|false|no|0|local|remote_write)\b"
    r"|wal[_-]level=minimal|synchronous[_-]standby[_-]names)",
    re.IGNORECASE,
)


def with_leases(job: JobSpec, tables: Mapping[str, Table], errors: Errors) -> JobSpec:
    """Return the job with a lease for each group in a set that has `max_loss`.

    `tables` holds the table of each group. Errors are recorded in `errors`.
    """
    groups = dict(job.groups)
    for declared in standby_sets(job):
        _check_coverage(job, declared, errors)
        _check_interval(declared, errors)
        for problem, hint in _database_problems(job, declared) if declared.databases else ():
            errors.add(_path(declared.databases[0], "standby"), problem, hint)
        for name in declared.groups if declared.automatic else ():
            groups[name] = _leased(groups[name], tables[name], declared)
    for name, table in tables.items():
        if table.has("lost_after") and not groups[name].is_leased and table.ok("on_partition"):
            stop = errors.spelling.setting("on_partition", '"stop"')
            table.error("lost_after", f"requires {stop}", "set on_partition, or remove lost_after")
    return replace(job, groups=groups)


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
                errors.add(path, problem, "use a named volume instead")


def _database_problems(job: JobSpec, declared: DeclaredSet) -> Iterator[tuple[str, str]]:
    """Yield each reason why PostgreSQL could not replicate the set, with a hint."""
    name = declared.groups[0]
    group = job.groups[declared.groups[0]]
    if len(declared.groups) > 1:
        others = ", ".join(declared.groups)
        yield (
            f"supports only one group, but {others} share volumes or a network",
            "give each group its own volumes and network",
        )
    elif others := ", ".join(one for one in declared.volumes if one != declared.databases[0]):
        hint = "mount the project's files read-only, and keep other data in another service"
        yield f"would not copy {others}, which group {name} also writes to", hint
    elif job.type is not JobType.SERVICE or group.one_shot or group.driver != DriverName.DOCKER:
        yield (
            f"requires {name} to be a service that runs in a container",
            "set standby to an interval instead",
        )
    elif group.docker.network_mode:
        yield f"cannot reach group {name}, which sets network_mode", "remove network_mode"
    elif unsafe := _UNSAFE_OPTION.search(" ".join(group.command)):
        yield (
            f"cannot guarantee that no commit is lost with {unsafe[0]}",
            f"remove it from the command of {name}",
        )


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
