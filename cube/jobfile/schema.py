"""Generate the JSON schema of a job by recording what `read_job` reads from sample jobs.

This avoids maintaining a second list of keys, types, bounds and defaults.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator
from typing import Any, TypeVar

from cube.jobfile.network import NAME
from cube.jobfile.read import read_job
from cube.jobfile.reference import SECTIONS
from cube.model import units
from cube.model.parsing.tree_reader import LINE_CHARS_MAX, Errors, Table

Schema = dict[str, Any]
E = TypeVar("E", bound=enum.StrEnum)

_LINK = re.compile(r" ?\(?\[([^\]]+)\]\([^)]*\)\)?")
_SPACES = " *"  # whitespace allowed around a duration or size
# JSON Schema applies the pattern only to strings and the bounds only to numbers.
DURATION: Schema = {
    "type": ["string", "number"],
    "pattern": rf"^{_SPACES}({units.NUMBER}(ms|s|m|h|d))+{_SPACES}$",
    "minimum": 0,
    "maximum": units.DURATION_MS_MAX // 1000,
}
_SIZE: Schema = {
    "pattern": rf"^{_SPACES}{units.NUMBER} *([KMGT]i?B?|[kmgtbB])?{_SPACES}$",
    "minimum": 0,
    "maximum": units.SIZE_BYTES_MAX,
}
_CORES: Schema = {
    "pattern": r"^([0-9]{1,7}m|[0-9]{1,4}(\.[0-9]*)?)$",
    "minimum": 0,
    "maximum": units.CPU_MILLI_MAX // 1000,
}
_TYPES: dict[type, str] = {
    bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object",
}  # fmt: skip

# The samples below must cover every nested table, and every type that each key accepts.
_CONDITIONS = [
    {"attribute": "node.os", "value": "x"},
    {"attribute": "node.os", "value": 1.5},
    {"attribute": "node.os", "value": True},
    {"attribute": "node.os", "operator": "in", "value": ["x", 1.5, True]},
]
_SAMPLE_VALUES = {"a": "x", "b": 1.5, "c": True}
_LIMITS = {"nofile": 1, "core": {"soft": 1}, "data": {"soft": 2}}
_DOCKER = {
    "image": "x",
    "env": {"A": "x", "B": 1.5, "C": True, "D": {"secret": "x"}, "E": {"service": "x.y.z"}},
    "stop_signal": 15,
    "ports": {"x": {}},
    "ingress": "x.example.com",
    "mounts": [{"type": "volume"}, {"type": "secret", "mode": "0400", "uid": 0, "gid": 0}],
    "checks": [{"type": "tcp"}],
    "ulimits": _LIMITS,
    "docker": {
        "gpus": 1, "labels": _SAMPLE_VALUES, "sysctls": {"a.b": "x", "c.d": 1.5, "e.f": True},
        "ulimits": _LIMITS,
    },
    "placement": {"policy": "spread", "constraints": _CONDITIONS, "affinities": _CONDITIONS},
}  # fmt: skip
_SAMPLE_JOBS: tuple[Schema, ...] = (
    {
        "type": "service",
        "meta": _SAMPLE_VALUES,
        "groups": {"x": _DOCKER, "y": {"docker": {"gpus": "x"}}},
    },
    {"type": "cron", "cron": {}, "groups": {"x": {"driver": "process", "ingress": ["x"]}}},
)


def job_schema() -> Schema:
    """Return the JSON schema of a job.

    Every valid job matches the schema, but not vice versa, because a schema cannot express the
    constraints between keys.
    """
    whole = _Shape()
    whole.note("object")
    for tree in _SAMPLE_JOBS:
        root = _RecordingTable(Errors(), "", tree)
        root.shape = whole
        read_job(root)
    schema = whole.schema()
    schema["required"] = sorted({*schema["required"], "groups"})
    schema["properties"]["groups"] |= {"type": "object", "minProperties": 1}
    _add_descriptions(schema, "")
    return schema


def _add_descriptions(schema: Schema, table: str) -> None:
    """Add descriptions from the reference to the schema. `table` is a key of SECTIONS."""
    section = SECTIONS.get(table)
    for key, key_schema in schema.get("properties", {}).items():
        if section is not None and key in section.keys:
            key_schema["description"] = _LINK.sub("", section.keys[key].text)
        place = f"{table}.{key}".removeprefix(".")
        _add_descriptions(key_schema, place)
        for below, more in (("items", "[]"), ("additionalProperties", ".X")):
            if isinstance(key_schema.get(below), dict):
                _add_descriptions(key_schema[below], place + more)


class _Shape:
    """The values allowed at one path of a job: constraints by type, plus nested shapes."""

    def __init__(self) -> None:
        self.types: dict[str, Schema] = {}
        self.seen: set[str] = set()  # JSON types that the samples use at this path
        self.defaults: list[object] = []
        self.required: frozenset[str] | None = None  # None until a table at this path has been read
        self.keys: dict[str, _Shape] = {}
        self.any_key: _Shape | None = None  # shape of the values in a table with user-chosen keys
        self.item: _Shape | None = None

    def note(self, kind: str, **constraints: object) -> None:
        """Record constraints for a type, keeping only those that all reads of this path agree on."""
        known = self.types.setdefault(kind, constraints)
        for name in [name for name, value in known.items() if constraints.get(name) != value]:
            del known[name]

    def see(self, value: object) -> None:
        self.seen.add(_TYPES[type(value)])
        if isinstance(value, list):
            for one in value:
                self.items().see(one)

    def items(self) -> _Shape:
        self.item = self.item or _Shape()
        return self.item

    def schema(self, *, may_be_null: bool = False) -> Schema:
        kinds: dict[str, Schema] = {kind: {} for kind in sorted(self.seen)}
        kinds |= {kind: dict(constraints) for kind, constraints in self.types.items()}
        if not kinds:
            return {}
        if "number" in kinds:  # JSON numbers include integers
            kinds.pop("integer", None)
        if "array" in kinds and self.item is not None:
            kinds["array"]["items"] = self.item.schema()
        if "object" in kinds:
            kinds["object"] |= self._members()
        found: Schema = {"type": sorted(kinds)}
        for constraints in kinds.values():
            found |= constraints
        if may_be_null:
            found["type"].append("null")
            if "enum" in found:
                found["enum"] = [*found["enum"], None]
        if len(found["type"]) == 1:
            [found["type"]] = found["type"]
        default = self.defaults[0] if len(set(map(repr, self.defaults))) == 1 else None
        if default or default is False:
            found["default"] = default
        return found

    def _members(self) -> Schema:
        if self.any_key is not None:
            return {"additionalProperties": self.any_key.schema()}
        required = self.required or frozenset()
        found: Schema = {
            "properties": {
                key: shape.schema(may_be_null=key not in required)
                for key, shape in self.keys.items()
            },
            "additionalProperties": False,
        }
        for key in ("groups", "ports"):
            if key in self.keys:
                found["properties"][key]["propertyNames"] = {"pattern": f"^({NAME.pattern})$"}
        return found | ({"required": sorted(required)} if required else {})


class _RecordingTable(Table):
    """A Table that records the keys, types and constraints that the parser requests."""

    def __init__(self, errors: Errors, path: str, tree: object) -> None:
        super().__init__(errors, path, tree)
        self.shape = _Shape()
        self._required: set[str] = set()

    def _of(self, key: str) -> _Shape:
        return self.shape.any_key or self.shape.keys.setdefault(key, _Shape())

    def _record_default(self, key: str, default: object) -> None:
        """Record the default of a key if the sample omits it."""
        if super().raw(key) is None:
            self._of(key).defaults.append(default)

    def close(self, synonyms: Any = None) -> None:
        super().close(synonyms)
        known = self.shape.required
        self.shape.required = frozenset(self._required if known is None else known & self._required)

    def raw(self, key: str) -> object:
        value = super().raw(key)
        if value is not None:
            self._of(key).see(value)
        return value

    def text(
        self,
        key: str,
        default: str = "",
        *,
        required: bool = False,
        pattern: re.Pattern[str] | None = None,
        accepted: str = "",
        chars_max: int = LINE_CHARS_MAX,
    ) -> str:
        constraints: Schema = {} if pattern is None else {"pattern": f"^({pattern.pattern})$"}
        if required:
            self._required.add(key)
            constraints["minLength"] = 1
        shape = self._of(key)
        if chars_max != LINE_CHARS_MAX:
            constraints["maxLength"] = chars_max
        shape.note("string", **constraints)
        self._record_default(key, default)
        return super().text(
            key, default, required=required, pattern=pattern, accepted=accepted, chars_max=chars_max
        )

    def boolean(self, key: str, default: bool) -> bool:
        self._of(key).note("boolean")
        self._record_default(key, default)
        return super().boolean(key, default)

    def integer(self, key: str, default: int, lowest: int, highest: int) -> int:
        self._of(key).note("integer", minimum=lowest, maximum=highest)
        self._record_default(key, default)
        return super().integer(key, default, lowest, highest)

    def choice(
        self, key: str, values: type[E], default: E, *, required: bool = False, but: str = ""
    ) -> E:
        self._of(key).note("string", enum=[one.value for one in values if one.value != but])
        if required:
            self._required.add(key)
        else:
            self._record_default(key, default.value)
        return super().choice(key, values, default, required=required, but=but)

    def duration_ms(self, key: str, default_ms: int, lowest_ms: int = 0) -> int:
        self._record_quantity(
            key, DURATION | {"minimum": lowest_ms / 1000}, units.exact_duration(default_ms)
        )
        return super().duration_ms(key, default_ms, lowest_ms)

    def size_bytes(self, key: str, default_bytes: int) -> int:
        self._record_quantity(key, _SIZE, default_bytes and units.exact_size(default_bytes))
        return super().size_bytes(key, default_bytes)

    def cpu_milli(self, key: str, default_milli: int) -> int:
        self._record_quantity(key, _CORES, default_milli / 1000)
        return super().cpu_milli(key, default_milli)

    def _record_quantity(self, key: str, constraints: Schema, default: object) -> None:
        self._of(key).note("string", pattern=constraints["pattern"])
        self._of(key).note("number", minimum=constraints["minimum"], maximum=constraints["maximum"])
        self._record_default(key, default)

    def items(self, key: str, items_max: int) -> list[tuple[str, object]]:
        self._of(key).note("array", maxItems=items_max)
        return super().items(key, items_max)

    def texts(
        self,
        key: str,
        items_max: int,
        *,
        lines: bool = False,
        bytes_max: int = 64 * 1024,
        pattern: re.Pattern[str] | None = None,
        accepted: str = "",
    ) -> tuple[str, ...]:
        constraints = {} if pattern is None else {"pattern": f"^({pattern.pattern})$"}
        self._of(key).items().note("string", **constraints)
        return super().texts(
            key, items_max, lines=lines, bytes_max=bytes_max, pattern=pattern, accepted=accepted
        )

    def inner(self, key: str, tree: object) -> Table:
        return self._below(self.at(key), tree, self._of(key))

    def tables(self, key: str, items_max: int) -> list[Table]:
        item = self._of(key).items()
        return [self._below(path, tree, item) for path, tree in self.items(key, items_max)]

    def _below(self, path: str, tree: object, shape: _Shape) -> Table:
        found = _RecordingTable(self.errors, path, tree)
        found.shape = shape
        shape.note("object")
        return found

    def entries(self, items_max: int, what: str) -> Iterator[tuple[str, object]]:
        self.shape.any_key = self.shape.any_key or _Shape()
        self.shape.note("object", maxProperties=items_max)
        for key, value in super().entries(items_max, what):
            self.shape.any_key.see(value)
            yield key, value
