"""Format a JobSpec as a readable job file, with units and without default values."""

import json
import re

from cube.jobfile.keys import DURATION_KEYS, SIZE_KEYS
from cube.jobfile.read import parse_tree
from cube.jobfile.render import Tree, render
from cube.jobfile.volumes import VOLUME
from cube.model.job import JobSpec
from cube.model.units import exact_duration, exact_size

LINE_CHARS_MAX = 88  # lists longer than this are written with one item per line

# Tables with user-chosen keys. Their values are never formatted as sizes or durations.
_FREEFORM_TABLES = frozenset({"env", "labels", "meta", "sysctls"})
# Identifying keys, which are written even if they have the default value.
_ALWAYS_WRITTEN = frozenset(
    {"name", "type", "image", "command", "ports", "cron", "driver", "at_most_one", "one_shot"}
)
_ITEM_DEFAULTS: dict[str, Tree] = {
    "mounts": {"read_only": False, "size": 0, "exec": False, "shared": False, "create": False},
    "checks": {
        "interval": 10.0, "timeout": 2.0, "start_period": 0.0, "healthy_after": 1,
        "unhealthy_after": 3, "on_failure": "restart",
    },
    "placement.affinities": {"weight": 50},
}  # fmt: skip
_PORT: Tree = {"target": None, "host": 0, "protocol": "tcp"}
_BARE = re.compile(r"[A-Za-z0-9_-]+")


def job_toml(spec: JobSpec) -> str:
    """Return the job as TOML that parse_toml converts back to an equal spec."""
    whole = _table(_without_null(render(spec)))
    short = _without_defaults(whole)
    # Write all keys if omitting the defaults would change the spec. This happens when a default
    # depends on an omitted key.
    if parse_tree(short) != spec:
        short = whole
    return "\n".join(_job_lines(short)).strip() + "\n"


def _without_defaults(whole: Tree) -> Tree:
    """Return the tree without the defaults that parse_tree would fill in."""
    groups = _table(whole["groups"])
    skeleton: Tree = {key: whole[key] for key in ("name", "type", "cron") if key in whole}
    skeleton["groups"] = {
        name: {
            key: value
            for key, value in _table(group).items()
            if key in _ALWAYS_WRITTEN and value != []
        }
        for name, group in groups.items()
    }
    defaults = _table(_without_null(render(parse_tree(skeleton))))
    pruned = _pruned({key: whole[key] for key in whole if key != "volumes"}, defaults, "")
    if "volumes" in whole:
        plain = VOLUME.render(VOLUME.defaults)
        volumes = _table(whole["volumes"]).items()
        pruned["volumes"] = {name: _without(_table(item), plain) for name, item in volumes}
    return pruned


def _pruned(tree: Tree, defaults: Tree, path: str) -> Tree:
    pruned: Tree = {}
    for key, value in tree.items():
        inner = f"{path}.{key}" if path else key
        default = defaults.get(key)
        section = ".".join(inner.split(".")[2:])  # the key's path relative to its group
        if (key == "driver" and value == "docker") or value == [] == default:
            continue
        if (
            isinstance(value, dict)
            and isinstance(default, dict)
            and section != "ports"
            and key != "cron"
        ):
            below = _pruned(value, default, inner)
            if below or path == "groups":
                pruned[key] = below
        elif section == "ports":
            ports = {name: _without(_table(port), _PORT) for name, port in _table(value).items()}
            if ports:
                pruned[key] = ports
        elif isinstance(value, list) and section in _ITEM_DEFAULTS:
            if value:
                pruned[key] = [_without(_table(item), _ITEM_DEFAULTS[section]) for item in value]
        elif value != default or (
            key in _ALWAYS_WRITTEN and path.count(".") < 2 and value is not False
        ):
            pruned[key] = _pruned(value, {}, inner) if isinstance(value, dict) else value
    return pruned


def _without(item: Tree, defaults: Tree) -> Tree:
    return {
        key: value for key, value in item.items() if key not in defaults or value != defaults[key]
    }


def _without_null(value: object) -> object:
    if isinstance(value, dict):
        return {key: _without_null(item) for key, item in value.items() if item is not None}
    return [_without_null(item) for item in value] if isinstance(value, list) else value


def _table(value: object) -> Tree:
    assert isinstance(value, dict)
    return value


# -- formatting ------------------------------------------------------------------------------------


def _job_lines(tree: Tree) -> list[str]:
    rest = {key: value for key, value in tree.items() if key != "groups"}
    lines = _lines("", rest)
    for name, group in _table(tree["groups"]).items():
        lines += ["", *_lines(f"groups.{_key(name)}", _table(group), always=True)]
    return lines


def _lines(path: str, tree: Tree, *, always: bool = False) -> list[str]:
    """Return the TOML lines of a table, with its values first and then its subtables."""
    plain = {key: value for key, value in tree.items() if not _is_section(key, value)}
    lines = [f"[{path}]"] if path and (plain or always) else []
    last = path.rpartition(".")[2]
    for key, value in plain.items():
        unit = "" if last in _FREEFORM_TABLES else key
        lines.append(f"{_key(key)} = {toml_value(unit, value)}")
    for key, value in tree.items():
        inner = f"{path}.{_key(key)}" if path else _key(key)
        if key in plain:
            continue
        if isinstance(value, dict):
            if value or path.endswith(".ports"):
                inside = _lines(inner, value, always=path.endswith(".ports"))
                lines += ["", *inside] if not path else inside
            continue
        assert isinstance(value, list)
        for item in value:
            lines += [f"[[{inner}]]"]
            lines += [
                f"{_key(name)} = {toml_value(name, field_value)}"
                for name, field_value in _table(item).items()
            ]
    return lines


def _is_section(key: str, value: object) -> bool:
    if isinstance(value, dict):
        return key not in ("ulimits",) and set(value) != {"secret"}
    return isinstance(value, list) and key in ("mounts", "checks") and bool(value)


def toml_value(key: str, value: object) -> str:
    """Format a value as TOML, with the appropriate unit for `key`."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        if key in SIZE_KEYS:
            return json.dumps(exact_size(int(value))) if value >= 1024 else str(int(value))
        if key in DURATION_KEYS:
            return json.dumps(exact_duration(round(value * 1000)))
        return repr(int(value) if isinstance(value, float) and value.is_integer() else value)
    if isinstance(value, dict):
        inner = ", ".join(
            f"{_key(name)} = {toml_value(name, field_value)}" for name, field_value in value.items()
        )
        return f"{{ {inner} }}" if inner else "{}"
    if isinstance(value, list):
        items = [toml_value("", item) for item in value]
        line = f"[{', '.join(items)}]"
        if len(line) <= LINE_CHARS_MAX or len(items) < 2:
            return line
        return "[\n" + "".join(f"  {item},\n" for item in items) + "]"
    assert isinstance(value, str), value
    return _text(value)


# Control characters that json.dumps does not escape; it handles only those below 32.
_ESCAPES = {code: f"\\u{code:04x}" for code in range(0x7F, 0xA0)}


def _text(value: str) -> str:
    return json.dumps(value, ensure_ascii=False).translate(_ESCAPES)


def _key(key: str) -> str:
    return key if _BARE.fullmatch(key) else _text(key)
