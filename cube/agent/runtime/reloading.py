"""What of its configuration an agent takes over while it runs (SIGHUP), and what waits for a restart."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeVar

import msgspec

from cube.config import Config
from cube.config.sections import key_of

S = TypeVar("S", bound=msgspec.Struct)

APPLIED = frozenset(
    (
        "logs.level", "logs.format", "node.labels",
        "drivers.docker.allow", "drivers.process.allow", "drivers.process.users",
        "drivers.process.user",
        "gc.disk_free_min", "gc.image_disk_percent", "gc.image_unused_for",
    )
)  # fmt: skip
# They count when a node joins, or makes its cluster: a running one has no use for them.
_FIRST = (
    "auth.join_token", "auth.join_token_file", "cluster.join", "cluster.name",
    "cluster.bootstrap_expect", "cluster.secret_file",
)  # fmt: skip
# Likewise; of a cluster that is there, `cube cluster settings` changes them.
_FOUNDING = (
    "scheduler.policy", "scheduler.preemption", "scheduler.rebalance", "gc.finished_per_slot",
    "gc.finished_for", "gc.finished_beyond",
)  # fmt: skip
_SPELLED = dict.fromkeys(("bind.port_first", "bind.port_last"), "bind.port_range")


class Changes(msgspec.Struct, frozen=True):
    """Keys as the file has them, sorted."""

    applied: tuple[str, ...] = ()
    need_restart: tuple[str, ...] = ()
    of_cluster: tuple[str, ...] = ()

    def sentences(self) -> Iterator[str]:
        if self.applied:
            yield f"applied {', '.join(self.applied)}"
        if self.need_restart:
            yield f"restart the agent to apply {', '.join(self.need_restart)}"
        if self.of_cluster:
            yield f"`cube cluster settings` changes {', '.join(self.of_cluster)}"
        if self == Changes():
            yield "nothing has changed"


def changes(running: Config, said: Config) -> Changes:
    """What adopted() takes of `said`, and what it leaves."""
    now, then = _flat(running), _flat(said)
    changed = sorted({_SPELLED.get(key, key) for key in now if now[key] != then[key]})
    return Changes(
        tuple(key for key in changed if key in APPLIED),
        tuple(key for key in changed if key not in {*APPLIED, *_FIRST, *_FOUNDING}),
        tuple(key for key in changed if key in _FOUNDING),
    )


def adopted(running: Config, said: Config) -> Config:
    """`running`, with those values of `said` that need no restart."""
    values = _flat(said)
    for key in sorted(APPLIED):
        running = _with(running, key.split("."), values[key])
    return running


def _flat(section: msgspec.Struct, above: str = "") -> dict[str, object]:
    """Every value by its key in the file. Flags that have none there do not change."""
    found: dict[str, object] = {}
    for field in msgspec.structs.fields(section):
        value, key = getattr(section, field.name), above + key_of(field.name)
        if isinstance(value, msgspec.Struct):
            found |= _flat(value, f"{key}.")
        elif above:
            found[key] = value
    return found


def _with(section: S, keys: Sequence[str], value: object) -> S:
    first, *others = keys
    name = next(one.name for one in msgspec.structs.fields(section) if key_of(one.name) == first)
    if others:
        value = _with(getattr(section, name), others, value)
    return msgspec.structs.replace(section, **{name: value})
