"""Edit single lines of /etc/cube/cube.toml while preserving the rest of the file."""

import json
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import cube
from cube.cli.exits import FAILED, USAGE, CommandError

_HEAD = """\
# The configuration of this host's Cube agent. Commented-out settings show the defaults.
# After a change: sudo systemctl reload cube. The log (journalctl -u cube) shows if a restart is needed.
# You can also use environment variables, such as CUBE_RAFT_VOTERS.
# Durations: "500ms" "10s" "5m" "1h", or seconds. Sizes: bytes, or "64KiB" "64MiB" "1GiB".
"""
_BARE = re.compile(r"[A-Za-z0-9_-]+")


_FLAGS = {
    "join": "cluster.join",
    "name": "node.name",
    "data_dir": "node.data_dir",
    "bind": "bind.address",
    "advertise": "bind.advertise",
    "public": "bind.public",
    "http": "bind.http",
    "raft": "bind.raft",
    "gossip": "bind.gossip",
}


def values_of(flags: Mapping[str, Any], text: str) -> dict[str, object]:
    """Convert the flags of `cube agent install` to a mapping of configuration keys to values.

    Labels are merged with those already in the configuration file.
    """
    values: dict[str, object] = {
        _FLAGS[name]: list(value) if isinstance(value, tuple) else value
        for name, value in flags.items()
        if name in _FLAGS and value not in (None, ())
    }
    if flags.get("label"):
        pairs = [pair.partition("=") for pair in flags["label"]]
        if wrong := [name for name, equals, _ in pairs if not equals]:
            raise CommandError(USAGE, f"--label: {wrong[0]!r} is not KEY=VALUE")
        labels = _parsed(text).get("node", {}).get("labels", {})
        values["node.labels"] = {**labels, **{name: value for name, _, value in pairs}}
    return values


def _parsed(text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise CommandError(USAGE, "the configuration is not valid TOML", str(error)) from None


def template() -> str:
    """Return a configuration file that has every key commented out."""
    # The file is located inside the package so that the wheel and the single-file build include it.
    # In a source checkout, the file is a symlink.
    text = Path(cube.__file__).with_name("cluster.example.toml").read_text()
    text = text[text.index("\n[") :]
    return _HEAD + re.sub(r"^(?=[a-z_]+ *=)", "# ", text, flags=re.MULTILINE)


def changed(text: str, values: Mapping[str, object], path: str) -> str:
    """Return the TOML text with `values` applied. Their keys are dotted names like `bind.advertise`.

    A value of None removes the line. Raise CommandError if a key cannot be changed by editing a
    single line.
    """
    for key, value in values.items():
        section, _, name = key.rpartition(".")
        before = _parsed(text)
        edited = _with_value(text, section, name, value)
        if _tree(edited) != _merged(before, section, name, value):
            wanted = f"remove {name}" if value is None else f"{name} = {_toml(value)}"
            raise CommandError(
                FAILED,
                f"cannot change {key} in {path}",
                "the setting is not on a single line",
                f"edit the file: {wanted} in [{section}]",
            )
        text = edited
    return text


def _with_value(text: str, section: str, name: str, value: object) -> str:
    lines = text.split("\n")
    header = re.compile(rf"\s*\[\s*{re.escape(section)}\s*\]\s*(#.*)?")
    begin = next((index for index, line in enumerate(lines) if header.fullmatch(line)), None)
    if begin is None:
        if value is None:
            return text
        return f"{text.rstrip()}\n\n[{section}]\n{name} = {_toml(value)}\n"
    rest = range(begin + 1, len(lines))
    end = next((index for index in rest if lines[index].lstrip().startswith("[")), len(lines))
    new = [] if value is None else [f"{name} = {_toml(value)}"]
    for index in range(begin + 1, end):
        if re.match(rf"\s*{name}\s*=", lines[index]):
            return "\n".join([*lines[:index], *new, *lines[index + 1 :]])
    position = next(
        (index for index in range(begin + 1, end) if re.match(rf"#\s*{name} *=", lines[index])),
        begin,
    )
    while position + 1 < end and re.match(r"\s+#", lines[position + 1]):
        position += 1  # skip the continuation lines of the key's comment
    return "\n".join([*lines[: position + 1], *new, *lines[position + 1 :]])


def _merged(tree: dict[str, Any], section: str, name: str, value: object) -> object:
    """Return the parsed tree that the file should have after the change."""
    merged = json.loads(json.dumps(tree, default=str))
    inner = merged
    for part in section.split("."):
        if value is None and part not in inner:
            return merged
        inner = inner.setdefault(part, {})
    if value is None:
        inner.pop(name, None)
    else:
        inner[name] = value
    return merged


def _tree(text: str) -> object:
    try:
        return json.loads(json.dumps(tomllib.loads(text), default=str))
    except tomllib.TOMLDecodeError:
        return None


def _toml(value: object) -> str:
    if isinstance(value, Mapping):
        pairs = [
            f"{key if _BARE.fullmatch(key) else json.dumps(key)} = {_toml(item)}"
            for key, item in value.items()
        ]
        return f"{{ {', '.join(pairs)} }}"
    return json.dumps(
        value, ensure_ascii=False
    )  # Strings, numbers, and lists of strings or numbers have the same syntax in JSON and TOML.
