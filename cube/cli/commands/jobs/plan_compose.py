"""Rewrite the changes in a plan so that they read like the compose file that caused them."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from cube.model.job import PIDS_MAX, RESTARTS_UNLIMITED, JobSpec
from cube.model.security.redaction import HIDDEN, hide_values
from cube.model.security.variables import confidential_values, may_be_password
from cube.model.spelling import Spelling
from cube.model.units import listed, plural
from cube.model.views.dry_runs import ChangeView, JobPlanView

HOSTS_SHOWN_MAX = 5
# A job and a service get these values if the compose file does not set them.
_JOB_DEFAULTS = {"type": "service"}
_SERVICE_DEFAULTS = {
    "count": 1,
    "docker.init": False,
    "docker.new_privileges": True,
    "driver": "docker",
    "resources.pids": PIDS_MAX,
    "reschedule.max_delay": 60,
    "restart.attempts": RESTARTS_UNLIMITED,
    "restart.delay": 0.1,
    "restart.policy": "on-failure",
}
_CHECK_DEFAULTS = {
    "name": "exec",
    "type": "exec",
    "interval": 30,
    "timeout": 30,
    "start_period": 0,
    "healthy_after": 1,
    "unhealthy_after": 3,
    "on_failure": "ignore",
}
_CHECK_KEYS = {
    "command": "test",
    "interval": "interval",
    "timeout": "timeout",
    "start_period": "start_period",
    "start_interval": "start_interval",
    "unhealthy_after": "retries",
}
_PORT_FIELDS = ("address", "count", "host", "protocol", "publish", "target")
_MAY_HOLD_PASSWORD = re.compile(r"command|entrypoint|checks|docker\.(labels|post_start|pre_stop)")


def service_effects(plan: JobPlanView, spelling: Spelling) -> Iterator[str]:
    """Yield a line that says what happens to each service's containers."""
    width = max((len(spelling.service(name)) for name in plan.groups), default=0)
    for name, effect in plan.groups.items():
        hosts = sorted({move.node for move in plan.moves if move.group == name and move.node})
        counts = {"stop": effect.stop, "replace": effect.replace, "start": effect.create}
        text = ", ".join(
            f"{verb} {plural(count, 'container')}" for verb, count in counts.items() if count
        )
        if text and hosts:
            text += f" on {listed(hosts, HOSTS_SHOWN_MAX)}"
        if effect.unplaced:
            text += f"{text and '; '}no host for {plural(effect.unplaced, 'container')}"
        text = text or _describe_edit(name, plan.changes)
        yield f"{spelling.service(name):<{width}}  {text}"


def _describe_edit(group: str, changes: Sequence[ChangeView]) -> str:
    """Say what happens to a service for which no container starts or stops."""
    by_path = {change.path: change for change in changes if _split(change.path)[0] == group}
    if _is_whole(group, by_path):
        return "added" if all(one.old is None for one in by_path.values()) else "removed"
    return "changed without a restart" if by_path else "unchanged"


def compose_changes(
    changes: Sequence[ChangeView], spec: JobSpec | None, *, is_brief: bool = False
) -> list[ChangeView]:
    """Return the changes in a compose file's notation, without implied values or passwords.

    `spec` is the new version of the job, if it is known.
    `is_brief` leaves out the services that are added or removed as a whole.
    """
    passwords = _passwords(changes, spec)
    by_path = {change.path: change for change in changes}
    rows: list[ChangeView] = []
    for change in changes:
        group, key = _split(change.path)
        if _is_implied(change, by_path) or (is_brief and _is_whole(group, by_path)):
            continue
        label = change.compose_key or change.path
        old, new = (_masked(key, value, passwords[group]) for value in (change.old, change.new))
        row = ChangeView(change.path, old, new, label)
        if key == "checks":
            rows += _check_rows(row)
        elif key.startswith("ports."):
            rows += _port_rows(row, by_path)
        elif key != "docker.new_privileges":
            rows.append(row)
        elif f"groups.{group}.docker.security_opt" not in by_path:  # that row says the same
            rows.append(replace(row, compose_key=label.replace("security_opt", f"x-cube.{key}")))
    return rows


def _split(path: str) -> tuple[str, str]:
    """Return the group and the key within it, or two empty strings for a key of the job."""
    table, _, rest = path.partition(".")
    group, _, key = rest.partition(".")
    return (group, key) if table == "groups" else ("", "")


