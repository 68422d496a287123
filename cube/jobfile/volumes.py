"""Declare and parse [volumes.NAME], the backup, move and standby options of a volume."""

import re
from collections.abc import Mapping
from typing import Any

from cube.data.specs.plan import MAX_LOSS_MS_MAX, MAX_LOSS_MS_MIN
from cube.jobfile.section import Key, Section
from cube.jobfile.values import Boolean, Custom, Duration, Integer, Schema, Texts, nullable
from cube.model.job import ARGV_BYTES_MAX, ARGV_MAX, GroupSpec, MountType, VolumeOptions
from cube.model.parsing.tree_reader import Table
from cube.model.units import format_duration

VOLUME_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{1,127}")
VOLUMES_MAX = 256
OFF = "off"
# All jobs share the repository and their node's time for backups, so no job may use up either.
BACKUP_MS_MIN = 15 * 60_000
PAUSE_MS_MAX = 10 * 60_000
_KEEP = {"daily": Integer(1, 366), "weekly": Integer(0, 260), "monthly": Integer(0, 120)}
_SYNONYMS = {
    "schedule": "backup",
    "interval": "backup",
    "retention": "keep",
    "command": "before",
    "replica": "max_loss",
    "rpo": "max_loss",
}
_LIMITS_MS = {"pause_max": PAUSE_MS_MAX, "max_loss": MAX_LOSS_MS_MAX}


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
        is_unset=lambda options: not options.has_backup_interval,
        example='"24h"',
        default_note="a day, or an hour for files that have a standby",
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
        is_unset=lambda options: not options.has_pause_max,
        example='"30s"',
        default_note="30 seconds",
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
    Key(
        "external",
        type=Boolean(),
        help="`true` uses the volume even if another job owns it, and keeps it when the job is purged.",
    ),
    Key(
        "max_loss",
        field="max_loss_ms",
        type=_Interval(MAX_LOSS_MS_MIN),
        help="Overrides the job's `max_loss`. With a larger value, the volume is copied and fails "
        "over apart from the job's other data. With `off`, it has no standby. At most "
        f"{format_duration(MAX_LOSS_MS_MAX)}.",
        example='"1h"',
        default_note="the job's `max_loss`",
    ),
    defaults=VolumeOptions(),
    intro="Options for the named volume `X`, which a group must mount. Changing them does not "
    "restart a task. Volumes that are copied together get the shortest interval, the longest "
    "retention and the smallest `max_loss` of any of them, so their backups or their standby stop "
    "only if all of them are `off`.",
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
    fields = VOLUME.read_all(table, keep=0) | counts

    def repeats_default(key: str) -> bool:
        return table.raw(key) is not None and fields[VOLUME.keys[key].field] == VOLUME.default(key)

    options = VolumeOptions(
        **fields,
        is_backup_explicit=repeats_default("backup"),
        is_pause_max_explicit=repeats_default("pause_max"),
    )
    for key, limit_ms in _LIMITS_MS.items():
        if (VOLUME.keys[key].value_in(options) or 0) > limit_ms:
            table.error(key, f"must be at most {format_duration(limit_ms)}")
    _reject_old_keys(table)
    if options.before and not options.before[0]:
        table.error("before", "must start with a program name")
    table.close(_SYNONYMS)
    return options


def _reject_old_keys(table: Table) -> None:
    spelling = table.spelling
    if table.raw("failover_after") is not None:
        table.error("failover_after", "is no longer an option", "remove it; Cube chooses the wait")
    if (standby := table.raw("standby")) is None:
        return
    hint = "write " + spelling.pair("max_loss", '"off"' if standby in (OFF, False) else '"1m"')
    if table.has("max_loss"):
        hint = "remove it; Cube chooses the interval"
    elif standby == "postgres":
        hint += "; Cube recognises PostgreSQL, which loses no commit"
    elif standby not in (OFF, False):
        manual = spelling.pair(spelling.path("failover"), '"manual"')
        hint += f"; to fail over only on request, also set {manual} at the top of the file"
    table.error("standby", "has been replaced by max_loss", hint)
