"""Declare and parse [volumes.NAME], the backup, move and standby options of a volume."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from cube.data.standby_rules import (
    FAILOVER_AFTER_MS_MAX,
    FAILOVER_AFTER_MS_MIN,
    INTERVAL_MS_MAX,
    MAX_LOSS_MS_MAX,
    POSTGRES_FAILOVER_AFTER_MS,
)
from cube.jobfile.section import Key, Section
from cube.jobfile.values import Boolean, Custom, Duration, Integer, Schema, Texts, nullable
from cube.model.job import ARGV_BYTES_MAX, ARGV_MAX, GroupSpec, MountType, VolumeOptions
from cube.model.parsing.tree_reader import Table, shown
from cube.model.storage.standbys import INTERVAL_MS_MIN
from cube.model.units import format_duration

VOLUME_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{1,127}")
VOLUMES_MAX = 256
OFF = "off"
POSTGRES = "postgres"
# All jobs share the repository and their node's time for backups, so no job may use up either.
BACKUP_MS_MIN = 15 * 60_000
PAUSE_MS_MAX = 10 * 60_000
_KEEP = {"daily": Integer(1, 366), "weekly": Integer(0, 260), "monthly": Integer(0, 120)}
_SYNONYMS = {
    "schedule": "backup",
    "interval": "backup",
    "retention": "keep",
    "command": "before",
    "replica": "standby",
    "rpo": "max_loss",
}
_LIMITS_MS = {
    "pause_max": PAUSE_MS_MAX,
    "standby": INTERVAL_MS_MAX,
    "max_loss": MAX_LOSS_MS_MAX,
    "failover_after": FAILOVER_AFTER_MS_MAX,
}


class _Interval(Duration):
    """A duration or "off". The model stores "off" as 0, and an unset value as None."""

    def read(self, table: Table, name: str, default: Any) -> Any:
        value = table.raw(name)
        # YAML 1.1 reads an unquoted `off` as false.
        return 0 if value == OFF or value is False else super().read(table, name, default)

    def render(self, value: Any) -> object:
        if value is None:
            return None
        return super().render(value) if value else OFF

    def literal(self, value: Any) -> object:
        return None if value is None else super().literal(value)

    def schema(self) -> Schema:
        schema = super().schema()
        types = ["boolean", "number", "string"]
        return schema | {"type": types, "pattern": f"^{OFF}$|{schema['pattern']}"}

    def describe(self) -> str:
        return f"{super().describe()}, or `{OFF}`"


class _Standby(_Interval):
    """An interval or "postgres", which the model stores as `is_postgres` and the shortest interval."""

    def read(self, table: Table, name: str, default: Any) -> Any:
        value = table.raw(name)
        if value == POSTGRES:
            return INTERVAL_MS_MIN
        if value is True or (isinstance(value, str) and value[:1].isalpha() and value != OFF):
            hint = f'use "{POSTGRES}", "{OFF}", or an interval such as "1m"'
            table.error(name, f"{shown(value)} is not accepted", hint)
            return default
        return super().read(table, name, default)

    def render(self, value: Any) -> object:
        if not isinstance(value, VolumeOptions):
            return super().render(value)
        return POSTGRES if value.is_postgres else super().render(value.standby_ms)

    def schema(self) -> Schema:
        schema = super().schema()
        return schema | {"pattern": f"^{POSTGRES}$|{schema['pattern']}"}

    def describe(self) -> str:
        return f"{super().describe()}, or `{POSTGRES}`"


def _keep_tree(options: VolumeOptions) -> dict[str, int]:
    return {
        "daily": options.keep_daily,
        "weekly": options.keep_weekly,
        "monthly": options.keep_monthly,
    }


VOLUME = Section(
    Key(
        "backup",
        field="backup_ms",
        type=_Interval(BACKUP_MS_MIN),
        help="The time between backups, once the cluster has a `volume_repository`.",
    ),
    Key(
        "keep",
        field="keep_daily",
        inline=True,
        type=Custom(
            json_schema={
                "type": "object",
                "properties": {name: nullable(type_.schema()) for name, type_ in _KEEP.items()},
                "additionalProperties": False,
            },
            to_tree=_keep_tree,
            description="table",
        ),
        default_varies=True,
        help="The number of days, weeks and months for which the first backup of each period is "
        "kept. A shorter retention applies only to new backups.",
    ),
    Key(
        "pause_max",
        field="pause_max_ms",
        type=Duration(1),
        help="The longest time that a backup or standby copy may freeze the tasks. If it needs "
        f"longer, it fails. At most {format_duration(PAUSE_MS_MAX)}.",
    ),
    Key(
        "before",
        type=Texts(
            ARGV_MAX,
            accepted='write the command as a list: ["redis-cli", "save"]',
            lines=True,
            bytes_max=ARGV_BYTES_MAX,
        ),
        nullable=True,
        help="A command that runs in a task that mounts the volume, before each backup. If it "
        "fails, the backup fails.",
        example='["redis-cli", "save"]',
    ),
    Key("move", type=Boolean(), help="`false` leaves the volume on a node that is being drained."),
    Key("external", type=Boolean(), help="`true` keeps the volume when the job is purged."),
    Key(
        "standby",
        field="standby_ms",
        inline=True,
        type=_Standby(INTERVAL_MS_MIN),
        help="The time between copies to another host, from which the volume can be failed over. "
        f"At most {format_duration(INTERVAL_MS_MAX)}. With `postgres`, PostgreSQL replicates "
        "every commit, and the volume fails over automatically without losing commits.",
        example='"1m"',
        default_note="the cluster's `volume_standby`",
    ),
    Key(
        "max_loss",
        field="max_loss_ms",
        type=Duration(INTERVAL_MS_MIN),
        nullable=True,
        help="Fail over automatically if the standby's copy is at most this far behind. The "
        "volume's tasks then stop when their node has no leader for `lost_after`. Must be between "
        f"the standby's interval and {format_duration(MAX_LOSS_MS_MAX)}.",
        example='"5m"',
    ),
    Key(
        "failover_after",
        field="failover_after_ms",
        type=Duration(POSTGRES_FAILOVER_AFTER_MS),
        applies=lambda options: options.is_automatic,
        help="How long the volume's node must be unreachable before an automatic failover. At "
        f"most {format_duration(FAILOVER_AFTER_MS_MAX)}, and with `max_loss` at least "
        f"{format_duration(FAILOVER_AFTER_MS_MIN)}. For `postgres`, the default is "
        f"{format_duration(POSTGRES_FAILOVER_AFTER_MS)}. The node must also be marked as down.",
        needs='max_loss = "5m"',
        needs_note="`max_loss` or a `postgres` standby",
    ),
    defaults=VolumeOptions(),
    intro="Options for the named volume `X`, which a group must mount. Changing them does not "
    "restart a task, unless its `on_partition` or `lost_after` changes as a result. Volumes that "
    "are copied together get the shortest intervals and the longest retention of any of them, so "
    "their backups or their standby stop only if all of them are `off`. They also fail over "
    "together, with the smallest `max_loss` and the longest `failover_after`, but only if every "
    "job that uses them sets `max_loss`, or their owner sets it for the whole job.",
)


def read_volumes(table: Table, groups: Mapping[str, GroupSpec]) -> dict[str, VolumeOptions]:
    """Parse the options of each volume. Volumes that have only default options are left out."""
    mounted = {
        mount.source
        for group in groups.values()
        for mount in group.mounts
        if mount.type is MountType.VOLUME
    }
    volumes = {}
    for name, tree in table.entries(VOLUMES_MAX, "volumes"):
        if name not in mounted:
            hint = (
                table.errors.name_hint(name, mounted)
                or "use the `source` of a volume mount as the name"
            )
            table.error(name, "no group mounts this volume", hint)
        elif (options := _options(table.inner(name, tree))) != VOLUME.defaults:
            volumes[name] = options
    return dict(sorted(volumes.items()))


def _options(table: Table) -> VolumeOptions:
    keep = table.table("keep")
    defaults = _keep_tree(VolumeOptions())
    counts = {
        f"keep_{name}": type_.read(keep, name, defaults[name]) for name, type_ in _KEEP.items()
    }
    keep.close()
    options = VolumeOptions(**VOLUME.read_all(table, keep=0) | counts)
    for key, limit_ms in _LIMITS_MS.items():
        if (VOLUME.keys[key].value_in(options) or 0) > limit_ms:
            table.error(key, f"must be at most {format_duration(limit_ms)}")
    if table.raw("standby") == POSTGRES:
        options = _for_postgres(table, options)
    elif options.failover_after_ms < FAILOVER_AFTER_MS_MIN:
        table.error("failover_after", f"must be at least {format_duration(FAILOVER_AFTER_MS_MIN)}")
    elif table.has("failover_after") and not table.has("max_loss"):
        hint = "without max_loss, Cube fails over only when you run cube volume failover"
        table.error("failover_after", "requires max_loss", hint)
    if options.before and not options.before[0]:
        table.error("before", "must start with a program name")
    table.close(_SYNONYMS)
    return options


def _for_postgres(table: Table, options: VolumeOptions) -> VolumeOptions:
    if options.max_loss_ms:
        standby = table.spelling.pair("standby", f'"{POSTGRES}"')
        problem = f"conflicts with {standby}, which never loses commits"
        table.error("max_loss", problem, "remove it")
    is_set = table.has("failover_after")
    after_ms = options.failover_after_ms if is_set else POSTGRES_FAILOVER_AFTER_MS
    return replace(options, is_postgres=True, failover_after_ms=after_ms, max_loss_ms=0)