def _only_value(change: ChangeView | None) -> Any:
    """Return the value that a change adds or removes, or None if it does neither."""
    if change is None or None not in (change.old, change.new):
        return None
    return change.old if change.new is None else change.new


def _is_whole(group: str, by_path: Mapping[str, ChangeView]) -> bool:
    return _only_value(by_path.get(f"groups.{group}.driver")) is not None


def _is_implied(change: ChangeView, by_path: Mapping[str, ChangeView]) -> bool:
    """Return True for a default of a job or a service that is added or removed as a whole."""
    group, key = _split(change.path)
    value: object = _only_value(change)
    if value is None:
        return False
    if not group:
        return change.path == "name" or _JOB_DEFAULTS.get(change.path) == value
    is_whole = _is_whole(group, by_path)
    return is_whole and _SERVICE_DEFAULTS.get(key) == value


def _passwords(changes: Sequence[ChangeView], spec: JobSpec | None) -> dict[str, set[str]]:
    """Return the values to hide in each group. Those of the old version come from the changes."""
    listed = (side for one in changes if one.path == "confidential" for side in (one.old, one.new))
    common = {str(value) for side in listed if isinstance(side, list) for value in side}
    found: dict[str, set[str]] = defaultdict(common.copy)
    for group, values in confidential_values(spec).items() if spec else ():
        found[group] |= values
    for change in changes:
        group, key = _split(change.path)
        for value in (change.old, change.new) if key.startswith("env.") else ():
            if isinstance(value, str) and may_be_password(key.removeprefix("env."), value):
                found[group].add(value)
    return found


def _masked(key: str, value: object, passwords: set[str]) -> object:
    if key.startswith("env."):
        return HIDDEN if isinstance(value, str) and value in passwords else value
    if not _MAY_HOLD_PASSWORD.match(key):
        return value
    if isinstance(value, list):
        return [_masked(key, item, passwords) for item in value]
    if isinstance(value, dict):
        return {name: _masked(key, item, passwords) for name, item in value.items()}
    return hide_values(value, (), passwords) if isinstance(value, str) else value


def _check_rows(row: ChangeView) -> list[ChangeView]:
    """Split a change to a `healthcheck` into one change per key."""
    sides: list[list[dict[str, Any]]] = [
        side if isinstance(side, list) else [] for side in (row.old, row.new)
    ]
    if any(len(side) > 1 or side[0].get("type") != "exec" for side in sides if side):
        return [row]  # these checks come from `x-cube`
    old, new = (side[0] if side else {} for side in sides)
    rows = []
    for key in {**old, **new}:
        before = old.get(key)
        after = new.get(key)
        if before == after or (not (old and new) and (old | new)[key] == _CHECK_DEFAULTS.get(key)):
            continue
        if key == "command":
            before, after = (
                argv[2] if argv and argv[:-1] == ["/bin/sh", "-c"] else argv
                for argv in (before, after)
            )
        label = f"{row.compose_key}.{_CHECK_KEYS.get(key, f'x-cube.{key}')}"
        rows.append(ChangeView(f"{row.path}.{key}", before, after, label))
    return rows or [row]


def _port_rows(row: ChangeView, by_path: Mapping[str, ChangeView]) -> Iterator[ChangeView]:
    """Yield one change for a port that is added or removed, and otherwise name the field."""
    port, _, field = row.path.rpartition(".")
    fields = {name: _only_value(by_path.get(f"{port}.{name}")) for name in _PORT_FIELDS}
    label = str(row.compose_key)
    if fields["protocol"] is None or fields["target"] is None or field not in fields:
        yield replace(row, compose_key=label + _split(row.path)[1].removeprefix("ports"))
    elif field == "target":
        outer = fields["publish"] or fields["host"]
        more = (fields["count"] or 1) - 1
        numbers = [n for n in (outer, fields["target"]) if isinstance(n, int) and n]
        spans = [f"{n}-{n + more}" if more else str(n) for n in numbers]
        text = ":".join(filter(None, (fields["address"], *spans)))
        text += "" if fields["protocol"] == "tcp" else f"/{fields['protocol']}"
        label = label if outer else f"{label.removesuffix('ports')}expose"
        old, new = (None, text) if row.old is None else (text, None)
        yield ChangeView(row.path, old, new, label)
