"""Decide which configuration changes an agent applies on SIGHUP and which need a restart."""

from collections.abc import Iterator, Sequence

import msgspec

from cube.config import Config
from cube.config.sections import key_of

APPLIED = frozenset(
    (
        "logs.level",
        "logs.format",
        "node.labels",
        "drivers.docker.allow",
        "drivers.process.allow",
        "drivers.process.users",
        "drivers.process.user",
        "gc.disk_free_min",
        "gc.failed_for",
        "gc.failed_size",
        "gc.image_disk_percent",
        "gc.image_unused_for",
    )
)
# These settings matter only when a node joins or creates a cluster, so a running node ignores them.
_JOIN_ONLY = (
    "auth.join_token",
    "auth.join_token_file",
    "cluster.join",
    "cluster.name",
    "cluster.bootstrap_expect",
    "cluster.secret_file",
)
# These settings apply only when a cluster is created. To change them later, use `cube cluster
# settings`.
_CREATION_ONLY = (
    "scheduler.policy",
    "scheduler.preemption",
    "scheduler.rebalance",
    "gc.finished_per_slot",
    "gc.finished_for",
    "gc.finished_beyond",
)
_KEY_ALIASES = dict.fromkeys(("bind.port_first", "bind.port_last"), "bind.port_range")


class Changes(msgspec.Struct, frozen=True):
    """The changed configuration keys, sorted and spelled as in the configuration file."""

    applied: tuple[str, ...] = ()
    need_restart: tuple[str, ...] = ()
    of_cluster: tuple[str, ...] = ()

    def sentences(self) -> Iterator[str]:
        if self.applied:
            yield f"applied {', '.join(self.applied)}"
        if self.need_restart:
            yield f"restart the agent to apply {', '.join(self.need_restart)}"
        if self.of_cluster:
            yield f"use `cube cluster settings` to change {', '.join(self.of_cluster)}"
        if self == Changes():
            yield "nothing has changed"


def changes(running: Config, loaded: Config) -> Changes:
    """Group the keys that differ between `running` and `loaded` by how they take effect."""
    old_values, new_values = _flatten(running), _flatten(loaded)
    changed = sorted(
        {_KEY_ALIASES.get(key, key) for key in old_values if old_values[key] != new_values[key]}
    )
    return Changes(
        tuple(key for key in changed if key in APPLIED),
        tuple(key for key in changed if key not in {*APPLIED, *_JOIN_ONLY, *_CREATION_ONLY}),
        tuple(key for key in changed if key in _CREATION_ONLY),
    )


def adopted(running: Config, loaded: Config) -> Config:
    """Return a copy of `running`, updated with the values in `loaded` that need no restart."""
    values = _flatten(loaded)
    for key in sorted(APPLIED):
        running = _replace_nested(running, key.split("."), values[key])
    return running


def _flatten(section: msgspec.Struct, prefix: str = "") -> dict[str, object]:
    """Return all settings, keyed by their dotted names in the configuration file.

    Flags that have no key in the file are omitted, because a reload cannot change them.
    """
    flat: dict[str, object] = {}
    for field in msgspec.structs.fields(section):
        value = getattr(section, field.name)
        key = prefix + key_of(field.name)
        if isinstance(value, msgspec.Struct):
            flat |= _flatten(value, f"{key}.")
        elif prefix:
            flat[key] = value
    return flat


def _replace_nested[S: msgspec.Struct](section: S, keys: Sequence[str], value: object) -> S:
    first, *others = keys
    name = next(
        field.name for field in msgspec.structs.fields(section) if key_of(field.name) == first
    )
    if others:
        value = _replace_nested(getattr(section, name), others, value)
    return msgspec.structs.replace(section, **{name: value})
